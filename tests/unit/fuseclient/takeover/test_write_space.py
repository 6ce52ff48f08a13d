"""Writers that wait because their records take too much space."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

from keelfs.base.tasks import BackgroundTasks
from keelfs.client.blocks.fair_shares import USER
from keelfs.fuseclient.takeover.writes import RecordedWrites, WriteSpace


async def test_a_writer_waits_for_the_running_flush_and_not_for_later_ones() -> None:
    writes = RecordedWrites(Mock(), Mock(), WriteSpace((), limit=1000))
    first, second = asyncio.Event(), asyncio.Event()
    flushes = iter((first, second))
    writes.store = lambda: next(flushes).wait()
    async with writes.storing, BackgroundTasks() as writers:
        assert writes.account_for(2000) is None
        waiting = writes.account_for(2000)
        assert waiting is not None
        writer = writers.add(asyncio.ensure_future(waiting))
        [flush] = writes.storing
        flush.add_done_callback(lambda _: writes.account_for(2000))  # another writer is faster
        first.set()
        await asyncio.wait_for(writer, 10)
        assert writes.storing.is_busy


async def test_a_user_with_few_records_does_not_wait_for_the_flush_of_another() -> None:
    writes = RecordedWrites(Mock(), Mock(), WriteSpace((), limit=10_000))
    writes.store = asyncio.Event().wait
    async with writes.storing:
        writes.account_for(20_000)
        before = USER.set(4001)
        assert writes.account_for(100) is None
        USER.reset(before)
