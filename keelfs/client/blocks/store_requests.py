"""Sends requests to the object store from threads: a limited number at a time, at a limited rate, and again if necessary.

A request is sent again in two cases:
 - It has failed with a transient error. The pauses grow, and the attempts go on until a deadline.
 - It takes much longer than the recent requests of its size. This hedged request runs beside the first, and the first answer
   counts. A budget limits hedged requests, so that they do not add to the load of a store that is slow for everybody.

The same deadline ends the wait for a request that hangs, and for the requests that queue behind it. Time in a queue does not
count while the store answers other requests: behind a limit of bandwidth, it can exceed the timeout.
"""

from __future__ import annotations

import asyncio
import weakref
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from keelfs.base.clock import Clock, Timer
from keelfs.base.log import get_logger
from keelfs.base.retry import Backoff, RetryPolicy
from keelfs.base.workers import Workers
from keelfs.client.blocks.fair_shares import FairPace, FairTurns
from keelfs.objects.object_store import ObjectStoreError, once

T = TypeVar("T")

#: A request is late after this many times the 90th percentile of its peers, but not before _LATE_MIN_S.
_LATE_FACTOR: Final = 4
_LATE_MIN_S: Final = 0.25
#: Without enough peers, as in a new process. Nothing else ends an answer that trickles.
_LATE_ALONE_S: Final = 10.0
_PEERS: Final = 64
_PEERS_MIN: Final = 8
#: Each request earns this part of a hedged one. One that wins its race gets most of its cost back.
_EARNED: Final = 0.01
_REFUND: Final = 0.75
_SAVED_MAX: Final = 2.0
_WARN_EVERY_S: Final = 30.0
_FOREVER_S: Final = 1e9  # timers take no infinite delay

_log = get_logger(__name__)


class Hedging:
    """Decides when a request is late, and whether it may be sent a second time. Pure logic: no I/O."""

    def __init__(self) -> None:
        self._durations_s: defaultdict[int, deque[float]] = defaultdict(lambda: deque(maxlen=_PEERS))
        self._saved = _SAVED_MAX

    def late_s(self, size: int) -> float:
        """The time after which a request of about `size` bytes counts as late."""
        peers = self._durations_s[_size_class(size)]
        if len(peers) < _PEERS_MIN:
            return _LATE_ALONE_S
        return max(_LATE_MIN_S, _LATE_FACTOR * sorted(peers)[len(peers) * 9 // 10 - 1])

    def answered(self, size: int, duration_s: float) -> None:
        self._durations_s[_size_class(size)].append(duration_s)
        self._saved = min(self._saved + _EARNED, _SAVED_MAX)

    def won(self) -> None:
        self._saved = min(self._saved + _REFUND, _SAVED_MAX)

    def spend(self) -> bool:
        is_allowed = self._saved >= 1
        self._saved -= is_allowed
        return is_allowed


def _size_class(size: int) -> int:
    """The class of sizes within a factor of four. Below 256 KiB, the round trip matters and the size does not."""
    return ((size >> 18).bit_length() + 1) // 2


class StoreRequests:
    """Sends and retries requests to the store. `workers` should have more than `at_once` threads: a request that has lost a
    race keeps its thread until it ends. With a `timeout_s` of 0, a request gets one attempt, however long that takes."""

    def __init__(self, workers: Workers, clock: Clock, *, at_once: int, timeout_s: float, pace: FairPace | None = None) -> None:
        self.workers = workers
        self.at_once = at_once
        self._clock = clock
        self._turns = FairTurns(at_once)
        self._policy = RetryPolicy(0.1, 5.0, jitter=0.5, deadline_s=timeout_s)
        self._timeout_s = timeout_s or _FOREVER_S
        self._pace = pace or FairPace(0, clock)
        self._hedging = Hedging()
        self._quiet_until_s = self._answered_s = 0.0
        #: For each failed request: when the store had last answered before it was sent.
        self._worked_until_s: weakref.WeakKeyDictionary[ObjectStoreError, float] = weakref.WeakKeyDictionary()
        self.retries = self.hedged = 0

    async def retried(self, attempt: Callable[[], Awaitable[T]], given_up: Callable[[], bool] = bool) -> T:
        """The result of the first attempt that succeeds. Raises ObjectStoreError: one that is permanent, or the last one after
        the deadline or when `given_up` returns true; by default it never does."""
        queued_s = 0.0  # behind requests that the store has answered
        backoff = Backoff(self._policy, clock=lambda: self._clock.time() - queued_s)
        while True:
            began_s = self._clock.time()
            try:
                return await attempt()
            except ObjectStoreError as error:
                queued_s += max(self._worked_until_s.pop(error, began_s) - began_s, 0.0)
                if not error.transient or backoff.is_exhausted or given_up():
                    raise
                if self._clock.time() >= self._quiet_until_s:
                    self._quiet_until_s = self._clock.time() + _WARN_EVERY_S
                    _log.warning("a request to the object store failed; trying again", error=str(error))
            self.retries += 1
            await self._clock.sleep(backoff.next())

    async def send(self, request: Callable[[], T], size: int) -> T:
        """Make one attempt, which moves about `size` bytes. `request` blocks; it may run twice, and outlive this call."""
        queued_s = self._clock.time()
        async with self._turns.turn():
            # The time in the queue counts only as far as the store has answered nobody.
            left_s = self._timeout_s - (self._clock.time() - max(queued_s, self._answered_s))
            if left_s <= 0:
                raise self._silence()
            await self._pace.take(size)
            began_s, worked_until_s = self._clock.time(), self._answered_s
            try:
                result = await self._race(request, size, left_s)
            except ObjectStoreError as error:
                self._worked_until_s[error] = worked_until_s
                raise
            self._answered_s = self._clock.time()
            self._hedging.answered(size, self._answered_s - began_s)
            return result

    def _silence(self) -> ObjectStoreError:
        why = f"the object store has not answered for {self._timeout_s:g} s; check it, or raise --store-timeout"
        return ObjectStoreError(why, transient=True)

    async def _race(self, request: Callable[[], T], size: int, left_s: float) -> T:
        """The first result within `left_s`, or the last error."""
        outcome: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        running: list[asyncio.Future[T]] = []
        timer: Timer

        def start() -> None:
            running.append(self.workers.run(once, request))
            running[-1].add_done_callback(ended)

        def hedge() -> None:
            nonlocal timer
            timer = self._clock.call_later(left_s - late_s, give_up)
            if not outcome.done() and self._hedging.spend():
                self.hedged += 1
                self._pace.charge(size)  # later requests wait for these bytes
                start()
                running[-1].add_done_callback(refund)

        def refund(second: asyncio.Future[T]) -> None:
            if not second.cancelled() and second.exception() is None:  # a loser is cancelled
                self._hedging.won()

        def give_up() -> None:
            if not outcome.done():
                outcome.set_exception(self._silence())

        def ended(one: asyncio.Future[T]) -> None:
            running.remove(one)
            if one.cancelled():
                return
            if (error := one.exception()) is None and not outcome.done():
                outcome.set_result(one.result())
            elif error is not None and not running and not outcome.done():
                outcome.set_exception(error)

        start()
        late_s = self._hedging.late_s(size)
        timer = self._clock.call_later(min(late_s, left_s), hedge if late_s < left_s else give_up)
        try:
            return await outcome
        finally:
            timer.cancel()
            for loser in running:
                loser.cancel()
