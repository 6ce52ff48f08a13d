"""compact_chunk: what it refuses, and that it changes only where the bytes are stored. Random tests: test_core_ranges.py."""

from __future__ import annotations

import errno
import hashlib
import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keelfs.core import entry as e
from keelfs.core import invariants, keys, reads
from keelfs.core.data import digests, extents
from keelfs.core.entry import ROOT
from keelfs.core.inode.inode_flags import IMMUTABLE
from keelfs.core.model import CHUNK_BYTES, Extent, Ino
from keelfs.core.ops.compact_chunk import EXTENTS_MAX, digest, require_ranges
from keelfs.core.ops.fallocate import KEEP_SIZE, ZERO_RANGE
from tests.kit.core.core_world import World


class File:
    """A file with two slices at 0..10 and 10..20, zeros at 20..30, a hole at 30..40, and inline data at 40..45."""

    def __init__(self) -> None:
        self.world = World()
        self.first = self.world.do(e.AllocateIds(e.SLICE_IDS, 20_000)).first
        inode = self.world.inode_of(e.Create(self.world.root, b"f", 0o644, 0, False, ROOT))
        self.ino = inode.ino
        slices = (
            e.NewSlice(0, 0, self.first, 10, 0, 10),
            e.NewSlice(0, 10, self.first + 1, 90, 5, 10),
            e.NewSlice(0, 40, self.first + 2, 5, 0, 5, b"12345"),
        )
        assert not self.world.do(e.CommitSlices(self.ino, slices, 0, False)).errno
        assert not self.world.do(e.Fallocate(self.ino, ZERO_RANGE | KEEP_SIZE, 20, 10)).errno
        self.new = self.first + 9

    @property
    def row(self) -> list[Extent]:
        return reads.read_slices(self.world.txn, self.ino, 0, 1).chunks[0]

    def compact(self, *ranges: tuple[int, int], number: int = 0, seen: list[Extent] | None = None) -> int:
        if seen is None:
            end = sum(ranges[-1]) if ranges else 0
            seen = [extent for extent in self.row if ranges and ranges[0][0] <= extent.pos < end]
        op = e.CompactChunk(self.ino, 0, number or self.new, ranges, digest(seen))
        return self.world.do(op).errno


def test_compaction_replaces_extents_without_changing_the_inode() -> None:
    file = File()
    before = reads.getattr(file.world.txn, file.ino)
    assert file.compact((0, 20), (40, 5)) == 0
    assert file.row == [
        Extent(0, 20, file.new, 0, 25, False),
        Extent(20, 10, 2**64 - 1, 0, 0, False),
        Extent(40, 5, file.new, 20, 25, False),
    ]
    assert reads.getattr(file.world.txn, file.ino) == before
    assert {deletion.slice for deletion in reads.pending_deletions(file.world.txn)} == {file.first, file.first + 1}
    assert invariants.check(file.world.txn) == []


@pytest.mark.parametrize(
    "ranges",
    [
        (),
        ((0, 0),),
        ((10, 10), (0, 10)),
        ((0, 15), (10, 10)),
        ((0, 30),),  # zeros
        ((0, 45),),  # and a hole
        ((30, 5),),  # nothing but a hole
        ((50, 5),),  # beyond the last extent
        ((0, 10), (30, 5), (40, 5)),
        ((5, 15),),
        ((0, CHUNK_BYTES + 1),),
    ],
)
def test_compaction_refuses_ranges_that_are_not_whole_extents(ranges: tuple[tuple[int, int], ...]) -> None:
    """The refusal must be an errno, because an exception would stop every node of the cluster."""
    file = File()
    before = file.row
    assert file.compact(*ranges) in (errno.EINVAL, errno.EAGAIN)
    assert file.row == before


@pytest.mark.full
@given(st.lists(st.tuples(st.integers(0, 50), st.integers(0, 25)), max_size=4).map(tuple))
def test_compaction_of_arbitrary_ranges_succeeds_or_fails_with_einval(ranges: tuple[tuple[int, int], ...]) -> None:
    """The digest is correct here. Whatever ranges a client sends, no exception is raised and the state stays sound."""
    file = File()
    value = file.world.txn.data[keys.chunk(file.ino, 0)]
    old_extents = extents.within(value, ranges[0][0], sum(ranges[-1])) if ranges and ranges[0][0] < sum(ranges[-1]) else []
    bytes_before = sum(extent.length for extent in file.row)
    assert file.compact(*ranges, seen=old_extents) in (0, errno.EINVAL)
    assert sum(extent.length for extent in file.row) == bytes_before
    assert invariants.check(file.world.txn) == []


