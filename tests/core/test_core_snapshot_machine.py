"""Random operations between the creation and deletion of snapshots of nested directories. Each snapshot must equal a full copy
of its moment, keep nothing else, and leave nothing behind."""

from __future__ import annotations

import contextlib
import fcntl
import json
import random
import stat
from collections import Counter
from collections.abc import Callable, Generator, Iterator
from typing import Any

import pytest
from core_world import SECOND, World
from dump_and_load import Loader, dumped

from keelfs.core import codec, invariants, keys, machine, reads
from keelfs.core import entry as e
from keelfs.core.data import extents
from keelfs.core.entry import ROOT, Item, Result
from keelfs.core.inode import acl, ancestors, inode_flags
from keelfs.core.model import CHUNK_BYTES, ZEROS, CopiedRange, Extent, Ino, Inode, KeyChange, Limits
from keelfs.core.ops import compact_chunk, fallocate, repair, sweep
from keelfs.core.repair import plan
from keelfs.core.repair.planned_changes import PlannedChanges, RepairNotes
from keelfs.core.snapshots import catalog, history, namespace
from keelfs.core.snapshots.catalog import LEFT_OUT, Scope
from keelfs.core.snapshots.namespace import WithSnapshots
from keelfs.core.snapshots.view import SnapshotView
from keelfs.core.tree import clone_walk
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.replica import log_format
from tests import acl_text

NAMES = [b"a", b"ab", b"b", b"c", b"d", b"x" * 255]
XATTRS = [b"user.a", b"user.ab"]
LISTS = ["u::rwx,u:1000:r--,g::rwx,m::rwx,o::---", "u::rw-,g::r--,g:7:rwx,m::rwx,o::r--", "u::rwx,g::r-x,o::r-x"]
#: Mode, offset and length of a Fallocate.
RANGES = [(0, 0, 4 * CHUNK_BYTES), (fallocate.ZERO_RANGE, 5, 10), (fallocate.COLLAPSE_RANGE, 4096, CHUNK_BYTES - 4096)]
OF_SNAPSHOTS = b"awnjiyvx"
#: These change no key of a volume. A mirror's record only wraps other operations.
OF_CLUSTER = {
    *(e.MirrorRecord, e.EndMirror, e.TurnMirror, e.NoteMirror, e.ForgetMirror, e.MirrorStore, e.MirrorSource),
    *(e.Fence, e.AddGrant, e.RevokeGrant, e.SkipNumbers, e.RaiseFormat, e.SetGroup, e.SetPlace, e.JoinCatalog),
    *(e.SetBackups, e.NoteRehearsal),
    *(e.LeaveVolume, e.ReceiveVolume, e.RaiseNumbers),  # they carry snapshots as they are (test_core_moves.py)
}
NEED_SESSION = (e.CommitSlices, e.CompactChunk, e.Repack, e.AllocateIds, e.SetLock, e.CancelLock, e.Clone, e.CreateFile, e.Run)
Copy = dict[bytes, tuple[Any, ...]]
#: Operations that build on each other. It gets the result of each, and other operations come in between.
Job = Generator[e.Op, Result, None]


def walk(txn: ReadTxn, inode: Inode, left_out: int = 0, path: bytes = b"") -> Iterator[tuple[bytes, Inode]]:
    yield path, inode
    for key, value in list(txn.scan(keys.listings(inode.ino))):
        ino, _, name = codec.decode_listing(value)
        child = reads.lookup(txn, inode.ino, name)
        assert child.ino == ino, key
        if not catalog.marks(child) & left_out:
            yield from walk(txn, child, left_out, path + b"/" + name)


