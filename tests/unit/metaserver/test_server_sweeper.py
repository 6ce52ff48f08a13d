"""sweeper.py: removed trees and old trash are deleted in steps, open files stay, and the next leader continues."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

from keelfs.core import entry as ops
from keelfs.core import invariants, reads
from keelfs.core.errors import FsError
from keelfs.metaserver.background import sweeper
from keelfs.metaserver.background.orphans import Orphans
from keelfs.metaserver.background.sweeper import Sweeper
from keelfs.metaserver.replica.background_share import BackgroundShare
from keelfs.metaserver.replica.observers import Observers
from keelfs.metaserver.session.open_files import OpenFiles
from keelfs.raft.errors import OutcomeUnknown
from tests.kit.waiting import let_pass_async, until
from tests.unit.metaserver.instant_log import Bench, settle

HOUR_S = 3600
DAY_S = 86400


class LeaderParts:
    """A leader's sweeper, orphans and open files. A second instance on the same bench acts as the next leader."""

    def __init__(self, bench, pace=None):
        self.bench = bench
        self.open_files = OpenFiles()
        self.orphans = Orphans(bench.store, bench.writes, self.open_files, bench.share)
        self.open_files.on_free = self.orphans.freed
        share = BackgroundShare(bench.writes, lambda _: pace()) if pace else bench.share
        self.sweeper = Sweeper(bench.store, bench.writes, self.open_files, self.orphans, share, interval_s=0.001)
        bench.state.observers = Observers(self.orphans, self.sweeper)
        self.orphans.end_grace()
        self.tasks = [asyncio.create_task(self.sweeper.run()), asyncio.create_task(self.orphans.run())]

    def end(self):
        for task in self.tasks:
            task.cancel()

    def nlink(self, ino):
        """Return the link count of `ino`, or None if the inode no longer exists."""
        try:
            return reads.getattr(self.bench.store, ino).nlink
        except FsError:
            return None

    async def make(self, parent, name, *, directory=False):
        cred = ops.ROOT
        op = ops.MkDir(parent, name, 0o755, 0, cred) if directory else ops.Create(parent, name, 0o644, 0, True, cred)
        return (await self.bench.writes.call_any(op)).inode.ino

    @property
    def inodes(self):
        return reads.statfs(self.bench.store, self.bench.volume.id).usage.inodes

    @property
    def steps(self):
        return [op for op in self.bench.log.applied if isinstance(op, ops.Sweep)]


@asynccontextmanager
async def running(allowed=True, **options):
    bench = Bench()
    await bench.make_volume()
    session = await bench.open_session()
    bench.writes.call_any = lambda op: bench.change(session, op)
    parts = LeaderParts(bench, **options)
    if allowed:
        parts.sweeper.allow()
    try:
        yield parts
        assert invariants.check(bench.store) == []
    finally:
        parts.end()


async def make_tree(parts, files):
    root = parts.bench.volume.root
    top = await parts.make(root, b"d", directory=True)
    return top, [await parts.make(top, b"%d" % number) for number in range(files)]


async def remove(parts, *, skip_trash=True):
    result = await parts.bench.writes.call(ops.RemoveTree(parts.bench.volume.root, b"d", skip_trash, ops.ROOT))
    assert not result.errno
    return result


async def test_a_removed_tree_is_deleted_in_steps(monkeypatch):
    monkeypatch.setattr(sweeper, "STEP", 10)
    async with running() as parts:
        await make_tree(parts, 35)
        await remove(parts)
        await settle(lambda: parts.inodes == 1)
        assert len(parts.steps) >= 4


async def test_after_a_promotion_closed_files_are_swept_without_becoming_orphans():
    async with running() as parts:
        await parts.bench.writes.call(ops.Fence(1, "new", "there:1", 0, b""))
        await parts.bench.writes.call(ops.EndMirror("own"))
        await make_tree(parts, 3)
        await remove(parts)
        await settle(lambda: parts.inodes == 1)
        assert not any(isinstance(op, ops.Reap) for op in parts.bench.log.applied)


