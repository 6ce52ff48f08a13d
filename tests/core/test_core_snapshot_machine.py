"""Random operations between the creation and deletion of snapshots of nested directories. Each snapshot must equal a full copy
of its moment, keep nothing else, and leave nothing behind."""

from __future__ import annotations

import json
import random
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from core_world import World

from keelfs.core import codec, invariants, keys, reads
from keelfs.core import entry as e
from keelfs.core.data import extents
from keelfs.core.entry import ROOT, Item, Result
from keelfs.core.inode import acl, inode_flags
from keelfs.core.model import CHUNK_BYTES, Ino, Inode, Limits
from keelfs.core.ops import sweep
from keelfs.core.repair import plan
from keelfs.core.repair.planned_changes import Notes, PlannedChanges
from keelfs.core.snapshots import catalog, history, namespace
from keelfs.core.snapshots.catalog import LEFT_OUT, Scope
from keelfs.core.snapshots.namespace import WithSnapshots
from keelfs.core.snapshots.view import SnapshotView
from keelfs.core.txn import ReadTxn
from tests import acl_text

NAMES = [b"a", b"ab", b"b", b"c", b"d", b"x" * 255]
LISTS = ["u::rwx,u:1000:r--,g::rwx,m::rwx,o::---", "u::rw-,g::r--,g:7:rwx,m::rwx,o::r--", "u::rwx,g::r-x,o::r-x"]
OF_SNAPSHOTS = b"awnjiyvx"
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
            assert not any(txn.get(keys.doomed(number)) for number in stored)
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
        self.done: Counter[str] = Counter()
        leased = self.world.do(e.LeaseIds(e.LEASE_SLICES, 100_000))
        self.slices = iter(range(leased.first, leased.first + leased.count))
        self.inodes: list[Inode] = []

    def pick(self, wanted: Callable[[Inode], bool] = bool) -> Ino:
        return self.random.choice([one.ino for one in self.inodes if wanted(one)] or [self.world.root])

    def place(self) -> tuple[Ino, bytes]:
        return self.pick(lambda one: one.is_dir), self.random.choice(NAMES)

    def entry(self) -> tuple[Ino, bytes]:
        found = [(Ino(keys.number_at(key)), key[9:]) for key, _ in self.world.txn.scan(keys.DENTRY)]
        return self.random.choice(found) if found else self.place()

    def write(self) -> e.Op:
        draw = self.random
        chunk, is_inline = draw.choice([(0, True), (0, False), (1, False)])
        data, digests = (draw.randbytes(20), b"") if is_inline else (b"", draw.randbytes(32))
        new = e.NewSlice(chunk, draw.choice([0, 10, 20]), next(self.slices), 20, 0, 20, data, digests=digests)
        return e.CommitSlices(self.pick(lambda one: one.is_reg), (new,), 0, False)

    def change(self) -> e.Op:
        draw, file, volume = self.random, self.pick(lambda one: one.is_reg), self.world.volume
        some = draw.choice([*self.copies, 0])
        choices: list[tuple[int, Callable[[], e.Op]]] = [
            (6, lambda: e.Create(*self.place(), 0o644, 0, True, ROOT)),
            (6, lambda: e.MkDir(*self.place(), 0o755, 0, ROOT)),
            (1, lambda: e.SymLink(*self.place(), draw.choice(NAMES), ROOT)),
            (4, lambda: e.Link(file, *self.place(), ROOT)),
            (4, lambda: e.Unlink(*self.entry(), ROOT)),
            (2, lambda: e.RmDir(*self.entry(), ROOT)),
            (8, lambda: e.Rename(*self.entry(), *self.place(), draw.choice([0, 0, e.RENAME_EXCHANGE]), ROOT)),
            (8, self.write),
            (2, lambda: e.SetAttr(file, e.SetAttrValid.SIZE, 0, 0, 0, draw.choice([0, 15, CHUNK_BYTES]), 0, 0, 0, ROOT)),
            (2, lambda: e.SetAttr(self.pick(), e.SetAttrValid.MODE, draw.choice([0o700, 0o755]), 0, 0, 0, 0, 0, 0, ROOT)),
            (2, lambda: e.CopyRange(file, 0, self.pick(lambda one: one.is_reg), 20, 30)),
            (1, lambda: e.Fallocate(file, 0, 0, 4 * CHUNK_BYTES)),
            (2, lambda: e.SetXattr(self.pick(), b"user." + draw.choice(NAMES[:3]), draw.randbytes(draw.randrange(2)), 0, ROOT)),
            (1, lambda: e.RemoveXattr(self.pick(), b"user." + draw.choice(NAMES[:3]), ROOT)),
            (2, lambda: e.SetXattr(self.pick(), draw.choice([*acl.NAMES]), acl_text.to_bytes(draw.choice(LISTS)), 0, ROOT)),
            (1, lambda: e.SetFlags(self.pick(), draw.choice([0, inode_flags.NODUMP]), ROOT)),
            (1, lambda: e.NoteReads((file,), self.world.now_ns)),
            (1, lambda: e.SetQuota(volume, e.QUOTA_DIRECTORY, self.place()[0], Limits(1 << 40))),
            (1, lambda: e.RemoveTree(*self.entry(), draw.random() < 0.5, ROOT)),
            (2, lambda: e.Reap(tuple(reads.orphans(self.world.txn)), 1)),
            (5, lambda: e.Sweep(volume, draw.choice([1, 10, 100]), (), 1 << 62)),
            (4, lambda: e.CreateSnapshot(self.place()[0], b"%d" % draw.randrange(99), ROOT, scope=draw.choice([0, 0, 1, 2]))),
            (3, lambda: e.DeleteSnapshot(volume, some, ROOT)),
        ]
        return draw.choices([make for _, make in choices], [weight for weight, _ in choices])[0]()

    def step(self) -> None:
        world = self.world
        self.inodes = [codec.decode_inode(keys.number_at(key), value) for key, value in world.txn.scan(keys.INODE)]
        ops = [self.change() for _ in range(self.random.choice([1, 1, 4]))]
        results = world.apply(*[Item(world.session if type(op) is e.CommitSlices else 0, 0, 0, op) for op in ops])
        for op, result in zip(ops, results, strict=True):
            if not result.errno:
                self.follow(op, result)

    def follow(self, op: e.Op, result: Result) -> None:
        self.done[type(op).__name__] += 1
        if isinstance(op, e.DeleteSnapshot):
            del self.copies[op.number]
        elif isinstance(op, e.CreateSnapshot):
            exists = self.world.txn.get(keys.tree(op.ino)) is not None  # the same entry may have removed it
            self.copies[result.first] = copy_of(self.world.txn, op.ino, LEFT_OUT[Scope(op.scope)]) if exists else {}

    def compare(self) -> None:
        shown = WithSnapshots(self.world.txn)
        for number, copy in self.copies.items():
            one = catalog.known(self.world.txn, self.world.volume, number)
            if one.scope is Scope.TASK:  # no session may see it
                assert shown.get(keys.inode(namespace.root_of(one))) is None
                assert not copy or copy_of(SnapshotView(self.world.txn, one), one.directory) == copy, one
            else:
                assert not copy or copy_of(shown, namespace.root_of(one)) == copy, one

    def sweep(self) -> None:
        while sweep.has_work(self.world.txn, self.world.volume, self.world.now_ns):
            assert self.world.serve(e.Sweep(self.world.volume, 100, (), 1 << 62)).count

    def require_nothing_else_kept(self) -> None:
        """Every saved chunk is one that a snapshot shows."""
        needed = {(plain.ino, index, extents.encode(row)) for one in self.copies.values() for plain, contents, _ in one.values()
                  if plain.is_reg for index, row in contents[0].items()}  # fmt: skip
        for key, value in self.world.txn.scan(keys.VERSION):
            if (chunk := history.saved_chunk(key, value)) and extents.slices(chunk):
                assert (keys.number_at(key), keys.short_at(key, 10), chunk) in needed

    def require_repair_keeps_all(self) -> None:
        """The stages that count owners, uses of ACLs and budgets find nothing to free."""
        assert invariants.check(self.world.txn) == []
        planned = PlannedChanges(self.world.txn)
        for numbers, stage in plan.STAGES:
            if numbers & {12, 21, 48}:
                stage(planned, invariants.State(planned), Notes())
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