def copy_of(txn: ReadTxn, top: int, left_out: int = 0) -> Copy:
    """Everything that a client can learn of a tree, with the numbers of the live state."""
    copy: Copy = {}
    for path, one in walk(txn, reads.getattr(txn, top), left_out):
        plain = one._replace(
            ino=namespace.split(one.ino)[1], parent=path and namespace.split(one.parent)[1], acl=0, default_acl=0
        )
        contents: Any = reads.readlink(txn, one.ino) if one.is_symlink else None
        if one.is_reg:
            found = reads.read_slices(txn, one.ino, 0, 4)
            stored = [extent.slice for row in found.chunks.values() for extent in row if not extent.inline]
            assert not any(txn.get(keys.pending_deletion(number)) for number in stored)
            links = [(namespace.split(keys.number_at(key, 9))[1], value) for key, value in txn.scan(keys.links(one.ino))]
            contents = found.chunks, found.inline, [txn.get(keys.digests(number)) for number in stored], links
        elif one.is_dir:
            contents = codec.decode_account(txn.get(keys.tree(one.ino)) or b"")[1:4]
        copy[path] = plain, contents, {name: reads.getxattr(txn, one.ino, name) for name in reads.listxattr(txn, one.ino)}
    for path, one in walk(txn, reads.getattr(txn, top), left_out):
        found = [name for name in NAMES if one.is_dir and txn.get(keys.dentry(one.ino, name))]
        assert left_out or all(path + b"/" + name in copy for name in found), "a lookup finds what the listing lacks"
    return copy