def test_compaction_refuses_a_used_or_unallocated_slice_number() -> None:
    file = File()
    for number in (file.first, file.first + 1, file.first + 20_000, 2**64 - 1):
        assert file.compact((0, 20), number=number) == errno.EINVAL
    assert file.compact((0, 20)) == 0
    assert file.compact((0, 20)) == errno.EINVAL


def test_compaction_fails_with_eagain_after_a_concurrent_overwrite() -> None:
    """The extents have the same positions and lengths as before, but one of them now refers to another slice."""
    file = File()
    old_extents = file.row[:2]
    assert not file.world.do(e.CommitSlices(file.ino, (e.NewSlice(0, 0, file.first + 5, 10, 0, 10),), 0, False)).errno
    assert file.compact((0, 20), seen=old_extents) == errno.EAGAIN


def test_one_compaction_covers_a_limited_number_of_extents() -> None:
    file = File()
    for at in range(0, EXTENTS_MAX + 2, 1000):
        part = [e.NewSlice(0, 100 + at + n, file.first + 100 + at, 1000, n, 1) for n in range(1000)]
        assert not file.world.do(e.CommitSlices(file.ino, tuple(part), 0, False)).errno
    assert file.compact((100, EXTENTS_MAX + 1)) == errno.E2BIG
    assert file.compact((100, EXTENTS_MAX)) == 0


def test_compaction_concatenates_the_ranges_and_stores_the_new_digests() -> None:
    file = File()
    op = e.CompactChunk(file.ino, 0, file.new, ((0, 10), (10, 10), (40, 5)), digest(file.row), bytes(32))
    assert file.world.do(op).errno == 0
    assert file.row[-1] == Extent(40, 5, file.new, 20, 25, False)
    assert digests.of_slice(file.world.txn, file.new) == bytes(32)


def test_a_compaction_that_fills_holes_counts_as_a_write() -> None:
    file = File()
    world = file.world
    world.inode_of(e.SetAttr(file.ino, e.SetAttrValid.MODE, 0o4755, 0, 0, 0, 0, 0, 0, ROOT))
    result = world.do(e.CompactChunk(file.ino, 0, file.new, ((0, 45),), digest(file.row), fills=True))
    inode = reads.getattr(world.txn, file.ino)
    assert result == e.Result(inode=inode, count=3)
    assert (inode.size, inode.allocated, inode.mode & 0o7777, inode.mtime_ns) == (45, 45, 0o755, world.now_ns)
    assert invariants.check(world.txn) == []


def test_holes_are_not_filled_beyond_the_end_or_in_an_immutable_file() -> None:
    file = File()
    world = file.world
    world.inode_of(e.Fallocate(file.ino, KEEP_SIZE, 45, 5))
    assert world.do(e.CompactChunk(file.ino, 0, file.new, ((0, 50),), digest(file.row), fills=True)).errno == errno.EINVAL
    world.inode_of(e.SetFlags(file.ino, IMMUTABLE, ROOT))
    assert world.do(e.CompactChunk(file.ino, 0, file.new, ((0, 45),), digest(file.row[:4]), fills=True)).errno == errno.EPERM


def test_the_compaction_digest_is_the_sha_256_of_the_extent_records() -> None:
    """Clients compute it too, from the description in protos/meta.proto."""
    assert digest([Extent(1, 2, 3, 4, 6, False)]) == hashlib.sha256(struct.pack(">IIQII", 1, 2, 3, 4, 6)).digest()


def test_compaction_accepts_ranges_of_one_byte_and_up_to_the_end_of_a_chunk() -> None:
    op = e.CompactChunk(Ino(1), 0, 1, ((3, 1), (4, CHUNK_BYTES - 4)), b"")
    assert require_ranges(op) == (3, CHUNK_BYTES)
