"""Clones while their source changes: the copy is the source as it was at one index, and invariants hold after each step."""

from __future__ import annotations

import errno
from typing import Any

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from keelfs.core import codec, invariants, keys, machine, reads
from keelfs.core import entry as e
from keelfs.core.data import extents
from keelfs.core.entry import ROOT, Result
from keelfs.core.errors import FsError
from keelfs.core.inode import acl_store
from keelfs.core.model import CHUNK_BYTES, Ino, Inode
from keelfs.core.space import quotas
from keelfs.core.tree import tree_removal
from tests.kit.budget import Budget
from tests.kit.core.core_world import DictTxn, World
from tests.kit.core.soundness import require_sound
from tests.unit.core.staged_clone import StagedClone

UNIT = 4096
PICK = st.integers(0, 1000)


def contents(txn: DictTxn, ino: int) -> list[Any]:
    """Chunks with their extents, and the bytes of those that are inline."""
    chunks: list[Any] = []
    for key, value in txn.scan(keys.chunks(ino)):
        row = extents.decode(value)
        chunks.append((keys.short_at(key, 9), row, [txn.data[keys.inline(extent.slice)] for extent in row if extent.inline]))
    return chunks


def describe_tree(txn: DictTxn, top: int) -> list[Any]:
    """Return everything that a copy must preserve, in listing order. A hard link appears as its inode's first position."""
    places: dict[int, int] = {}
    records: list[Any] = []

    def show(ino: int, name: bytes, depth: int) -> None:
        if ino in places:
            records.append((depth, name, places[ino]))
            return
        places[ino] = len(records)
        inode = reads.getattr(txn, ino)
        acls = [acl_store.load_record(txn, number).value if number else b"" for number in (inode.acl, inode.default_acl)]
        attributes = [(key[9:], value) for key, value in txn.scan(keys.xattrs(ino))]
        target = txn.get(keys.symlink(ino))
        fields = (
            inode.mode,
            inode.uid,
            inode.gid,
            inode.size,
            inode.rdev,
            inode.allocated,
            inode.atime_ns,
            inode.mtime_ns,
            inode.flags,
            inode.xattr_list,
        )
        records.append((depth, name, fields, acls, attributes, target, contents(txn, ino)))
        for _, value in txn.scan(keys.listings(ino)):
            child, _, name = codec.decode_listing(value)
            show(child, name, depth + 1)

    show(top, b"", 0)
    return records