async def test_the_sweeper_keeps_open_files_until_they_are_closed():
    async with running(allowed=False) as parts:
        top, files = await make_tree(parts, 3)
        parts.open_files.add(7, files[1])
        await remove(parts)
        assert not parts.steps, "nobody knows yet what is held"
        parts.sweeper.allow()
        await settle(lambda: parts.nlink(top) is None)
        assert [parts.nlink(ino) for ino in files] == [None, 0, None]
        parts.open_files.release(7, [files[1]])
        await settle(lambda: parts.nlink(files[1]) is None)


async def test_with_too_many_open_files_the_sweeper_orphans_every_file(monkeypatch):
    monkeypatch.setattr(sweeper, "HELD_MAX", 1)
    async with running() as parts:
        _, files = await make_tree(parts, 3)
        for ino in files[:2]:
            parts.open_files.add(7, ino)
        await remove(parts)
        await settle(lambda: parts.nlink(files[2]) is None)
        assert [parts.nlink(ino) for ino in files] == [0, 0, None]
        assert parts.steps[0].spare_all


async def test_trash_expires_by_log_time_and_the_next_leader_continues_the_sweep(monkeypatch):
    monkeypatch.setattr(sweeper, "STEP", 2)
    async with running() as parts:
        bench = parts.bench
        await bench.writes.call(ops.SetVolume(bench.volume.id, '{"trash_days":1}'))
        _, files = await make_tree(parts, 9)
        await remove(parts, skip_trash=False)
        bench.now_s += DAY_S
        await let_pass_async(0.01, "some sweeps, which must take nothing")
        assert all(parts.nlink(ino) == 1 for ino in files), "lost before its time"
        bench.now_s += HOUR_S
        await settle(lambda: parts.nlink(files[0]) is None)
        parts.end()
        bench.log.error = OutcomeUnknown("the leader is gone")
        await asyncio.sleep(0)
        assert any(parts.nlink(ino) == 1 for ino in files), "it was interrupted"
        bench.log.error = None
        next_leader = LeaderParts(bench)
        next_leader.sweeper.allow()
        await settle(lambda: next_leader.inodes == 2)  # the root and .trash
        next_leader.end()


async def test_a_failed_sweep_step_is_retried():
    async with running() as parts:
        await make_tree(parts, 3)
        await remove(parts)
        parts.bench.log.error = OutcomeUnknown("later")
        await until(lambda: parts.bench.log.failures)
        parts.bench.log.error = None
        await until(lambda: parts.inodes == 1)


async def test_only_an_open_in_a_tree_that_is_being_removed_is_refused():
    may_step = asyncio.Event()  # each step waits for it
    async with running(pace=may_step.wait) as parts:
        _, files = await make_tree(parts, 1)
        inside = reads.getattr(parts.bench.store, files[0])
        outside = reads.getattr(parts.bench.store, await parts.make(parts.bench.volume.root, b"e"))
        assert not parts.sweeper.forbids(inside)
        await remove(parts)
        await until(lambda: parts.sweeper.forbids(inside))
        assert not parts.sweeper.forbids(outside)
        may_step.set()
        await until(lambda: parts.inodes == 2)


async def test_the_sweeper_alternates_between_volumes(monkeypatch):
    monkeypatch.setattr(sweeper, "STEP", 2)
    monkeypatch.setattr(sweeper, "TURN_STEPS", 2)
    async with running(allowed=False) as parts:
        bench, large = parts.bench, parts.bench.volume
        await make_tree(parts, 20)
        await remove(parts)
        await bench.writes.call(ops.CreateVolume("small", '{"store":"file:///y"}', 0, 0, 0o755))
        bench.volume = reads.volume_by_name(bench.store, "small")
        session = await bench.open_session()
        bench.writes.call_any = lambda op: bench.change(session, op)
        await make_tree(parts, 1)
        await remove(parts)
        parts.sweeper.allow()
        await until(lambda: parts.inodes == reads.statfs(bench.store, large.id).usage.inodes == 1)
        assert [step.volume for step in parts.steps[:3]] == [large.id, large.id, bench.volume.id]
