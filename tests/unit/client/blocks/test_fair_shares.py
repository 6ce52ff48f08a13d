"""Users of one client share its requests, its bandwidth and its buffer."""

from __future__ import annotations

import asyncio
from contextvars import Context

import pytest

from keelfs.base.clock import LoopClock
from keelfs.client.blocks.fair_shares import USER, FairPace, FairTurns
from keelfs.client.blocks.memory import BlockMemory, FileBudget, WriteBudget
from keelfs.client.data.readahead import ReadAhead, ReadStream
from tests.unit.client.virtual_time import simulate


def context_of(user: int) -> Context:
    context = Context()
    context.run(USER.set, user)
    return context


async def hold(turns: FairTurns, user: int) -> float:
    """Hold a turn for one second, and return the time at which it began."""
    USER.set(user)
    async with turns.turn():
        await LoopClock().sleep(1)
        return LoopClock().time() - 1


def start_times(users: list[int]) -> list[float]:
    async def run() -> list[float]:
        turns = FairTurns(4)
        return await asyncio.gather(*(hold(turns, user) for user in users))

    return simulate(run())


def test_a_second_user_starts_at_once_and_then_gets_half_of_the_request_slots() -> None:
    assert start_times([1] * 12 + [2] * 5) == [0, 0, 0, 0, 1, 1, 2, 2, 3, 3, 3, 3, 0, 1, 1, 2, 2]


def test_many_users_share_a_bounded_number_of_request_slots_round_robin() -> None:
    assert start_times(list(range(12)) * 2) == [0] * 6 + [1] * 6 + [2] * 6 + [3] * 6


def test_cancelled_requests_leak_no_request_slot() -> None:
    async def run() -> float:
        turns = FairTurns(1)
        async with turns.turn():
            waiting, granted, last = (asyncio.create_task(hold(turns, 0)) for _ in range(3))
            await LoopClock().sleep(1)
            waiting.cancel()
        granted.cancel()
        return await last

    assert simulate(run()) == 1


def test_users_get_equal_bandwidth_whatever_the_size_of_their_requests() -> None:
    async def take(pace: FairPace, user: int, size: int, late_s: float) -> float:
        USER.set(user)
        await LoopClock().sleep(late_s)
        await pace.take(size)
        return LoopClock().time()

    async def run() -> list[float]:
        pace = FairPace(100, LoopClock())
        return await asyncio.gather(*(take(pace, *request) for request in [(1, 100, 0)] * 4 + [(2, 25, 0.5)] * 4))

    began_s = simulate(run())
    assert began_s[:4] + sorted(began_s[4:]) == pytest.approx([0, 1.5, 3, 4, 0.5, 1, 1.5, 2])


async def test_a_full_buffer_blocks_only_the_users_with_a_large_share() -> None:
    whole = WriteBudget(100, BlockMemory(150))
    large, second, small = (FileBudget(whole) for _ in range(3))
    for user, file, size in ((1, large, 101), (1, second, 1), (2, small, 25)):
        context_of(user).run(file.take, size)
    assert (large.over, second.over, small.over) == (True, True, False)
    small.take(1)
    assert small.over
    asyncio.get_running_loop().call_soon(small.give, 26)
    async with asyncio.timeout(30):
        await whole.changed()
    assert whole.by_user == {1: 102}


def test_read_ahead_is_divided_among_users_and_not_among_streams() -> None:
    ahead = ReadAhead(1 << 20, 64 << 20, lambda: 1 << 30, float)
    lone, many = ReadStream(0, 1), [ReadStream(0, 1) for _ in range(16)]
    for stream in [*many, lone] * 8:
        context_of(1 if stream is lone else 2).run(ahead.plan, stream, 0, 1 << 40, waits=True)
    assert lone.window == sum(stream.window for stream in many) == 32 << 20


async def test_the_dirty_data_of_many_users_is_limited_to_twice_the_buffer_size() -> None:
    whole = WriteBudget(10_000, BlockMemory(10_000))
    for user in range(500):
        USER.set(user)
        file = FileBudget(whole)
        file.take(1)
        while not file.over:
            file.take(1)
    assert whole.used <= 20_000 + 500  # plus one write per user
