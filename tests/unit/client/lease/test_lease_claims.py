"""What two mounts see when a leaseholder is disconnected (invariants L4, L10), and how idle leases are returned."""

from __future__ import annotations

import asyncio
import errno
import os
from pathlib import Path

import pytest

from keelfs.base.errors import FsError
from keelfs.client.lease import held_directories
from keelfs.core import entry as ops
from keelfs.core import keys, reads
from keelfs.metaserver.lease import conflicts
from keelfs.protos.lease_times import LEASE_S
from tests.kit.client.kernel_calls import answer, close, read
from tests.kit.client.local_mount import USER
from tests.kit.waiting import until
from tests.unit.client.lease_scene import Scene, renames_directories_locally, scene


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


async def _revoke(both: Scene) -> None:
    """End the leases of mount `one`, as its silence for a lease period does."""
    leader = both.harness.server.leader_state
    session = leader.sessions.get(both.one.meta.session_id)
    session.stream.lease_ends_s = 0.0
    session.last_contact_s -= LEASE_S
    await until(lambda: leader.leases.is_late(session.id) and not leader.leases.claims.of_session(session.id))


async def _await_reaping(both: Scene, directory: str) -> None:
    """Let mount `two` make and remove a file, and wait until it is freed. Earlier orphans have had their turn by then."""
    await both.two.write(f"{directory}/new", b"new")
    await both.two.sync()
    ino = await both.two.ino(f"{directory}/new")
    await both.two.unlink(f"{directory}/new")
    await both.two.sync()
    await until(lambda: both.harness.server.store.get(keys.inode(ino)) is None)


@pytest.mark.parametrize("how", ["unlink", "replace", "move and unlink", "remove tree", "move and remove tree"])
async def test_a_file_that_a_cut_off_mount_has_opened_under_its_lease_survives_its_removal(tmp_path: Path, how: str) -> None:
    async with scene(tmp_path, trash_days=0) as both:
        one, two, server = both.one, both.two, both.harness.server
        leader, name = server.leader_state, "e" if how.startswith("move") else "d"
        for made in ("d", "e", "f"):
            await two.mkdir(made)
            await two.write(f"{made}/file", made.encode())
        await one.take("d")
        await one.sync()
        ino = await one.ino("d/file")
        async with both.away():
            opened = await answer(one.fs.io.open(ino, os.O_RDONLY, USER))
            await _revoke(both)
            assert not leader.tables.open_files.held(ino)
            if how.startswith("move"):
                await two.rename("d/file", "e/file")
            if how.endswith("tree"):
                directory = await two.ino(name)
                async with leader.leasing.suspended(reads.getattr(server.store, ino).volume):
                    assert not (await leader.writes.call(ops.RemoveTree(one.fs.root, name.encode(), True, ops.ROOT))).errno
                await until(lambda: server.store.get(keys.inode(directory)) is None)
            else:
                await (two.rename("e/file", "d/file") if how == "replace" else two.unlink(f"{name}/file"))
            await _await_reaping(both, "f" if how == "remove tree" else "d")
            assert reads.getattr(server.store, ino).nlink == 0
        await until(lambda: not leader.tables.open_files.unreported.directories)
        await _await_reaping(both, "f")
        assert await read(one.fs, ino, opened.fh) == b"d"
        await close(one.fs, ino, opened.fh)
        await until(lambda: server.store.get(keys.inode(ino)) is None)


async def test_files_that_a_dead_leaseholder_may_have_had_open_are_freed_with_its_session(tmp_path: Path) -> None:
    async with scene(tmp_path, trash_days=0) as both:
        await both.one.mkdir("d")
        await both.one.write("d/file", b"data")
        await both.one.sync()
        ino, store = await both.one.ino("d/file"), both.harness.server.store
        async with both.away():
            await _revoke(both)
            await both.two.unlink("d/file")
            await both.expire()
            await until(lambda: store.get(keys.inode(ino)) is None)
