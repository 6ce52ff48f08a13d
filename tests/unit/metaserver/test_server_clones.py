"""clones.py: clones in progress, over a log that commits immediately, while their source changes."""

from __future__ import annotations

import asyncio
import errno
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from keelfs.core import entry as ops
from keelfs.core import invariants, keys, paging, reads
from keelfs.core.entry import ROOT, Cred, Item
from keelfs.core.model import Limits
from keelfs.core.ops import snapshot
from keelfs.core.snapshots import catalog
from keelfs.core.snapshots.namespace import number_in
from keelfs.metaserver.background import clones as module
from keelfs.metaserver.background.clones import Clones
from keelfs.metaserver.background.task_snapshots import TaskSnapshots
from keelfs.raft.errors import NotLeader, OutcomeUnknown
from tests.unit.metaserver.instant_log import Bench, settle

ENFORCED = Cred(0, 0)


class CloneBench(Bench):
    """A volume with a directory `src` of files, each with one slice. Each step of a clone copies two pieces."""

    async def fill(self, files: int = 6) -> None:
        await self.make_volume()
        self.session = await self.open_session()
        self.fatal: list[BaseException] = []
        self.allowed = asyncio.Semaphore(1000)  # a clone takes one permit after each step
        self.clones = self.leader_state()
        self.root = self.volume.root
        self.top = (await self.change(self.session, ops.MkDir(self.root, b"src", 0o755, 0, ROOT))).inode.ino
        slices = (await self.change(self.session, ops.AllocateIds(ops.SLICE_IDS, 100))).first
        self.files = []
        for n in range(files):
            created = await self.change(self.session, ops.Create(self.top, b"f%d" % n, 0o644, 0, True, ROOT))
            data = b"inline" if n % 2 else b""
            piece = ops.NewSlice(0, 0, slices + n, 6, 0, 6, data)
            await self.change(self.session, ops.CommitSlices(created.inode.ino, (piece,), 0, False))
            self.files.append(created.inode.ino)

    def leader_state(self) -> Clones:
        async def call(op, **options):
            result = await self.writes.call(op, **options)
            if isinstance(op, ops.GrowClone):
                await self.allowed.acquire()
            return result

        self.snapshots = TaskSnapshots(self.store, self.writes)
        writes = SimpleNamespace(call=call, submit=self.writes.submit, now_ns=self.writes.now_ns)
        share = SimpleNamespace(step=nullcontext)  # a clone that waits for `allowed` must not hold up the others
        return Clones(self.store, writes, self.snapshots, share, self.fatal.append)

    async def half_done(self, **options) -> asyncio.Future:
        """Start a clone, let it take one step, and return the future of its result. It then waits for `allowed`."""
        self.allowed = asyncio.Semaphore(0)
        answer = self.clone(**options)
        await settle(lambda: self.staged)
        return answer

    def resume(self) -> None:
        for _ in range(1000):
            self.allowed.release()

    def clone(self, name: bytes = b"copy", seq: int = 0, ino: int = 0, cred: Cred = ENFORCED) -> asyncio.Future:
        """Submit a client's clone request, and return the future of its result. Pass `seq` to resend an earlier request."""
        if not seq:
            self.seq += 1
        future = asyncio.get_running_loop().create_future()
        item = Item(self.session, seq or self.seq, 0, ops.Clone(ino or self.top, self.root, name, cred))
        self.clones.submit(item, b"", self.volume.id, future.set_result, [asyncio.Semaphore()])
        return future

    @property
    def staged(self) -> int:
        return sum(1 for _ in self.store.scan(keys.CLONE))

    def names(self, ino: int) -> list[bytes]:
        return [entry.name for entry in reads.readdir(self.store, ino, 0, 100).entries]

    @property
    def head(self) -> catalog.Head:
        return catalog.head(self.store, self.volume.id, catalog.ANYWHERE)

    async def empty_source(self) -> None:
        for n, ino in enumerate(self.files):
            await self.change(self.session, ops.Unlink(self.top, b"f%d" % n, ROOT))
            await self.writes.call(ops.Reap((ino,), 10))

    async def sweep(self) -> None:
        while (await self.writes.call(ops.Sweep(self.volume.id, 100, (), 1 << 62))).count:
            pass

    def is_sound(self) -> bool:
        return invariants.check(self.store) == [] and not self.fatal


@pytest.fixture(autouse=True)
def _small_steps(monkeypatch):
    monkeypatch.setattr(module, "STEP_PIECES", 2)
    monkeypatch.setattr(paging, "_PAGE", 2)


async def ready() -> CloneBench:
    bench = CloneBench()
    await bench.fill()
    await bench.clones.clear()
    return bench


async def test_a_clone_copies_its_source_as_it_was_when_the_clone_began():
    bench = await ready()
    answer = await bench.half_done()
    await bench.empty_source()
    await bench.change(bench.session, ops.MkDir(bench.top, b"later", 0o755, 0, ROOT))
    await bench.snapshots.delete_unused()
    bench.resume()
    cloned = await answer
    assert (cloned.errno, cloned.count) == (0, 7)
    assert bench.names(cloned.inode.ino) == [b"f%d" % n for n in range(6)]
    for entry in reads.readdir(bench.store, cloned.inode.ino, 0, 9).entries:
        contents = reads.read_slices(bench.store, entry.dentry.ino, 0, 1)
        assert contents.inode.size == 6
        assert list(contents.inline.values()) in ([], [b"inline"])
    await bench.sweep()
    assert not list(reads.pending_deletions(bench.store))
    assert not list(bench.store.scan(keys.SNAPSHOT))
    assert bench.is_sound()


