"""Files get the leader's time, also where a mount answers by itself (docs/concepts/clocks.md)."""

from __future__ import annotations

import contextlib
import time
from pathlib import Path

import pytest

from keelfs.base.errors import FsError
from keelfs.client.attr import times_of
from tests.unit.client.lease_scene import scene

DAY_NS = 86400 * 10**9


@pytest.mark.full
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


@pytest.mark.full
@pytest.mark.parametrize("behind_ns", [20 * 10**9, DAY_NS])
async def test_a_late_change_does_not_overwrite_one_that_was_made_while_the_clock_was_behind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, behind_ns: int
) -> None:
    async with scene(tmp_path, sets_aside=True) as made:
        await made.one.mkdir("d")
        await made.one.write("d/f", b"old")
        await made.one.sync()
        async with made.away():
            await made.one.write("d/f", b"late")
            await made.expire()
            monkeypatch.setattr(made.harness.server.resources.time, "clock_ns", lambda: time.time_ns() - behind_ns)
            await made.two.write("d/f", b"synced")
            await made.two.sync()
        with contextlib.suppress(FsError):  # it may report what was set aside
            await made.one.sync()
        assert await made.two.read("d/f") == b"synced"


async def test_a_late_change_keeps_its_mtime_and_has_a_ctime_after_the_backup_that_missed_it(tmp_path: Path) -> None:
    async with scene(tmp_path) as made:
        await made.one.mkdir("d")
        await made.one.write("d/old", b"old")
        await made.one.sync()
        paths = ("d", "d/old", "d/new", "d/sub")
        async with made.away():
            await made.one.write("d/old", b"late")
            await made.one.write("d/new", b"late")
            await made.one.mkdir("d/sub")
            mtimes = [times_of(await made.one.find(path))[1] for path in paths]
            await made.expire()
            backup_ns = time.time_ns()
            assert await made.two.read("d/old") == b"old"
        await made.one.sync()
        times = [times_of(await made.two.find(path)) for path in paths]
        assert [one[1] for one in times] == mtimes
        assert min(one[2] for one in times) > backup_ns
