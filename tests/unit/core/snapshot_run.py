"""Runs random operations, and compares each snapshot with a copy of the tree taken when the snapshot was created."""

from __future__ import annotations

import fcntl
import json
import random
import stat
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

from keelfs.core import codec, invariants, keys, reads
from keelfs.core import entry as e
from keelfs.core.data import extents
from keelfs.core.entry import ROOT, Item, Result
from keelfs.core.inode import acl, inode_flags
from keelfs.core.model import CHUNK_BYTES, ZEROS, CopiedRange, Extent, Ino, Inode, KeyChange, Limits
from keelfs.core.ops import compact_chunk, fallocate, repair, sweep
from keelfs.core.repair import plan
from keelfs.core.repair.planned_changes import PlannedChanges, RepairNotes
from keelfs.core.snapshots import catalog, history, namespace
from keelfs.core.snapshots.catalog import LEFT_OUT, Scope
from keelfs.core.snapshots.namespace import WithSnapshots
from keelfs.core.snapshots.view import SnapshotView
from keelfs.core.txn import ReadTxn
from tests.kit import acl_text
from tests.kit.core.core_world import SECOND, World

NAMES = [b"a", b"ab", b"b", b"c", b"d", b"x" * 255]
XATTRS = [b"user.a", b"user.ab"]
ACL_TEXTS = ["u::rwx,u:1000:r--,g::rwx,m::rwx,o::---", "u::rw-,g::r--,g:7:rwx,m::rwx,o::r--", "u::rwx,g::r-x,o::r-x"]
#: Mode, offset and length of a Fallocate.
RANGES = [(0, 0, 4 * CHUNK_BYTES), (fallocate.ZERO_RANGE, 5, 10), (fallocate.COLLAPSE_RANGE, 4096, CHUNK_BYTES - 4096)]
NEED_SESSION = (e.CommitSlices, e.CompactChunk, e.Repack, e.AllocateIds, e.SetLock, e.CancelLock, e.Clone, e.CreateFile, e.Run)
Copy = dict[bytes, tuple[Any, ...]]


def walk(txn: ReadTxn, inode: Inode, left_out: int = 0, path: bytes = b"") -> Iterator[tuple[bytes, Inode]]:
    yield path, inode
    for key, value in list(txn.scan(keys.listings(inode.ino))):
        ino, _, name = codec.decode_listing(value)
        child = reads.lookup(txn, inode.ino, name)
        assert child.ino == ino, key
        if not catalog.marks(child) & left_out:
            yield from walk(txn, child, left_out, path + b"/" + name)


