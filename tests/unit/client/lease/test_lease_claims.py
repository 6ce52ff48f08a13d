"""What two mounts see when a leaseholder is disconnected (invariants L4, L10), and how idle leases are returned."""

from __future__ import annotations

import asyncio
import errno
import os
from pathlib import Path

import pytest

from keelfs.base.errors import FsError
from keelfs.client.lease import held_directories
from keelfs.metaserver.lease import conflicts
from tests.kit.client.kernel_calls import answer
from tests.kit.waiting import until
from tests.unit.client.lease_scene import renames_directories_locally, scene


async def test_a_create_that_waits_for_an_absent_leaseholder_does_not_block_other_files(tmp_path: Path) -> None:
    async with scene(tmp_path) as both:
        await both.two.write("file", b"data")
        await both.one.mkdir("d")
        await both.one.write("d/job")
        await both.one.sync()
        async with both.unlogged():
            await both.one.write("d/lock", flags=os.O_EXCL)
            await both.fail_over()
            both.end_grace()
            create_task = asyncio.create_task(both.two.write("d/lock", flags=os.O_EXCL))
            await until(lambda: both.two.meta.session.postponed)
            assert await both.two.read("file") == b"data"
            await until(lambda: not both.two.meta.session.has_releases)
            assert not create_task.done()
        with pytest.raises(FsError) as refusal:
            await create_task
        assert refusal.value.errno == errno.EEXIST


@pytest.mark.parametrize(
    ("moved", "written", "entries_max", "stays"),
    [
        ("d/a/b/f", "d/a/b/f", 9, True),
        ("d/a", "d/a/b/f", 9, True),
        ("d/a", "d/a/b/new", 9, True),
        ("d/a", "d/beside", 9, False),
        ("d/a", "d/beside", 1, True),
    ],
)
async def test_a_late_rename_does_not_move_files_that_another_mount_has_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, moved: str, written: str, entries_max: int, stays: bool
) -> None:
    monkeypatch.setattr(conflicts, "MOVED_ENTRIES_MAX", entries_max)
    async with scene(tmp_path, sets_aside=stays) as both:
        renames_directories_locally(both.one)
        for path in ("d", "d/a", "d/a/b"):
            await both.one.mkdir(path)
        await both.one.write("d/a/b/f", b"old")
        await both.one.sync()
        async with both.unlogged():
            await both.one.rename(moved, "d/moved")
            await both.expire_with_loss()
            await both.two.write(written, b"synced")
            await both.two.sync()
        await answer(both.one.meta.drained())
        assert await both.two.read(written) == b"synced"
        assert (await both.two.find("d/moved") is None) == stays


async def test_only_idle_leases_are_returned(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(held_directories, "IDLE_S", 600)
    async with scene(tmp_path) as both:
        leased_directories, leases = both.one.meta.router.held, both.harness.server.leader_state.leases
        for path in ("idle", "busy"):
            await both.one.mkdir(path)
            await both.one.write(f"{path}/f", b"old")
        leased_directories._idle_check.reset(0)
        await until(lambda: leased_directories.state.idle)
        await both.one.write("busy/g", b"new")
        leased_directories._idle_check.reset(0)
        await until(lambda: len(leases) == 1 and leased_directories.state.idle)
        assert await both.one.holds("busy")
        leased_directories._idle_check.reset(0)
        await until(lambda: not len(leases))
        await both.two.write("idle/f", b"theirs")
        assert await both.one.read("idle/f") == b"theirs"
        assert not leases.recalled
