"""open_files.py and orphans.py: open orphans stay, others are removed, in bounded steps."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keelfs.core import entry as ops
from keelfs.core import reads
from keelfs.core.errors import FsError
from keelfs.metaserver.background.orphans import CHUNKS_PER_REAP, Orphans
from keelfs.metaserver.session.open_files import OpenFiles
from keelfs.raft.errors import OutcomeUnknown
from tests.kit.waiting import until
from tests.unit.metaserver.instant_log import Bench, settle


@pytest.mark.full
@given(st.lists(st.tuples(st.sampled_from(["add", "release", "drop", "replace"]), st.integers(1, 3), st.integers(1, 4))))
def test_the_open_file_table_behaves_like_a_set_of_session_and_inode_pairs(steps):
    model, freed = set(), []
    open_files = OpenFiles()
    open_files.on_free = freed.append
    for step, session, ino in steps:
        before = {open_ino for _, open_ino in model}
        freed.clear()
        match step:
            case "add":
                open_files.add(session, ino)
                model.add((session, ino))
            case "release":
                open_files.release(session, [ino, 99])
                model.discard((session, ino))
            case "drop":
                open_files.drop_session(session)
                model = {pair for pair in model if pair[0] != session}
            case "replace":
                open_files.attach(session, {ino})
                open_files.confirm(session)
                model = {pair for pair in model if pair[0] != session} | {(session, ino)}
        after = {open_ino for _, open_ino in model}
        assert set(freed) == before - after
        assert all(open_files.held(number) == (number in after) for number in range(1, 5))
        assert all(
            open_files.count_of_inode(number) == sum(open_ino == number for _, open_ino in model) for number in range(1, 5)
        )
        assert all(
            open_files.count_of_session(number) == sum(holder == number for holder, _ in model) for number in range(1, 4)
        )


class Parts:
    def __init__(self, bench):
        self.bench = bench
        self.open_files = OpenFiles()
        self.orphans = Orphans(bench.store, bench.writes, self.open_files, bench.share)
        self.open_files.on_free = self.orphans.freed
        bench.state.observers.add(self.orphans)

    def exists(self, ino):
        try:
            return bool(reads.getattr(self.bench.store, ino))
        except FsError:
            return False

    @property
    def reaps(self):
        return [op.inodes for op in self.bench.log.applied if isinstance(op, ops.Reap)]


@asynccontextmanager
async def running(grace=False, earlier=()):
    """`earlier` names the files that an earlier leader has made."""
    bench = Bench()
    await bench.make_volume()
    session = await bench.open_session()
    made = [await bench.change(session, ops.Create(bench.volume.root, name, 0o644, 0, True, ops.ROOT)) for name in earlier]
    parts = Parts(bench)
    parts.session, parts.earlier = session, [result.inode.ino for result in made]
    if not grace:
        parts.orphans.end_grace()
    task = asyncio.create_task(parts.orphans.run())
    try:
        yield parts
    finally:
        task.cancel()


async def create_file(parts, name):
    root = parts.bench.volume.root
    result = await parts.bench.change(parts.session, ops.Create(root, name, 0o644, 0, True, ops.ROOT))
    assert not result.errno
    return result.inode.ino


async def unlink(parts, name):
    result = await parts.bench.change(parts.session, ops.Unlink(parts.bench.volume.root, name, ops.ROOT))
    assert not result.errno


async def test_an_orphan_that_is_not_open_is_reaped():
    async with running() as parts:
        ino = await create_file(parts, b"f")
        await unlink(parts, b"f")
        await settle(lambda: not parts.exists(ino))
        await settle(lambda: not parts.orphans.count)
        assert not parts.orphans.is_reaping(ino)


async def test_an_open_orphan_is_reaped_only_after_its_last_close():
    async with running() as parts:
        ino = await create_file(parts, b"f")
        parts.open_files.add(parts.session, ino)
        parts.open_files.add(77, ino)
        await unlink(parts, b"f")
        parts.open_files.release(parts.session, [ino])
        for _ in range(20):
            await asyncio.sleep(0)
        assert parts.exists(ino)
        assert not parts.reaps
        parts.open_files.drop_session(77)
        await settle(lambda: not parts.exists(ino))


async def test_an_open_that_races_with_the_reaper_keeps_the_file_or_is_refused():
    """An open may be answered at any turn of the loop between the removal and the Reap."""
    refused = 0
    for turn in range(30):
        async with running() as parts:
            ino = await create_file(parts, b"f")
            removing = asyncio.create_task(unlink(parts, b"f"))
            for _ in range(turn):
                await asyncio.sleep(0)
            if parts.orphans.is_reaping(ino) or not parts.exists(ino):
                refused += 1
            else:
                parts.open_files.add(parts.session, ino)
            await removing
            for _ in range(30):
                await asyncio.sleep(0)
            assert parts.exists(ino) == parts.open_files.held(ino), f"opened at turn {turn}"
    assert 0 < refused < 30


async def test_no_earlier_file_is_reaped_during_the_grace_period():
    async with running(grace=True, earlier=[b"held", b"free"]) as parts:
        still_open, closed = parts.earlier
        await unlink(parts, b"held")
        await unlink(parts, b"free")
        for _ in range(20):
            await asyncio.sleep(0)
        assert not parts.reaps
        parts.open_files.add(parts.session, still_open)
        parts.orphans.end_grace()
        await settle(lambda: not parts.exists(closed))
        assert parts.exists(still_open)


async def test_stored_orphans_are_loaded_and_reaped_at_the_start():
    async with running(grace=True) as parts:
        ino = await create_file(parts, b"f")
        await unlink(parts, b"f")
        fresh = Parts(parts.bench)
        fresh.orphans.load(reads.orphans(parts.bench.store))
        assert fresh.orphans.count == 1
        fresh.orphans.end_grace()
        task = asyncio.create_task(fresh.orphans.run())
        await settle(lambda: not parts.exists(ino))
        task.cancel()


async def test_a_removed_directory_is_reaped_too():
    async with running() as parts:
        root = parts.bench.volume.root
        await parts.bench.change(parts.session, ops.MkDir(root, b"d", 0o755, 0, ops.ROOT))
        assert not (await parts.bench.change(parts.session, ops.RmDir(root, b"d", ops.ROOT))).errno
        await settle(lambda: not parts.orphans.count)
        assert not list(reads.orphans(parts.bench.store))


async def test_a_large_orphan_is_reaped_in_steps_and_cannot_be_opened_meanwhile():
    async with running(grace=True) as parts:
        ino = await create_file(parts, b"f")
        allocation = await parts.bench.change(parts.session, ops.AllocateIds(ops.SLICE_IDS, 1000))
        count = CHUNKS_PER_REAP + 10
        for start in range(0, count, 100):
            pieces = tuple(
                ops.NewSlice(chunk, 0, allocation.first + chunk, 4096, 0, 4096)
                for chunk in range(start, min(start + 100, count))
            )
            assert not (await parts.bench.change(parts.session, ops.CommitSlices(ino, pieces, 0, False))).errno
        await unlink(parts, b"f")
        parts.orphans.end_grace()
        await settle(lambda: len(parts.reaps) == 1)
        assert parts.orphans.is_reaping(ino)
        await settle(lambda: not parts.exists(ino))
        assert parts.reaps == [(ino,), (ino,)]


async def test_reaping_is_retried_after_a_log_failure():
    async with running() as parts:
        ino = await create_file(parts, b"f")
        parts.open_files.add(parts.session, ino)
        await unlink(parts, b"f")
        parts.bench.log.error = OutcomeUnknown("disk gone")
        parts.open_files.release(parts.session, [ino])
        await settle(lambda: parts.orphans.is_reaping(ino))
        await until(lambda: parts.bench.log.failures)
        assert parts.exists(ino)
        assert parts.orphans.count == 1
        parts.bench.log.error = None
        await until(lambda: not parts.exists(ino))


async def test_large_sets_of_open_files_are_updated_in_steps_and_none_is_freed_early(monkeypatch):
    monkeypatch.setattr("keelfs.metaserver.session.open_files._STEP", 2)
    freed = []
    open_files = OpenFiles()
    open_files.on_free = freed.append
    open_files.attach(1, set(range(10)))
    assert all(open_files.held(ino) and open_files.is_open_elsewhere(2, ino) for ino in range(10))
    open_files.drop_session(1)
    open_files.add(1, 3)
    open_files.add(2, 9)
    assert not freed
    await until(lambda: len(open_files) == 2)
    assert {ino for ino in range(10) if open_files.held(ino)} == {3, 9} == set(range(10)) - set(freed)