def run(seed: int, steps: int, *, is_exact: bool = True) -> Counter[str]:
    print("seed", seed)
    one = Run(seed)
    for count in range(1, steps + 1):
        one.step()
        if count % 10 == 0:
            one.compare()
        if count % (50 if steps <= 200 else 5) == 0:
            assert invariants.check(one.world.txn) == []
    one.sweep()
    one.compare()
    one.require_diff_finds_changes()
    one.require_repair_keeps_all()
    if is_exact:
        one.require_nothing_else_kept()
    for number in one.random.sample(sorted(one.copies), len(one.copies)):
        assert not one.world.serve(e.DeleteSnapshot(one.world.volume, number, ROOT)).errno
        del one.copies[number]
        one.sweep()
        one.compare()
    assert not [key for key in one.world.txn.data if key[0] in OF_SNAPSHOTS]
    assert invariants.check(one.world.txn) == []
    return one.done


@pytest.mark.parametrize("seed", range(4))
def test_each_snapshot_equals_a_copy_of_its_moment(seed: int) -> None:
    done = run(seed, 200)
    assert min(done["CreateSnapshot"], done["DeleteSnapshot"], done["Rename"], done["Link"], done["CommitSlices"]) > 0


@pytest.mark.parametrize("limit", ["history.SPANS_MAX", "preserving._REACH", "preserving._PARENTS_MAX"])
def test_an_inode_in_too_many_places_is_kept_for_all_snapshots(limit: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(f"keelfs.core.snapshots.{limit}", 1)
    run(5, 200, is_exact=False)


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(10, 310))
def test_each_snapshot_equals_a_copy_of_its_moment_for_long(seed: int) -> None:
    run(seed, 500)