def copy_of(txn: ReadTxn, top: int, left_out: int = 0) -> Copy:
    """Return everything that a client can observe of a tree, by path, with snapshot inode numbers mapped to live ones."""
    copy: Copy = {}
    for path, inode in walk(txn, reads.getattr(txn, top), left_out):
        normalized = inode._replace(
            ino=namespace.split(inode.ino)[1], parent=path and namespace.split(inode.parent)[1], acl=0, default_acl=0
        )
        if not path:  # only the root of a snapshot shows this flag, which no inode stores
            normalized = normalized._replace(flags=inode.flags & ~inode_flags.BARRED)
        contents: Any = reads.readlink(txn, inode.ino) if inode.is_symlink else None
        if inode.is_reg:
            slices = reads.read_slices(txn, inode.ino, 0, 4)
            stored = [extent.slice for row in slices.chunks.values() for extent in row if not extent.inline]
            assert not any(txn.get(keys.pending_deletion(number)) for number in stored)
            links = [(namespace.split(keys.number_at(key, 9))[1], value) for key, value in txn.scan(keys.links(inode.ino))]
            contents = slices.chunks, slices.inline, [txn.get(keys.digests(number)) for number in stored], links
        elif inode.is_dir:
            contents = codec.decode_account(txn.get(keys.tree(inode.ino)) or b"")[1:4]
        copy[path] = (
            normalized,
            contents,
            {name: reads.getxattr(txn, inode.ino, name) for name in reads.listxattr(txn, inode.ino)},
        )
    for path, inode in walk(txn, reads.getattr(txn, top), left_out):
        existing_names = [name for name in NAMES if inode.is_dir and txn.get(keys.dentry(inode.ino, name))]
        assert left_out or all(path + b"/" + name in copy for name in existing_names), "a lookup finds what the listing lacks"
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
        self.queued: dict[bytes, bytes] = {}  # every entry that was ever in the delete queue

    def pick(self, predicate: Callable[[Inode], bool] = bool) -> Ino:
        return self.random.choice([inode.ino for inode in self.inodes if predicate(inode)] or [self.world.root])

    def place(self) -> tuple[Ino, bytes]:
        """Pick a directory and a name. Prefer a free name outside the trash, or few operations would succeed."""
        for _ in range(4):
            parent, name = self.pick(lambda inode: inode.is_dir), self.random.choice(NAMES)
            is_trash = any(inode.ino == parent and inode.flags & inode_flags.UNOWNED for inode in self.inodes)
            if not is_trash and self.world.txn.get(keys.dentry(parent, name)) is None:
                break
        return parent, name

    def entry(self) -> tuple[Ino, bytes]:
        entries = [(Ino(keys.number_at(key)), key[9:]) for key, _ in self.world.txn.scan(keys.DENTRY)]
        volume_inodes = {inode.ino for inode in self.inodes}
        return self.random.choice([entry for entry in entries if entry[0] in volume_inodes] or [self.place()])

    def change_classes(self) -> e.ChangeClasses:
        """Return an operation that starts moving all slices of live files to another storage class."""
        chunks = self.world.txn.scan(keys.CHUNK)
        slices = [(*number_and_size, key) for key, value in chunks for number_and_size in extents.in_objects(value)]
        return e.ChangeClasses(self.world.volume, "COLD", *zip(*slices, strict=True))

    def numbers(self, prefix: bytes) -> tuple[Any, ...]:
        """Return the leading numbers of up to two random keys with this prefix."""
        candidates = [keys.number_at(key) for key, _ in self.world.txn.scan(prefix)]
        return tuple(self.random.sample(candidates, min(len(candidates), 2)))

    def chunks(self) -> list[tuple[Ino, int, list[Extent]]]:
        """The live chunks that have data, in random order: file, index and the extents with data."""
        volume_inodes = {inode.ino for inode in self.inodes}
        all_chunks = [
            (
                Ino(keys.number_at(key)),
                keys.short_at(key, 9),
                [extent for extent in extents.decode(value) if extent.slice != ZEROS],
            )
            for key, value in self.world.txn.scan(keys.CHUNK)
        ]
        return [chunk for chunk in self.random.sample(all_chunks, len(all_chunks)) if chunk[0] in volume_inodes and chunk[2]]

    def write(self) -> e.Op:
        rng = self.random
        chunk, is_inline = rng.choice([(0, True), (0, False), (1, False)])
        data, digests = (rng.randbytes(20), b"") if is_inline else (b"", rng.randbytes(32))
        size = 20 if is_inline else rng.choice([20, 40])  # the larger one is a pack
        new = e.NewSlice(chunk, rng.choice([0, 10, 20]), next(self.slices), size, 0, 20, data, digests=digests)
        if self.written and rng.random() < 0.2:
            new = e.NewSlice(chunk, new.pos, max(self.written), 40, 20, 20, joins=True)
        return e.CommitSlices(self.pick(lambda inode: inode.is_reg), (new,), 0, False)

    def compact(self) -> e.Op:
        for ino, index, row in self.chunks():
            ranges, fills = tuple([extent[:2] for extent in row]), self.random.random() < 0.2
            old = extents.within(self.world.txn.data[keys.chunk(ino, index)], row[0].pos, sum(ranges[-1]))
            return e.CompactChunk(ino, index, next(self.slices), ranges, compact_chunk.digest(old), bytes(32), fills)
        return self.write()

    def repack(self) -> e.Op:
        chunks = self.chunks()[:3]
        sizes = {extent.slice: extent.size for _, _, row in chunks for extent in row[:2]}
        copies = tuple([CopiedRange(number, 0, size, 1000 * at) for at, (number, size) in enumerate(sizes.items())])
        return e.Repack(next(self.slices), 10_000, copies, tuple([chunk[:2] for chunk in chunks]), bytes(32))

    def rewrite(self) -> e.Op:
        """Return a repair that changes nothing. Snapshots must still save the old values for the rest of its entry."""
        key = keys.inode(self.pick())
        return e.Repair((KeyChange(key, repair.digest(self.world.txn.data[key]), self.world.txn.data[key]),))

    def change(self) -> e.Op:
        rng, file, volume = self.random, self.pick(lambda inode: inode.is_reg), self.world.volume
        snapshot_number = rng.choice([*self.copies, 0])
        choices: list[tuple[int, Callable[[], e.Op]]] = [
            (6, lambda: e.Create(*self.place(), 0o644, 0, True, ROOT)),
            (6, lambda: e.MkDir(*self.place(), 0o755, 0, ROOT)),
            (1, lambda: e.SymLink(*self.place(), rng.choice(NAMES), ROOT)),
            (4, lambda: e.Link(file, *self.place(), ROOT)),
            (4, lambda: e.Unlink(*self.entry(), ROOT)),
            (4, lambda: e.RmDir(*self.entry(), ROOT)),
            (6, lambda: e.Rename(*self.entry(), *self.place(), rng.choice([0, 0, 0, e.RENAME_WHITEOUT]), ROOT)),
            (4, lambda: e.Rename(*self.entry(), *self.entry(), rng.choice([0, e.RENAME_EXCHANGE]), ROOT)),
            (8, self.write),
            (2, lambda: e.SetAttr(file, e.SetAttrValid.SIZE, 0, 0, 0, rng.choice([0, 15, CHUNK_BYTES]), 0, 0, 0, ROOT)),
            (2, lambda: e.SetAttr(self.pick(), e.SetAttrValid.MODE, rng.choice([0o700, 0o755]), 0, 0, 0, 0, 0, 0, ROOT)),
            (2, lambda: e.CopyRange(file, 0, self.pick(lambda inode: inode.is_reg), 20, 30)),
            (2, lambda: e.Fallocate(file, *rng.choice(RANGES))),
            (3, self.compact),
            (3, self.repack),
            (1, self.rewrite),
            (1, lambda: e.MkNod(*self.place(), stat.S_IFIFO | 0o644, 0, 0, ROOT)),
            (1, lambda: e.SetAttr(self.pick(), e.SetAttrValid.UID, 0, rng.randrange(3), 0, 0, 0, 0, 0, ROOT)),
            (1, lambda: e.SetLock(file, 1, e.LOCK_FLOCK, rng.choice([fcntl.F_WRLCK, fcntl.F_UNLCK]), 0, 0, 1)),
            (1, lambda: rng.choice([e.CancelLock(1), e.AllocateIds(e.INODE_IDS, 1)])),
            (1, lambda: e.SetVolume(volume, json.dumps({"trash_days": rng.randrange(2)}))),
            (1, lambda: e.ScheduleSnapshots(volume, self.place()[0], rng.randrange(2), 0, 0, ROOT)),
            (1, lambda: e.Recharge(rng.choice(self.numbers(keys.BACKLOG) or (file,)))),
            (1, lambda: e.CountRemoved(rng.choice(self.numbers(keys.ORPHAN) or (file,)), rng.random() < 0.7)),
            (1, lambda: e.NoteTenant(self.place()[0])),
            (1, e.RecordWays),
            (1, self.change_classes),
            (1, lambda: e.FinishDeletes(self.numbers(keys.DELETE_QUEUE))),
            (1, lambda: e.Sweep(volume, 10, (file,), 1 << 62, victims=self.numbers(keys.REMOVAL))),
            (2, lambda: e.SetXattr(self.pick(), rng.choice(XATTRS), rng.randbytes(rng.randrange(2)), 0, ROOT)),
            (2, lambda: e.RemoveXattr(self.pick(lambda inode: inode.xattr_list > 0), rng.choice(XATTRS), ROOT)),
            (2, lambda: e.SetXattr(self.pick(), rng.choice([*acl.NAMES]), acl_text.to_bytes(rng.choice(ACL_TEXTS)), 0, ROOT)),
            (1, lambda: e.SetFlags(self.pick(), rng.choice([0, inode_flags.NODUMP]), ROOT)),
            (1, lambda: e.NoteReads((file,), self.world.now_ns, (file,))),
            (1, lambda: e.SetQuota(volume, e.QUOTA_DIRECTORY, self.place()[0], Limits(1 << 40))),
            (1, lambda: e.RemoveTree(*self.entry(), rng.random() < 0.5, ROOT)),
            (2, lambda: e.SetJunction(self.place()[0], b"j", rng.choice(["", "one", "two"]))),
            (1, lambda: e.SetJunction(*self.entry(), rng.choice(["", "three"]))),
            (1, lambda: e.SetPolicy(self.place()[0], rng.choice(["", "exempt"]))),
            (2, lambda: e.Reap(tuple(reads.orphans(self.world.txn)), 1)),
            (5, lambda: e.Sweep(volume, rng.choice([1, 10, 100]), (), 1 << 62)),
            (5, lambda: e.CreateSnapshot(self.place()[0], b"%d" % rng.randrange(99), ROOT, scope=rng.choice([0, 0, 1, 2]))),
            (3, lambda: e.DeleteSnapshot(volume, snapshot_number, ROOT)),
        ]
        return rng.choices([make for _, make in choices], [weight for weight, _ in choices])[0]()

    def step(self, *others: e.Op) -> list[Result]:
        """Apply one entry of random operations with `others` among them. Return the results of `others`."""
        world, rng = self.world, self.random
        all_inodes = [codec.decode_inode(keys.number_at(key), value) for key, value in world.txn.scan(keys.INODE)]
        self.inodes = [inode for inode in all_inodes if inode.volume == world.volume]
        if rng.random() < 0.01:  # the trash expires
            world.waited_ns += 2 * 86_400 * SECOND
        ops = [self.change() for _ in range(rng.choice([1, 1, 4]))]
        at = rng.randint(0, len(ops))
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
            self.written |= {new_slice.slice for new_slice in op.slices if not new_slice.data}
        elif isinstance(op, e.CompactChunk | e.Repack):
            self.written.add(op.slice)
        elif isinstance(op, e.DeleteSnapshot):
            del self.copies[op.number]
        elif isinstance(op, e.CreateSnapshot):
            exists = self.world.txn.get(keys.tree(op.ino)) is not None  # the same entry may have removed it
            left_out = LEFT_OUT[Scope(op.scope)]
            is_kept = exists and not reads.getattr(self.world.txn, op.ino).flags & left_out
            self.copies[result.first] = copy_of(self.world.txn, op.ino, left_out) if is_kept else {}

    def compare(self) -> None:
        view = WithSnapshots(self.world.txn)
        for number, copy in self.copies.items():
            snapshot = catalog.load_known(self.world.txn, self.world.volume, number)
            if snapshot.scope is not Scope.USER:  # sessions must not see it
                assert view.get(keys.inode(namespace.root_of(snapshot))) is None
                assert not copy or copy_of(SnapshotView(self.world.txn, snapshot), snapshot.directory) == copy, snapshot
            else:
                assert not copy or copy_of(view, namespace.root_of(snapshot)) == copy, snapshot

    def sweep(self) -> None:
        while sweep.has_work(self.world.txn, self.world.volume, self.world.now_ns):
            assert self.apply(e.Sweep(self.world.volume, 100, (), 1 << 62))[0].count

    def require_each_slice_used_or_queued(self) -> None:
        """Check that each written slice is either in use or was queued for deletion. Otherwise its objects would leak."""
        chunks = [chunk for pair in self.world.txn.data.items() if (chunk := history.chunk_of(*pair))]
        used = {extent.slice for chunk in chunks for extent in extents.slices(chunk)}
        assert self.written - used == self.written & {*map(keys.number_at, self.queued)}

    def require_nothing_else_kept(self) -> None:
        """Check that every saved chunk is visible in some snapshot."""
        needed = {
            (inode.ino, index, extents.encode(row))
            for copy in self.copies.values()
            for inode, contents, _ in copy.values()
            if inode.is_reg
            for index, row in contents[0].items()
        }
        for key, value in self.world.txn.scan(keys.VERSION):
            if (chunk := history.chunk_of(key, value)) and extents.slices(chunk):
                assert (keys.number_at(key), keys.short_at(key, 10), chunk) in needed

    def require_repair_keeps_all(self) -> None:
        """Check that the repair stages that recount slice owners, ACL references and budgets plan no changes."""
        assert invariants.check(self.world.txn) == []
        planned = PlannedChanges(self.world.txn)
        for numbers, stage in plan.STAGES:
            if numbers & {12, 21, 48}:
                stage(planned, invariants.State(planned), RepairNotes())
        assert planned.changes() == []

    def require_diff_finds_changes(self) -> None:
        """Check that each inode changed since a snapshot is recorded under it or a later snapshot of the same directory."""
        txn, volume = self.world.txn, self.world.volume
        for number, copy in self.copies.items():
            snapshot = catalog.load_known(txn, volume, number)
            later = [
                keys.vague(volume),
                *(n for n in catalog.numbers(txn, volume, snapshot.directory, snapshot.scope) if n >= number),
            ]
            for inode, *_ in copy.values():
                value = txn.get(keys.inode(inode.ino))
                if value is None or codec.decode_inode(inode.ino, value).version != inode.version:
                    assert any(txn.get(keys.changed(n, keys.inode(inode.ino))) for n in later), (snapshot, inode)