class Run:
    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.world = World(json.dumps({"inline_bytes": 64, "trash_days": seed % 2}))
        self.copies: dict[int, Copy] = {}
        self.done: Counter[type] = Counter()
        allocated = self.world.do(e.AllocateIds(e.SLICE_IDS, 100_000))
        self.slices = iter(range(allocated.first, allocated.first + allocated.count))
        self.inodes: list[Inode] = []
        self.written: set[int] = set()  # slices that have objects
        self.queued: dict[bytes, bytes] = {}  # all that the delete queue has ever had

    def pick(self, wanted: Callable[[Inode], bool] = bool) -> Ino:
        return self.random.choice([one.ino for one in self.inodes if wanted(one)] or [self.world.root])

    def place(self) -> tuple[Ino, bytes]:
        """Mostly a free name outside the trash, or few operations would succeed."""
        for _ in range(4):
            parent, name = self.pick(lambda one: one.is_dir), self.random.choice(NAMES)
            is_trash = any(one.ino == parent and one.flags & inode_flags.UNOWNED for one in self.inodes)
            if not is_trash and self.world.txn.get(keys.dentry(parent, name)) is None:
                break
        return parent, name

    def entry(self) -> tuple[Ino, bytes]:
        found = [(Ino(keys.number_at(key)), key[9:]) for key, _ in self.world.txn.scan(keys.DENTRY)]
        own = {one.ino for one in self.inodes}
        return self.random.choice([one for one in found if one[0] in own] or [self.place()])

    def numbers(self, prefix: bytes) -> tuple[Any, ...]:
        """The first number of some keys of a kind."""
        found = [keys.number_at(key) for key, _ in self.world.txn.scan(prefix)]
        return tuple(self.random.sample(found, min(len(found), 2)))

    def chunks(self) -> list[tuple[Ino, int, list[Extent]]]:
        """The live chunks that have data, in random order: file, index and the extents with data."""
        own = {one.ino for one in self.inodes}
        found = [
            (Ino(keys.number_at(key)), keys.short_at(key, 9), [one for one in extents.decode(value) if one.slice != ZEROS])
            for key, value in self.world.txn.scan(keys.CHUNK)
        ]
        return [one for one in self.random.sample(found, len(found)) if one[0] in own and one[2]]

    def write(self) -> e.Op:
        draw = self.random
        chunk, is_inline = draw.choice([(0, True), (0, False), (1, False)])
        data, digests = (draw.randbytes(20), b"") if is_inline else (b"", draw.randbytes(32))
        size = 20 if is_inline else draw.choice([20, 40])  # the larger one is a pack
        new = e.NewSlice(chunk, draw.choice([0, 10, 20]), next(self.slices), size, 0, 20, data, digests=digests)
        if self.written and draw.random() < 0.2:
            new = e.NewSlice(chunk, new.pos, max(self.written), 40, 20, 20, joins=True)
        return e.CommitSlices(self.pick(lambda one: one.is_reg), (new,), 0, False)

    def compact(self) -> e.Op:
        for ino, index, row in self.chunks():
            ranges, fills = tuple([one[:2] for one in row]), self.random.random() < 0.2
            old = extents.within(self.world.txn.data[keys.chunk(ino, index)], row[0].pos, sum(ranges[-1]))
            return e.CompactChunk(ino, index, next(self.slices), ranges, compact_chunk.digest(old), bytes(32), fills)
        return self.write()

    def repack(self) -> e.Op:
        some = self.chunks()[:3]
        sizes = {one.slice: one.size for _, _, row in some for one in row[:2]}
        copies = tuple([CopiedRange(number, 0, size, 1000 * at) for at, (number, size) in enumerate(sizes.items())])
        return e.Repack(next(self.slices), 10_000, copies, tuple([one[:2] for one in some]), bytes(32))

    def rewrite(self) -> e.Op:
        """A repair that changes nothing. It must not keep the rest of its entry from being saved."""
        key = keys.inode(self.pick())
        return e.Repair((KeyChange(key, repair.digest(self.world.txn.data[key]), self.world.txn.data[key]),))

    def change(self) -> e.Op:
        draw, file, volume = self.random, self.pick(lambda one: one.is_reg), self.world.volume
        some = draw.choice([*self.copies, 0])
        choices: list[tuple[int, Callable[[], e.Op]]] = [
            (6, lambda: e.Create(*self.place(), 0o644, 0, True, ROOT)),
            (6, lambda: e.MkDir(*self.place(), 0o755, 0, ROOT)),
            (1, lambda: e.SymLink(*self.place(), draw.choice(NAMES), ROOT)),
            (4, lambda: e.Link(file, *self.place(), ROOT)),
            (4, lambda: e.Unlink(*self.entry(), ROOT)),
            (4, lambda: e.RmDir(*self.entry(), ROOT)),
            (6, lambda: e.Rename(*self.entry(), *self.place(), draw.choice([0, 0, 0, e.RENAME_WHITEOUT]), ROOT)),
            (4, lambda: e.Rename(*self.entry(), *self.entry(), draw.choice([0, e.RENAME_EXCHANGE]), ROOT)),
            (8, self.write),
            (2, lambda: e.SetAttr(file, e.SetAttrValid.SIZE, 0, 0, 0, draw.choice([0, 15, CHUNK_BYTES]), 0, 0, 0, ROOT)),
            (2, lambda: e.SetAttr(self.pick(), e.SetAttrValid.MODE, draw.choice([0o700, 0o755]), 0, 0, 0, 0, 0, 0, ROOT)),
            (2, lambda: e.CopyRange(file, 0, self.pick(lambda one: one.is_reg), 20, 30)),
            (2, lambda: e.Fallocate(file, *draw.choice(RANGES))),
            (3, self.compact),
            (3, self.repack),
            (1, self.rewrite),
            (1, lambda: e.MkNod(*self.place(), stat.S_IFIFO | 0o644, 0, 0, ROOT)),
            (1, lambda: e.SetAttr(self.pick(), e.SetAttrValid.UID, 0, draw.randrange(3), 0, 0, 0, 0, 0, ROOT)),
            (1, lambda: e.SetLock(file, 1, e.LOCK_FLOCK, draw.choice([fcntl.F_WRLCK, fcntl.F_UNLCK]), 0, 0, 1)),
            (1, lambda: draw.choice([e.CancelLock(1), e.AllocateIds(e.INODE_IDS, 1)])),
            (1, lambda: e.SetVolume(volume, json.dumps({"trash_days": draw.randrange(2)}))),
            (1, lambda: e.ScheduleSnapshots(volume, self.place()[0], draw.randrange(2), 0, 0, ROOT)),
            (1, lambda: e.Recharge(draw.choice(self.numbers(keys.BACKLOG) or (file,)))),
            (1, lambda: e.FinishDeletes(self.numbers(keys.DELETE_QUEUE))),
            (1, lambda: e.Sweep(volume, 10, (file,), 1 << 62, victims=self.numbers(keys.REMOVAL))),
            (2, lambda: e.SetXattr(self.pick(), draw.choice(XATTRS), draw.randbytes(draw.randrange(2)), 0, ROOT)),
            (2, lambda: e.RemoveXattr(self.pick(lambda one: one.xattr_bytes > 0), draw.choice(XATTRS), ROOT)),
            (2, lambda: e.SetXattr(self.pick(), draw.choice([*acl.NAMES]), acl_text.to_bytes(draw.choice(LISTS)), 0, ROOT)),
            (1, lambda: e.SetFlags(self.pick(), draw.choice([0, inode_flags.NODUMP]), ROOT)),
            (1, lambda: e.NoteReads((file,), self.world.now_ns)),
            (1, lambda: e.SetQuota(volume, e.QUOTA_DIRECTORY, self.place()[0], Limits(1 << 40))),
            (1, lambda: e.RemoveTree(*self.entry(), draw.random() < 0.5, ROOT)),
            (2, lambda: e.SetJunction(self.place()[0], b"j", draw.choice(["", "one", "two"]))),
            (1, lambda: e.SetJunction(*self.entry(), draw.choice(["", "three"]))),
            (2, lambda: e.Reap(tuple(reads.orphans(self.world.txn)), 1)),
            (5, lambda: e.Sweep(volume, draw.choice([1, 10, 100]), (), 1 << 62)),
            (5, lambda: e.CreateSnapshot(self.place()[0], b"%d" % draw.randrange(99), ROOT, scope=draw.choice([0, 0, 1, 2]))),
            (3, lambda: e.DeleteSnapshot(volume, some, ROOT)),
        ]
        return draw.choices([make for _, make in choices], [weight for weight, _ in choices])[0]()

    def step(self, *others: e.Op) -> list[Result]:
        """One entry of random operations, with `others` among them. Returns the results of those."""
        world, draw = self.world, self.random
        found = [codec.decode_inode(keys.number_at(key), value) for key, value in world.txn.scan(keys.INODE)]
        self.inodes = [one for one in found if one.volume == world.volume]
        if draw.random() < 0.01:  # the trash expires
            world.waited_ns += 2 * 86_400 * SECOND
        ops = [self.change() for _ in range(draw.choice([1, 1, 4]))]
        at = draw.randint(0, len(ops))
        return self.apply(*ops[:at], *others, *ops[at:])[at : at + len(others)]

    def apply(self, *ops: e.Op) -> list[Result]:
        world = self.world
        items = [Item(world.session * isinstance(op, NEED_SESSION), world.seq * isinstance(op, e.Clone), 0, op) for op in ops]
        results = world.apply(*items, volume=self.random.choice([world.volume, world.volume, 0]))
        for op, result in zip(ops, results, strict=True):
            if not result.errno:
                self.follow(op, result)
        for key, value in world.txn.scan(keys.DELETE_QUEUE):  # the value has the entry's time
            assert self.queued.setdefault(key, value) == value, f"slice {keys.number_at(key)} was queued twice"
        return results

    def follow(self, op: e.Op, result: Result) -> None:
        self.done[type(op)] += 1
        if isinstance(op, e.CommitSlices):
            self.written |= {one.slice for one in op.slices if not one.data}
        elif isinstance(op, e.CompactChunk | e.Repack):
            self.written.add(op.slice)
        elif isinstance(op, e.DeleteSnapshot):
            del self.copies[op.number]
        elif isinstance(op, e.CreateSnapshot):
            exists = self.world.txn.get(keys.tree(op.ino)) is not None  # the same entry may have removed it
            self.copies[result.first] = copy_of(self.world.txn, op.ino, LEFT_OUT[Scope(op.scope)]) if exists else {}

    def compare(self) -> None:
        shown = WithSnapshots(self.world.txn)
        for number, copy in self.copies.items():
            one = catalog.known(self.world.txn, self.world.volume, number)
            if one.scope is not Scope.USER:  # no session may see it
                assert shown.get(keys.inode(namespace.root_of(one))) is None
                assert not copy or copy_of(SnapshotView(self.world.txn, one), one.directory) == copy, one
            else:
                assert not copy or copy_of(shown, namespace.root_of(one)) == copy, one

    def sweep(self) -> None:
        while sweep.has_work(self.world.txn, self.world.volume, self.world.now_ns):
            assert self.apply(e.Sweep(self.world.volume, 100, (), 1 << 62))[0].count

    def require_each_slice_used_or_queued(self) -> None:
        """Nothing else would ever delete its objects."""
        chunks = [chunk for pair in self.world.txn.data.items() if (chunk := history.chunk_of(*pair))]
        used = {one.slice for chunk in chunks for one in extents.slices(chunk)}
        assert self.written - used == self.written & {*map(keys.number_at, self.queued)}

    def require_nothing_else_kept(self) -> None:
        """Every saved chunk is one that a snapshot shows."""
        needed = {(plain.ino, index, extents.encode(row)) for one in self.copies.values() for plain, contents, _ in one.values()
                  if plain.is_reg for index, row in contents[0].items()}  # fmt: skip
        for key, value in self.world.txn.scan(keys.VERSION):
            if (chunk := history.chunk_of(key, value)) and extents.slices(chunk):
                assert (keys.number_at(key), keys.short_at(key, 10), chunk) in needed

    def require_repair_keeps_all(self) -> None:
        """The stages that count owners, uses of ACLs and budgets find nothing to free."""
        assert invariants.check(self.world.txn) == []
        planned = PlannedChanges(self.world.txn)
        for numbers, stage in plan.STAGES:
            if numbers & {12, 21, 48}:
                stage(planned, invariants.State(planned), RepairNotes())
        assert planned.changes() == []

    def require_diff_finds_changes(self) -> None:
        """An inode that has changed since a snapshot is noted under a snapshot of the same directory from there on."""
        txn, volume = self.world.txn, self.world.volume
        for number, copy in self.copies.items():
            one = catalog.known(txn, volume, number)
            later = [keys.vague(volume), *(n for n in catalog.numbers(txn, volume, one.directory, one.scope) if n >= number)]
            for plain, *_ in copy.values():
                value = txn.get(keys.inode(plain.ino))
                if value is None or codec.decode_inode(plain.ino, value).version != plain.version:
                    assert any(txn.get(keys.changed(n, keys.inode(plain.ino))) for n in later), (one, plain)