class Clones(RuleBasedStateMachine):
    """A small tree that changes while up to two clones of its parts are in progress."""

    @initialize()
    def start(self) -> None:
        self.world = World()
        self.next_slice = self.world.do(e.AllocateIds(e.SLICE_IDS, 100_000)).first
        self.name_count = 0
        self.deleted: set[int] = set()  # slices whose objects are gone
        self.clones: list[tuple[StagedClone, list[Any], int]] = []
        top = self.world.inode_of(e.MkDir(self.world.root, b"top", 0o755, 0, ROOT))
        self.top = top.ino
        for n in range(8):
            file = self.world.inode_of(e.Create(top.ino, self.name(), 0o644, 0, True, ROOT))
            self.write_unit(file, n // 2 % 2 * UNIT, inline=n % 2 == 1, chunk=0)

    def inodes(self, kind: str = "any") -> list[Inode]:
        """Return the inodes of this kind that have a name and are not part of an unfinished clone."""
        all_inodes = [codec.decode_inode(keys.number_at(key), value) for key, value in self.world.txn.scan(keys.INODE)]
        staged = {
            clone.first + n
            for _, value in self.world.txn.scan(keys.CLONE)
            for clone in (codec.decode_clone(value),)
            for n in range(clone.numbers)
        }
        return [
            inode
            for inode in all_inodes
            if inode.nlink and inode.ino not in staged and (kind == "any" or (inode.is_dir if kind == "dir" else inode.is_reg))
        ]

    def pick(self, number: int, kind: str = "any") -> Inode | None:
        """Pick an inode by number. The offset keeps 0, which Hypothesis draws often, from selecting the root."""
        candidates = self.inodes(kind)
        return candidates[(number + 1) % len(candidates)] if candidates else None

    def name(self) -> bytes:
        self.name_count += 1
        return b"n%d" % self.name_count

    def slice(self) -> int:
        self.next_slice += 1
        return self.next_slice

    # --- the tree changes ---------------------------------------------------------------------------------------------

    @rule(where=PICK, what=PICK)
    def create(self, where: int, what: int) -> None:
        parent = self.pick(where, "dir")
        assert parent is not None
        op: e.Op = e.Create(parent.ino, self.name(), 0o644, 0, True, ROOT)
        if what % 4 == 1:
            op = e.MkDir(parent.ino, self.name(), 0o755, 0, ROOT)
        elif what % 8 == 2:
            op = e.SymLink(parent.ino, self.name(), b"target", ROOT)
        assert self.world.do(op).errno == 0

    @rule(which=PICK, at=st.integers(0, 3), inline=st.booleans(), chunk=st.integers(0, 1))
    def write(self, which: int, at: int, inline: bool, chunk: int) -> None:
        if (file := self.pick(which, "file")) is None:
            return
        self.write_unit(file, at * UNIT, inline=inline, chunk=chunk)

    def write_unit(self, file: Inode, at: int, *, inline: bool, chunk: int) -> None:
        number = self.slice()
        data = b"%04d" % (number % 10_000) * 1024 if inline else b""
        piece = e.NewSlice(0 if inline else chunk, at, number, UNIT, 0, UNIT, data)
        assert self.world.do(e.CommitSlices(file.ino, (piece,), 0, False)).errno == 0

    @rule(source=PICK, to=PICK)
    def copy(self, source: int, to: int) -> None:
        source_file, target_file = self.pick(source, "file"), self.pick(to, "file")
        if source_file is not None and target_file is not None and source_file.ino != target_file.ino:
            assert self.world.do(e.CopyRange(source_file.ino, 0, target_file.ino, UNIT, 2 * UNIT)).errno == 0

    @rule(which=PICK, size=st.integers(0, 3))
    def truncate(self, which: int, size: int) -> None:
        if (file := self.pick(which, "file")) is not None:
            op = e.SetAttr(file.ino, e.SetAttrValid.SIZE, 0, 0, 0, size * UNIT, 0, 0, 0, ROOT)
            assert self.world.do(op).errno == 0

    @rule(which=PICK, count=st.integers(1, 5))
    def allocate(self, which: int, count: int) -> None:
        """Preallocate space. Two or more whole chunks are stored as a single record."""
        if (file := self.pick(which, "file")) is not None:
            assert self.world.do(e.Fallocate(file.ino, 0, UNIT, count * CHUNK_BYTES)).errno == 0

    @rule(which=PICK, where=PICK)
    def link(self, which: int, where: int) -> None:
        file, parent = self.pick(which, "file"), self.pick(where, "dir")
        if file is not None and parent is not None:
            assert self.world.do(e.Link(file.ino, parent.ino, self.name(), ROOT)).errno == 0

    @rule(which=PICK, uid=st.integers(0, 2))
    def change(self, which: int, uid: int) -> None:
        inode = self.pick(which)
        assert inode is not None
        valid = e.SetAttrValid.UID | e.SetAttrValid.MTIME
        assert self.world.do(e.SetAttr(inode.ino, valid, 0, uid, 0, 0, 0, self.world.index, 0, ROOT)).errno == 0
        if inode.is_dir or inode.is_reg:
            assert self.world.do(e.SetXattr(inode.ino, b"user.%d" % uid, b"%d" % self.world.index, 0, ROOT)).errno == 0

    @rule(which=PICK)
    def remove(self, which: int) -> None:
        """Remove a name, and reap its inode if that was the last name."""
        parent = self.pick(which, "dir") if which % 4 == 3 else reads.getattr(self.world.txn, self.top)
        assert parent is not None
        entries = reads.readdir(self.world.txn, parent.ino, 0, 100).entries
        for entry in entries[which // 4 % 8 :]:
            if entry.dentry.ino == self.top:  # wherever it was moved
                continue
            op = e.RmDir if entry.dentry.type == 4 else e.Unlink
            removed = self.world.do(op(parent.ino, entry.name, ROOT)).inode
            if removed is not None:
                if not removed.nlink:
                    self.world.serve(e.Reap((removed.ino,), 10))
                    self.delete_objects()
                return

    @rule(which=PICK, where=PICK)
    def move(self, which: int, where: int) -> None:
        parent, target = self.pick(which, "dir"), self.pick(where, "dir")
        assert parent is not None
        assert target is not None
        for entry in reads.readdir(self.world.txn, parent.ino, 0, 100).entries[which % 3 :]:
            self.world.do(e.Rename(parent.ino, entry.name, target.ino, self.name(), 0, ROOT))
            return

    @rule()
    def delete_objects(self) -> None:
        """Delete the objects that the leader would hand to clients: those queued before any running clone began."""
        before_ns = min((as_of_ns for _, _, as_of_ns in self.clones), default=2**63)
        due = tuple([deletion.slice for deletion in reads.pending_deletions(self.world.txn) if deletion.queued_ns < before_ns])
        if due:
            self.deleted.update(due)
            assert self.world.serve(e.FinishDeletes(due)).count == len(due)

    # --- clones -------------------------------------------------------------------------------------------------------

    def begin(self, which: int, where: int) -> None:
        """Start a clone, usually of the directory `top` into the root."""
        top = self.pick(which) if which % 4 == 3 else reads.getattr(self.world.txn, self.top)
        parent = self.pick(where, "dir") if where % 4 == 3 else reads.getattr(self.world.txn, self.world.root)
        assert top is not None
        assert parent is not None
        as_of_ns = machine.last_time(self.world.txn)
        if top.ino in [number for number, _ in quotas.above(self.world.txn, parent.ino)]:
            with pytest.raises(FsError, match="inside its source"):
                StagedClone(self.world, top.ino, parent.ino, self.name())
            return
        clone = StagedClone(self.world, top.ino, parent.ino, self.name())
        self.clones.append((clone, describe_tree(self.world.txn, top.ino), as_of_ns))

    @rule(which=PICK, where=PICK, count=st.integers(1, 3))
    def clone(self, which: int, where: int, count: int) -> None:
        """Advance a clone by one step, sometimes starting a new clone first."""
        if not self.clones or (which % 8 == 7 and len(self.clones) < 2):
            self.begin(which, where)
        if self.clones:
            self.grow(which % len(self.clones), count)

    @rule(which=PICK, count=st.integers(1, 3))
    def clone_further(self, which: int, count: int) -> None:
        self.clone(which, 0, count)

    @precondition(lambda self: self.clones)
    @rule(which=PICK)
    def complete(self, which: int) -> None:
        at = which % len(self.clones)
        clone = self.clones[at][0]
        while clone in [running for running, _, _ in self.clones]:
            self.grow(at, 3)

    def grow(self, at: int, count: int) -> None:
        clone, expected, _ = self.clones[at]
        result = clone.grow(count)
        if result is not None:
            if result.errno:
                assert result.errno == errno.ENODATA, result
                assert int(result.detail.split()[1]) not in self.used_slices()
                self.clones.pop(at)[0].drop(2)
            return
        placed = clone.place()
        if placed.errno:
            assert placed.errno == errno.ENOENT  # the directory was removed
            clone.drop(2)
        else:
            assert placed.inode is not None
            assert describe_tree(self.world.txn, placed.inode.ino) == expected
            assert clone.place() == placed._replace(again=True)
        del self.clones[at]

    @precondition(lambda self: self.clones)
    @rule(limit=st.integers(1, 4))
    def give_up(self, limit: int) -> None:
        self.clones.pop()[0].drop(limit)

    # --- what must hold -----------------------------------------------------------------------------------------------

    @invariant()
    def sound(self) -> None:
        if not hasattr(self, "world"):
            return
        txn = self.world.txn
        require_sound(txn)
        assert not self.used_slices() & self.deleted

    def used_slices(self) -> set[int]:
        return {extent.slice for _, value in self.world.txn.scan(keys.CHUNK) for extent in extents.slices(value)}

    def teardown(self) -> None:
        """Check that replaying the log gives an identical state."""
        if hasattr(self, "world"):
            replayed = DictTxn()
            for entry in self.world.log:
                machine.apply(replayed, entry)
            assert replayed.data == self.world.txn.data


@pytest.mark.budget(full_s=25)
def test_a_clone_equals_its_source_at_the_start_despite_concurrent_changes(budget: Budget) -> None:
    budget.run_machine(Clones, steps=80, examples=8)


# --- single rules -----------------------------------------------------------------------------------------------------


def with_files(count: int) -> World:
    """Files in /d, each with a slice in each of three chunks."""
    world = World()
    parent = world.inode_of(e.MkDir(world.root, b"d", 0o755, 0, ROOT))
    number = world.do(e.AllocateIds(e.SLICE_IDS, 1000)).first
    for n in range(count):
        file = world.inode_of(e.Create(parent.ino, b"f%d" % n, 0o644, 0, True, ROOT))
        pieces = tuple([e.NewSlice(chunk, 0, number + 3 * n + chunk, UNIT, 0, UNIT) for chunk in range(3)])
        assert world.do(e.CommitSlices(file.ino, pieces, 0, False)).errno == 0
    return world


def test_destroying_a_volume_removes_its_unfinished_clones() -> None:
    world = with_files(3)
    clone = StagedClone(world, world.resolve("d"), world.root, b"copy")
    clone.grow(3)
    while (step := world.serve(e.DestroyVolume(world.volume, 2))).count:
        assert invariants.check(world.txn) == []
    assert step.errno == 0
    assert not [key for key in world.txn.data if key[:1] in (keys.INODE, keys.CLONE, keys.CHUNK, keys.SLICE_REFS, keys.TREE)]
    result = clone.grow(3)
    assert result is not None
    assert result.errno in (errno.EINVAL, errno.ENOENT)
    assert world.serve(e.DropClone(world.session, clone.seq)) == Result()


def test_a_large_file_of_an_aborted_clone_is_deleted_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tree_removal, "CHUNKS_MAX", 1)
    world = with_files(2)
    for ino, name in ((world.resolve("d"), b"copy"), (world.resolve("d/f0"), b"file")):
        clone = StagedClone(world, ino, world.root, name)
        while clone.grow(9) is not None:
            pass
        assert clone.drop(9) >= 1
        assert invariants.check(world.txn) == []
        assert not list(reads.pending_deletions(world.txn))
        assert not list(world.txn.scan(keys.SLICE_REFS))


def test_the_clone_of_an_allocated_file_counts_all_of_its_chunks() -> None:
    """Regression: one record that covered many chunks was counted as one chunk.

    The clone then evaded quotas, and truncating it made the volume read-only.
    """
    world = World()
    file = world.inode_of(e.Create(world.root, b"f", 0o644, 0, True, ROOT))
    assert world.do(e.Fallocate(file.ino, 0, 0, 10 * CHUNK_BYTES)).errno == 0
    clone = StagedClone(world, file.ino, world.root, b"copy")
    while clone.grow(9) is not None:
        pass
    copy = clone.place().inode
    assert copy is not None
    assert copy.allocated == 10 * CHUNK_BYTES
    assert invariants.check(world.txn) == []
    emptied = world.inode_of(e.SetAttr(copy.ino, e.SetAttrValid.SIZE, 0, 0, 0, 0, 0, 0, 0, ROOT))
    assert emptied.allocated == 0
    assert invariants.check(world.txn) == []


def test_clone_steps_out_of_order_are_refused() -> None:
    world = with_files(2)
    clone = StagedClone(world, world.resolve("d"), world.root, b"copy")
    assert clone.place().errno == errno.ENOENT  # the result for this seq is final, so start a new clone
    clone = StagedClone(world, world.resolve("d"), world.root, b"copy")
    clone.grow(1)
    clone.used = 0
    result = clone.grow(1)
    assert result is not None
    assert result.errno == errno.EINVAL
    clone.drop()
    assert invariants.check(world.txn) == []


def top_of(clone: StagedClone) -> Ino:
    """Return the top inode of an unfinished copy, whose number a client could guess."""
    return Ino(codec.decode_clone(clone.world.txn.data[keys.clone(clone.world.session, clone.seq)]).first)


def test_a_clone_cannot_be_placed_inside_itself() -> None:
    """Regression: the cycle put the volume into quarantine."""
    world = with_files(1)
    target = world.inode_of(e.MkDir(world.root, b"target", 0o755, 0, ROOT))
    clone = StagedClone(world, world.resolve("d"), target.ino, b"copy")
    clone.grow(9)
    assert not world.do(e.Rename(world.root, b"target", top_of(clone), b"target", 0, ROOT)).errno
    assert clone.place().errno == errno.EINVAL
    clone.drop()
    assert invariants.check(world.txn) == []


@pytest.mark.parametrize("days", [0, 1])
def test_a_clone_fails_if_a_file_that_it_must_link_was_removed_from_the_copy(days: int) -> None:
    world = with_files(1)
    world.serve(e.SetVolume(world.volume, f'{{"trash_days": {days}}}'))
    world.do(e.Link(world.resolve("d/f0"), world.resolve("d"), b"second", ROOT))
    clone = StagedClone(world, world.resolve("d"), world.root, b"copy")
    clone.grow(2)
    assert not world.do(e.Unlink(top_of(clone), b"f0", ROOT)).errno
    assert clone.run().errno == errno.ENOENT
    assert invariants.check(world.txn) == []


def test_the_unfinished_copy_of_a_file_cannot_be_linked() -> None:
    world = with_files(1)
    clone = StagedClone(world, world.resolve("d/f0"), world.root, b"copy")
    clone.grow(9)
    assert world.do(e.Link(top_of(clone), world.root, b"early", ROOT)).errno == errno.ENOENT
