"""Files get the leader's time, also where a mount answers by itself (docs/CLOCKS.md)."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

import pytest
from lease_scene import scene

from fuseclient.cache.attr import times_of

if TYPE_CHECKING:
    from pathlib import Path

DAY_NS = 86400 * 10**9


@pytest.mark.parametrize("ahead_ns", [0, 3 * DAY_NS, -3 * DAY_NS])
async def test_a_later_change_gets_a_later_time_by_the_leaders_clock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ahead_ns: int
) -> None:
    async with scene(tmp_path) as made:
        monkeypatch.setattr(made.harness.server.resources.time, "clock_ns", lambda: time.time_ns() + ahead_ns)
        await made.one.mkdir("own")
        assert await made.one.holds("own")
        paths = [f"{'own/' if number % 5 else ''}{number}" for number in range(20)]
        for path in paths:
            await made.one.write(path, b"x")
        for mount in (made.one, made.two):
            times = [ns for path in paths for ns in times_of(await mount.find(path))[1:]]
            assert times == sorted(times), "mtime, then ctime, of each file"
            assert all(abs(ns - time.time_ns() - ahead_ns) < DAY_NS for ns in times)