def clone(run: Run) -> Job:
    """Copies from a snapshot, as the leader does, and sometimes gives up."""
    world, draw = run.world, run.random
    number = (yield e.CreateSnapshot(world.root, b"clone%d" % world.index, ROOT, scope=Scope.TASK)).first
    if (yield e.HoldSnapshot(world.volume, number, "clone", False, ROOT)).errno:
        return
    view = SnapshotView(world.txn, catalog.known(world.txn, world.volume, number))
    tops = [one for _, one in walk(view, reads.getattr(view, world.root), inode_flags.TRASH)]
    top = draw.choice([one for one in tops if one.allocated or one.nlink > 1])
    pieces, used = list(clone_walk.pieces(view, top, ROOT))[:12], 0
    world.seq += 1
    for at in range(0, len(pieces), 3):
        grown = yield e.GrowClone(world.session, world.seq, world.volume, len(pieces), used, tuple(pieces[at : at + 3]))
        if grown.errno:  # random operations reach the copy too
            break
        used = grown.count
    if draw.random() < 0.8:
        yield e.Clone(top.ino, *run.place(), ROOT)
    yield e.DropClone(world.session, world.seq)
    yield e.HoldSnapshot(world.volume, number, "clone", True, ROOT)
    yield e.DeleteSnapshot(world.volume, number, ROOT)


