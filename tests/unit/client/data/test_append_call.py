"""A flush must not separate the parts of one appending system call, and must not wait for it forever."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import Mock

import pytest

from keelfs.client.data import append_call
from keelfs.client.data.append_call import READER_STALLED_S, STALLED_S, WAITING_BYTES_MAX, AppendCall, Appender
from tests.kit.waiting import let_pass_async


class World:
    """A file whose `close` returns how many bytes were appended, and a kernel whose barrier the test controls."""

    def __init__(self) -> None:
        self.appended = 0
        self.is_locked = True
        self.is_writing = False
        self.may_wait_for_read = True
        self.barrier: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.call = AppendCall(lambda: self.appended)

    def start_barrier(self, ino: int) -> asyncio.Future[None] | None:
        return self.barrier if self.is_locked else None

    def is_past_barrier(self, ino: int) -> bool:
        return not self.is_locked

    def append(self: Any, length: int, *, may_continue: bool = True, waiting: Any = None) -> Any:
        self.call.before_append()
        self.appended += length
        appender = Appender(self, 1, lambda: self.is_writing, lambda: self.may_wait_for_read) if may_continue else None
        return self.call.after_append(length, appender, waiting)

    async def waiting_flush(self, stalled_s: float = 1000) -> asyncio.Task[int]:
        flush = asyncio.create_task(self.call.close_at_end(stalled_s))
        await asyncio.sleep(0)
        assert not flush.done()
        return flush


async def test_a_flush_does_not_wait_if_the_call_has_ended() -> None:
    world = World()
    world.append(10)
    world.is_locked = False
    assert await world.call.close_at_end(1000) == 10


async def test_a_flush_waits_for_the_last_part() -> None:
    world = World()
    world.append(10)
    flush = await world.waiting_flush()
    world.append(20)
    world.append(5, may_continue=False)
    world.append(100)
    assert await flush == 35


async def test_a_flush_ends_at_the_barrier() -> None:
    world = World()
    world.append(10)
    flush = await world.waiting_flush()
    world.is_locked = False
    world.barrier.set_result(None)
    assert await flush == 10


async def test_a_flush_waits_for_a_call_that_a_later_barrier_has_found() -> None:
    """All users of the barrier share it. An open may have started the next one before the flush hears of its own."""
    world = World()
    world.append(10)
    flush = await world.waiting_flush()
    world.barrier.set_result(None)
    world.barrier = asyncio.get_running_loop().create_future()
    world.append(20)
    await asyncio.sleep(0)
    world.append(5, may_continue=False)
    assert await flush == 35


async def test_a_flush_leaves_out_a_call_that_overtakes_the_news_of_the_barrier() -> None:
    world = World()
    world.append(10)
    flush = await world.waiting_flush()
    world.is_locked = False
    world.append(20)
    world.barrier.set_result(None)
    assert await flush == 10


async def test_a_write_stops_waiting_for_buffer_space_when_a_flush_waits_for_its_call() -> None:
    world = World()
    write = asyncio.ensure_future(world.append(10, waiting=asyncio.Event().wait()))
    await asyncio.sleep(0)
    assert not write.done()
    flush = await world.waiting_flush()
    await write
    world.append(WAITING_BYTES_MAX)
    assert not flush.done()
    world.append(1)
    assert await flush == 11 + WAITING_BYTES_MAX


async def test_a_flush_gives_up_on_a_stalled_program_but_not_on_a_slow_write() -> None:
    world = World()
    world.append(10)
    world.is_writing = True
    flush = await world.waiting_flush()
    await world.waiting_flush(0.001)
    await let_pass_async(0.01, "the flush must outlast its timeout")
    assert not flush.done()
    world.is_writing = False
    assert await flush == 10


async def test_a_program_has_not_stalled_while_its_write_waited_for_the_mount(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: that time counted, so the flush tore the call as soon as the WRITE was answered."""
    alarm = Mock()
    monkeypatch.setattr(append_call, "Alarm", alarm)
    world = World()
    ring = alarm.call_args.args[0]
    world.is_writing = True
    world.append(10)
    flush = await world.waiting_flush(READER_STALLED_S)
    for _ in range(round(STALLED_S / READER_STALLED_S)):
        ring()
    world.is_writing = False
    ring()
    world.append(5, may_continue=False)
    assert await flush == 15


async def test_a_reads_flush_gives_up_early_only_if_the_read_may_block_the_program() -> None:
    """Regression: on a busy machine, any reader tore the appends of a program that waited 0.25 s for a CPU."""
    world = World()
    world.may_wait_for_read = False
    world.append(10)
    flush = await world.waiting_flush(0.001)
    await let_pass_async(0.01, "the flush must outlast its timeout")
    assert not flush.done()
    world.may_wait_for_read = True
    assert await flush == 10
