"""Requests to a store in simulated time: retries, the deadline, hedging and its budget, and the limits."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from keelfs.base.clock import LoopClock
from keelfs.base.workers import Workers
from keelfs.client.blocks.fair_shares import FairPace
from keelfs.client.blocks.store_requests import StoreRequests
from keelfs.objects.object_store import ObjectDenied, ObjectStoreError
from tests.unit.client.virtual_time import simulate

UNAVAILABLE = ObjectStoreError("away", transient=True)
MIB = 1 << 20
NEVER = 1e6


class Store(Workers):
    """A simulated store in which each attempt of a request follows the next step of a script.

    A step is a duration in seconds, or a duration and an error. The last step repeats.
    """

    def __init__(self, *, timeout_s: float = 600.0, bytes_per_s: int = 0) -> None:
        super().__init__("simulated", 0)
        self.clock, self.calls = LoopClock(), 0
        pace = FairPace(bytes_per_s, self.clock)
        self.requests = StoreRequests(self, self.clock, at_once=4, timeout_s=timeout_s, pace=pace)

    def run(self, call: Callable[..., Any], *arguments: Any) -> asyncio.Future[Any]:
        async def answer(seconds: float, error: Exception | None = None) -> float:
            await self.clock.sleep(seconds)
            if error is not None:
                raise error
            return seconds

        self.calls += 1
        return asyncio.ensure_future(answer(*step) if isinstance(step := call(*arguments), tuple) else answer(step))

    async def ask(self, *script: Any, size: int = MIB, given_up: Callable[[], bool] = bool) -> tuple[Any, float]:
        """Send a request that follows `script`. Return its result or error, and the seconds that it took."""
        steps, began_s = iter(script), self.clock.time()
        try:
            outcome = await self.requests.retried(lambda: self.requests.send(lambda: next(steps, script[-1]), size), given_up)
        except ObjectStoreError as error:
            outcome = error
        return outcome, round(self.clock.time() - began_s, 3)

    async def warmed(self, count: int = 64) -> Store:
        for _ in range(count):
            await self.ask(0.1)
        return self


def simulated(test: Callable[[], Any]) -> Callable[[], None]:
    return lambda: simulate(test())


@simulated
async def test_only_transient_errors_are_retried() -> None:
    store, denied = Store(), ObjectDenied("no")
    assert (await store.ask((0, UNAVAILABLE), (0, UNAVAILABLE), 1))[0] == 1
    assert await store.ask((1, denied), 1) == (denied, 1)
    assert await store.ask((1, UNAVAILABLE), 1, given_up=lambda: True) == (UNAVAILABLE, 1)
    assert (store.calls, store.requests.retries) == (5, 2)


@simulated
async def test_retries_back_off_and_stop_at_the_deadline() -> None:
    store = Store(timeout_s=100)
    assert await store.ask((0, UNAVAILABLE)) == (UNAVAILABLE, pytest.approx(97.5, abs=2.5))
    assert 20 < store.calls < 50


@simulated
async def test_the_deadline_fails_hanging_requests_and_those_queued_behind_them() -> None:
    """Regression: only an answer ended an attempt, and each queued request restarted the timeout when its turn came."""
    for store in (Store(timeout_s=30), await Store(timeout_s=30).warmed()):
        for error, seconds in await asyncio.gather(*(store.ask(NEVER) for _ in range(20))):
            assert ("has not answered for 30 s" in str(error), seconds) == (True, 30)
        assert await store.ask(0.1) == (0.1, 0.1)


@simulated
async def test_a_long_queue_at_a_working_store_does_not_time_out() -> None:
    store = Store(timeout_s=3)
    assert max(await asyncio.gather(*(store.ask(1) for _ in range(40)))) == (1, 10)


@simulated
async def test_a_request_that_has_queued_for_longer_than_the_timeout_is_still_retried() -> None:
    """Regression: under a bandwidth limit, a single connection reset caused EIO."""
    store = Store(timeout_s=10, bytes_per_s=MIB)
    *_, (outcome, seconds) = await asyncio.gather(
        *(store.ask(0.1) for _ in range(40)), store.ask((0, UNAVAILABLE), (0, UNAVAILABLE), 0.5)
    )
    assert (outcome, seconds > 40) == (0.5, True)


@simulated
async def test_a_failing_request_times_out_even_while_other_requests_succeed() -> None:
    store = Store(timeout_s=30)
    others = asyncio.ensure_future(store.warmed(1000))
    # A hedged request fails a little later.
    assert await store.ask((10, UNAVAILABLE)) == (UNAVAILABLE, pytest.approx(31, abs=1.5))
    await others


@simulated
async def test_a_slow_request_is_hedged_and_the_first_success_wins() -> None:
    store = await Store().warmed()
    assert await store.ask(NEVER, 0.1) == (0.1, 0.5)
    await store.warmed(100)
    assert await store.ask(0.6, NEVER) == (0.6, 0.6)
    await store.warmed(100)
    assert await store.ask(0.6, (0, ObjectDenied("a conflict with the first"))) == (0.6, 0.6)
    await store.warmed(100)
    assert await store.ask((0.5, UNAVAILABLE), 0.3) == (0.3, 0.7)
    assert (store.requests.hedged, store.requests.retries) == (4, 0)


@simulated
async def test_a_store_request_without_latency_samples_for_its_size_is_hedged_after_10_s() -> None:
    store = await Store().warmed()
    assert await store.ask(9, 0.1, size=16 * MIB) == (9, 9)
    assert await store.ask(NEVER, 0.1, size=16 * MIB) == (0.1, 10.1)


@simulated
async def test_hedged_requests_stay_within_their_budget() -> None:
    store = await Store().warmed()
    for _ in range(50):
        await store.ask(5)
        await store.warmed(19)
    assert 10 <= store.requests.hedged <= 2 + 0.01 * 1000


@simulated
async def test_rate_limit_pauses_cause_neither_timeouts_nor_hedging() -> None:
    store = Store(timeout_s=2, bytes_per_s=MIB)
    assert max(await asyncio.gather(*(store.ask(0.1) for _ in range(21)))) == (0.1, 20.1)
    assert store.requests.hedged == 0