def mount(run: Run) -> Job:
    world = run.world
    known = [catalog.known(world.txn, world.volume, number) for number in run.copies]
    opened = yield e.OpenSession(world.volume, run.random.choice([*map(namespace.root_of, known), world.root]), b"", "")
    yield e.CloseSession(opened.first, False)


def unnamed_file(run: Run) -> Job:
    if (inode := (yield e.TmpFile(run.place()[0], 0o644, 0, ROOT)).inode) is not None:
        yield e.CommitSlices(inode.ino, (e.NewSlice(0, 0, next(run.slices), 20, 0, 20),), 0, False)
        yield e.Link(inode.ino, *run.place(), ROOT)


def finished_files(run: Run) -> Job:
    first, pack = (yield e.AllocateIds(e.INODE_IDS, 2)).first, next(run.slices)
    pieces = [e.NewSlice(0, 0, pack, 40, 20 * at, 20, joins=at > 0, digests=bytes(32)) for at in range(2)]
    places = [(Ino(first + at), data, *run.place()) for at, data in enumerate(pieces)]
    files = [
        e.CreateFile(parent, name, 0o644, 0, ROOT, ino, 0, 0, 0, data, 1, None, 0o600) for ino, data, parent, name in places
    ]
    parent, name = files[0].parent, files[0].name
    more = [
        e.MkDir(*run.place(), 0o755, 0, ROOT),
        e.Rename(parent, name, parent, run.place()[1], 0, ROOT),
        e.Unlink(*run.place(), ROOT),
    ]
    steps = (*files, *run.random.sample(more, run.random.randrange(3)))
    if not (yield e.Run(steps, (0,) * len(steps))).errno or not (yield files[0]).errno:
        run.written.add(pack)