async def test_a_clone_from_a_snapshot_reuses_it_and_fails_if_it_is_deleted():
    bench = await ready()
    number = (await bench.writes.call(ops.CreateSnapshot(bench.top, b"old", ROOT))).first
    await bench.empty_source()
    old = number_in(catalog.slot_of(number), bench.top)
    assert (await bench.clone(b"whole", ino=old)).count == 7
    answer = await bench.half_done(ino=old)
    assert bench.head.total == 1
    await bench.writes.call(ops.DeleteSnapshot(bench.volume.id, number, ROOT))
    await bench.sweep()
    bench.resume()
    assert (await answer).errno == errno.ESTALE
    await settle(lambda: not bench.staged)
    assert bench.names(bench.root) == [b"src", b"whole"]
    assert bench.is_sound()


async def test_a_clone_retakes_its_snapshot_if_the_source_file_has_just_moved():
    bench = await ready()
    other = (await bench.change(bench.session, ops.MkDir(bench.root, b"other", 0o755, 0, ROOT))).inode.ino
    answer = bench.clone(ino=bench.files[0])
    await bench.change(bench.session, ops.Rename(bench.top, b"f0", other, b"f0", 0, ROOT))
    assert (await answer).inode.size == 6
    assert [op.ino for op in bench.log.applied if isinstance(op, ops.CreateSnapshot)] == [bench.top, other]


async def test_clones_use_up_neither_the_limits_nor_the_slots_of_snapshots(monkeypatch):
    monkeypatch.setattr(snapshot, "DIRECTORY_MAX", 1)
    monkeypatch.setattr(snapshot, "VOLUME_MAX", 1)
    bench = await ready()
    for name in (b"a", b"b", b"c"):
        assert not (await bench.clone(name)).errno
        await bench.sweep()
    answer = await bench.half_done()
    created = await bench.writes.call(ops.CreateSnapshot(bench.top, b"mine", ROOT))
    assert (created.errno, catalog.slot_of(created.first)) == (0, 2)
    assert bench.is_sound()
    bench.resume()
    assert not (await answer).errno
    assert not (await bench.clone(b"at the limit")).errno


async def test_one_sweep_removes_the_snapshots_of_many_clones():
    """Otherwise parallel clones outrun the sweeper: the trash and removed trees wait behind them, and the snapshot slots run
    out.
    """
    bench = await ready()
    await asyncio.gather(*[bench.clone(b"%d" % n, ino=bench.files[0]) for n in range(3 * module.CLONES_MAX)])
    await settle(lambda: not bench.head.total)
    await bench.writes.call(ops.Sweep(bench.volume.id, 100, (), 1 << 62))
    assert not list(bench.store.scan(keys.SNAPSHOT))
    assert bench.is_sound()


async def test_a_resent_clone_request_gets_the_result_of_the_first():
    bench = await ready()
    first = bench.clone()
    second = bench.clone(seq=bench.seq)
    assert await first == await second
    await settle(lambda: bench.clones.progress(bench.session, bench.seq).total == 0)
    assert await bench.clone(seq=bench.seq) == await first
    assert bench.names(bench.root) == [b"src", b"copy"]


async def test_a_refused_clone_leaves_nothing_behind():
    bench = await ready()
    assert (await bench.clone(b"src")).errno == errno.EEXIST
    assert (await bench.clone(ino=bench.root)).errno == errno.EINVAL
    assert (await bench.clone(ino=999)).errno == errno.ENOENT
    await bench.writes.call(ops.SetQuota(bench.volume.id, ops.QUOTA_USER, 0, Limits(inodes=12)))
    assert (await bench.clone()).errno == errno.EDQUOT
    await settle(lambda: not bench.staged)
    assert bench.names(bench.root) == [b"src"]
    assert bench.is_sound()


async def test_a_clone_does_not_replace_a_name_that_was_created_meanwhile():
    bench = await ready()
    answer = await bench.half_done()
    await bench.change(bench.session, ops.MkDir(bench.root, b"copy", 0o755, 0, ROOT))
    bench.resume()
    assert (await answer).errno == errno.EEXIST
    await settle(lambda: not bench.staged)
    assert bench.is_sound()


async def test_a_partial_copy_of_an_earlier_leader_is_removed_before_the_next_clone():
    bench = await ready()
    answer = await bench.half_done()
    bench.log.error = NotLeader(None)
    bench.clones.tasks.cancel()
    await bench.clones.tasks.wait()
    assert not answer.done()
    await settle(lambda: bench.log.failures)
    assert bench.staged == bench.head.total == 1
    bench.log.error = None
    bench.clones = bench.leader_state()
    await bench.snapshots.delete_unused()
    assert not bench.head.total
    bench.resume()
    again = bench.clone(seq=bench.seq)
    await asyncio.sleep(0)
    assert bench.staged == 1
    await bench.clones.clear()
    cloned = await again
    assert cloned.count == 7
    assert not bench.staged
    assert bench.is_sound()


async def test_a_clone_is_cancelled_when_its_session_ends():
    bench = await ready()
    answer = await bench.half_done()
    bench.clones.drop_session(SimpleNamespace(id=bench.session))
    bench.resume()
    assert (await answer).errno == errno.ECANCELED
    await settle(lambda: not bench.staged)
    assert bench.is_sound()


async def test_a_step_with_an_unknown_outcome_aborts_the_clone_and_cleans_up(monkeypatch):
    monkeypatch.setattr(module, "RETRY_S", 0)
    bench = await ready()
    answer = await bench.half_done()
    bench.log.error = OutcomeUnknown("no quorum")
    bench.resume()
    assert isinstance(await answer, OutcomeUnknown)
    bench.log.error = None
    await settle(lambda: not bench.staged)
    assert (await bench.clone(seq=bench.seq)).errno == 0
    assert bench.is_sound()
