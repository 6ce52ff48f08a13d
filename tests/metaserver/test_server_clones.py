"""clones.py: clones under way, over a log that lands at once and with a source that changes meanwhile."""

from __future__ import annotations

import asyncio
import errno
from types import SimpleNamespace

import pytest
from instant_log import Bench, settle

from keelfs.core import entry as ops
from keelfs.core import invariants, keys, reads
from keelfs.core.entry import ROOT, Cred, Item
from keelfs.core.model import Limits
from keelfs.metaserver.background import clones as module
from keelfs.metaserver.background.clones import Clones
from keelfs.metaserver.session.delete_leases import Deletes
from keelfs.raft.errors import OutcomeUnknown
from tests.waiting import let_pass_async

ENFORCED = Cred(0, 0, (), True)


class Clonery(Bench):
    """A volume with a directory `src` of files, each with a slice; steps are of two pieces."""

    async def fill(self, files: int = 6) -> None:
        await self.make_volume()
        self.session = await self.open_session()
        self.deletes = Deletes(lambda after: reads.doomed(self.store, after), self.clock, lambda: self.writes.now_ns, delay_s=0)
        self.fatal: list[BaseException] = []
        self.allowed = asyncio.Semaphore(1000)  # pieces of work that may be done
        self.clones = self.leader_state()
        self.state.observers.add(self.deletes)
        self.root = self.volume.root
        self.top = (await self.change(self.session, ops.MkDir(self.root, b"src", 0o755, 0, ROOT))).inode.ino
        slices = (await self.change(self.session, ops.LeaseIds(ops.LEASE_SLICES, 100))).first
        self.files = []
        for n in range(files):
            made = await self.change(self.session, ops.Create(self.top, b"f%d" % n, 0o644, 0, True, ROOT))
            data = b"inline" if n % 2 else b""
            piece = ops.NewSlice(0, 0, slices + n, 6, 0, 6, data)
            await self.change(self.session, ops.CommitSlices(made.inode.ino, (piece,), 0, False))
            self.files.append(made.inode.ino)

    def leader_state(self, **how) -> Clones:
        async def work(function, *arguments):
            await self.allowed.acquire()
            return function(*arguments)

        return Clones(self.store, self.store.view, self.writes, self.deletes, self.fatal.append, work=work, **how)

    async def half_done(self, **how) -> asyncio.Future:
        """A clone that has taken one step and waits for `allowed`."""
        self.allowed = asyncio.Semaphore(1)
        answer = self.clone(**how)
        await settle(lambda: self.staged)
        return answer

    def go_on(self) -> None:
        for _ in range(1000):
            self.allowed.release()

    def clone(self, name: bytes = b"copy", seq: int = 0, ino: int = 0, cred: Cred = ENFORCED) -> asyncio.Future:
        """The answer to a client's request, which may be sent again under its seq."""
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

    def is_sound(self) -> bool:
        return invariants.check(self.store) == [] and not self.fatal


@pytest.fixture(autouse=True)
def _small_steps(monkeypatch):
    monkeypatch.setattr(module, "STEP_PIECES", 2)


async def ready() -> Clonery:
    bench = Clonery()
    await bench.fill()
    await bench.clones.clear()
    return bench


async def test_the_copy_is_the_source_as_it_was_when_the_clone_began():
    bench = await ready()
    answer = await bench.half_done()
    for n, ino in enumerate(bench.files):
        await bench.change(bench.session, ops.Unlink(bench.top, b"f%d" % n, ROOT))
        await bench.writes.call(ops.Reap((ino,), 10))
    assert [one.slice for one in reads.doomed(bench.store)]
    assert not bench.deletes.claim(bench.session, bench.volume.id, 10)  # the clone may need them
    bench.go_on()
    made = await answer
    assert (made.errno, made.count) == (0, 7)
    assert bench.names(made.inode.ino) == [b"f%d" % n for n in range(6)]
    for entry in reads.readdir(bench.store, made.inode.ino, 0, 9).entries:
        found = reads.read_slices(bench.store, entry.dentry.ino, 0, 1)
        assert found.inode.size == 6
        assert list(found.inline.values()) in ([], [b"inline"])
    assert not list(reads.doomed(bench.store))
    assert bench.is_sound()