def other_volume(run: Run) -> Job:
    """An empty one, or one that is loaded from a dump."""
    if run.random.random() < 0.5:
        volume = (yield e.CreateVolume("other", "{}", 0, 0, 0o755)).first
    else:
        dump = Loader(run.world.txn, dumped(run.world.txn), "other")
        volume = (yield dump.first_op()).first
        for number, frame in enumerate(dump.batches):
            yield log_format.load_nodes(volume, number, frame.message)
        assert not (yield e.FinishLoad(volume, dump.end.batches, dump.end.nodes)).errno
    while (yield e.DestroyVolume(volume, 30)).count:
        pass


class Jobs:
    """Runs at most one job of each kind."""

    def __init__(self, run: Run) -> None:
        self.run = run
        self.running: dict[Callable[[Run], Job], tuple[Job, e.Op]] = {}

    def step(self, *, may_start: bool = True) -> None:
        for kind, share in ((clone, 0.1), (mount, 0.03), (unnamed_file, 0.05), (finished_files, 0.05), (other_volume, 0.015)):
            if may_start and kind not in self.running and self.run.random.random() < share:
                job = kind(self.run)
                self.running[kind] = job, next(job)
        due = [(kind, *self.running.pop(kind)) for kind in [*self.running] if self.run.random.random() < 0.6]
        for (kind, job, _), result in zip(due, self.run.step(*[op for _, _, op in due]), strict=True):
            with contextlib.suppress(StopIteration):
                self.running[kind] = job, job.send(result)


def run(seed: int, steps: int, *, is_exact: bool = True) -> Counter[type]:
    print("seed", seed)
    one = Run(seed)
    jobs, world = Jobs(one), one.world
    for count in range(1, steps + 1):
        jobs.step()
        if count % 10 == 0:
            one.compare()
        if count % (50 if steps <= 200 else 5) == 0:
            assert invariants.check(world.txn) == []
            one.require_each_slice_used_or_queued()
    while jobs.running:
        jobs.step(may_start=False)
    one.sweep()
    one.compare()
    one.require_diff_finds_changes()
    one.require_repair_keeps_all()
    if is_exact:
        one.require_nothing_else_kept()
    if seed % 4:  # otherwise they end with the volume
        for number in one.random.sample(sorted(one.copies), len(one.copies)):
            assert not one.apply(e.DeleteSnapshot(world.volume, number, ROOT))[0].errno
            one.sweep()
            one.compare()
        assert not [key for key in world.txn.data if key[0] in OF_SNAPSHOTS]
        assert invariants.check(world.txn) == []
        one.require_each_slice_used_or_queued()
    while one.apply(e.DestroyVolume(world.volume, 20))[0].count:
        pass
    assert {key[:1] for key in world.txn.data} <= {keys.COUNTER, keys.META, keys.DELETE_QUEUE}
    one.require_each_slice_used_or_queued()
    return one.done


def test_each_snapshot_equals_a_copy_of_its_moment_whatever_the_operation() -> None:
    done = sum([run(seed, 200) for seed in range(4)], Counter[type]())
    assert machine.OPS.keys() - done.keys() == OF_CLUSTER, "these never succeeded; add new operations to Run.change or to Jobs"


@pytest.mark.parametrize(
    "limit", ["history.SPANS_MAX", "preserving._REACH", "preserving._PARENTS_MAX", "preserving._NOTES_MAX"]
)
def test_an_inode_in_too_many_places_is_kept_for_all_snapshots(limit: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(f"keelfs.core.snapshots.{limit}", 1)
    run(5, 200, is_exact=False)


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(10))
def test_charging_a_file_to_its_directories_in_steps_changes_no_snapshot(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only a file with names in thousands of directories gives Recharge any work. Here two are enough."""
    climb = ancestors.climb
    monkeypatch.setattr(ancestors, "climb", lambda starts, parent_of, *reach: climb(starts, parent_of, *reach or [1]))
    run(seed, 500)


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(10, 310))
def test_each_snapshot_equals_a_copy_of_its_moment_for_long(seed: int) -> None:
    run(seed, 500)
