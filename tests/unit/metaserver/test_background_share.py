"""background_share.py, with a fake clock that advances only through work and sleep."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from keelfs.metaserver.replica import background_share
from keelfs.metaserver.replica.background_share import BACKLOG_FULL, SHARE_MAX, SHARE_MIN, BackgroundShare


class Clock:
    Lock = asyncio.Lock
    now_s = cpu_s = 0.0

    def get_running_loop(self):
        return SimpleNamespace(time=self.monotonic)

    def monotonic(self):
        return self.now_s

    def thread_time(self):
        return self.cpu_s

    def work(self, seconds):
        self.now_s += seconds
        self.cpu_s += seconds

    async def sleep(self, seconds):
        self.now_s += seconds
        await asyncio.sleep(0)


@pytest.mark.parametrize("workers", [1, 4])
@pytest.mark.parametrize(("backlog", "expected"), [(0, SHARE_MIN), (BACKLOG_FULL, SHARE_MAX)])
async def test_all_background_work_together_gets_the_cpu_share_for_its_backlog(monkeypatch, workers, backlog, expected):
    monkeypatch.setattr(background_share, "asyncio", clock := Clock())
    monkeypatch.setattr(background_share, "time", clock)
    share = BackgroundShare(writes := SimpleNamespace(reserved=0.0), AsyncMock())

    async def purge():
        async for number in share.paced(range(500), lambda: backlog):
            clock.work(0.001)
            if number % 10 == 0:
                async with share.step(backlog):
                    clock.work(0.02)

    await asyncio.gather(*[purge() for _ in range(workers)])
    assert (clock.cpu_s / clock.now_s, writes.reserved) == (pytest.approx(expected, rel=0.15), 0)