async def test_a_step_that_is_too_large_for_the_log_fails_its_clone(monkeypatch):
    monkeypatch.setattr(module, "STEP_BYTES_MAX", 100)
    bench = await ready()
    answer = await bench.half_done()
    await bench.change(bench.session, ops.Unlink(bench.top, b"f5", ROOT))
    await bench.writes.call(ops.Reap((bench.files[5],), 10))
    bench.go_on()
    assert (await answer).errno == errno.EAGAIN
    await settle(lambda: not bench.staged)


async def test_a_request_that_is_sent_again_joins_and_then_gets_the_first_result():
    bench = await ready()
    first = bench.clone()
    second = bench.clone(seq=bench.seq)
    assert await first == await second
    await settle(lambda: bench.clones.progress(bench.session, bench.seq).total == 0)
    assert await bench.clone(seq=bench.seq) == await first
    assert bench.names(bench.root) == [b"src", b"copy"]


async def test_what_is_refused_leaves_nothing():
    bench = await ready()
    assert (await bench.clone(b"src")).errno == errno.EEXIST
    assert (await bench.clone(ino=bench.root)).errno == errno.EINVAL
    assert (await bench.clone(ino=999)).errno == errno.ENOENT
    await bench.writes.call(ops.SetQuota(bench.volume.id, ops.QUOTA_USER, 0, Limits(inodes=12)))
    assert (await bench.clone()).errno == errno.EDQUOT
    await settle(lambda: not bench.staged)
    assert bench.names(bench.root) == [b"src"]
    assert bench.is_sound()


async def test_a_name_that_is_taken_meanwhile_is_not_replaced():
    bench = await ready()
    answer = await bench.half_done()
    await bench.change(bench.session, ops.MkDir(bench.root, b"copy", 0o755, 0, ROOT))
    bench.go_on()
    assert (await answer).errno == errno.EEXIST
    await settle(lambda: not bench.staged)
    assert bench.is_sound()


async def test_a_partial_copy_of_an_earlier_leader_is_removed_before_the_next_clone():
    bench = await ready()
    answer = await bench.half_done()
    bench.clones.end()
    await bench.clones.stopped()
    assert not answer.done()
    assert bench.staged
    bench.clones = bench.leader_state()
    bench.go_on()
    again = bench.clone(seq=bench.seq)
    await asyncio.sleep(0)
    assert bench.staged == 1
    await bench.clones.clear()
    made = await again
    assert made.count == 7
    assert not bench.staged
    assert bench.is_sound()


async def test_an_ended_session_needs_no_clone():
    bench = await ready()
    answer = await bench.half_done()
    bench.clones.drop_session(SimpleNamespace(id=bench.session))
    bench.go_on()
    assert (await answer).errno == errno.ECANCELED
    await settle(lambda: not bench.staged)
    assert bench.is_sound()


async def test_a_step_with_unknown_outcome_ends_the_clone_and_the_partial_copy_is_removed(monkeypatch):
    monkeypatch.setattr(module, "RETRY_S", 0)
    bench = await ready()
    answer = await bench.half_done()
    await bench.change(bench.session, ops.Unlink(bench.top, b"f4", ROOT))
    await bench.writes.call(ops.Reap((bench.files[4],), 10))
    bench.log.error = OutcomeUnknown("no quorum")
    bench.go_on()
    assert isinstance(await answer, OutcomeUnknown)
    assert not bench.deletes.claim(bench.session, bench.volume.id, 10), "a step may still be applied, and need the slice"
    bench.log.error = None
    await settle(lambda: not bench.staged and bench.deletes.claim(bench.session, bench.volume.id, 10))
    assert (await bench.clone(seq=bench.seq)).errno == 0
    assert bench.is_sound()


async def test_a_view_that_lives_for_too_long_ends_the_clone():
    bench = await ready()
    bench.clones = bench.leader_state(view_life_s=0)
    await bench.clones.clear()
    bench.allowed = asyncio.Semaphore(0)
    answer = bench.clone()
    for _ in range(5):
        await let_pass_async(0.001, "the view expires")
    bench.go_on()
    assert (await answer).errno == errno.ETIMEDOUT
    await settle(lambda: not bench.staged)
    assert bench.is_sound()
