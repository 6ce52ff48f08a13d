"""Concurrent appends of several clients never overlap, whatever file size each client assumes."""

from __future__ import annotations

import errno

import pytest

from keelfs.core import entry as e
from keelfs.core import invariants, reads
from keelfs.core.data.ranges import INLINE_CHUNK_MAX
from keelfs.core.data.slices import further_owners
from keelfs.core.entry import ROOT
from keelfs.core.model import CHUNK_BYTES, FILE_SIZE_MAX, INLINE_REACH, Ino
from tests.kit.core.core_world import World


class Log:
    """A file and slices to commit to it."""

    def __init__(self) -> None:
        self.world = World()
        inode = self.world.inode_of(e.Create(self.world.root, b"log", 0o644, 0, True, ROOT))
        self.ino: Ino = inode.ino
        self.next = self.world.do(e.AllocateIds(e.SLICE_IDS, 4096)).first

    def slice(self, at: int, length: int, data: bytes = b"") -> e.NewSlice:
        self.next += 1
        return e.NewSlice(at // CHUNK_BYTES, at % CHUNK_BYTES, self.next - 1, length, 0, length, data)

    def append(self, *slices: e.NewSlice) -> e.Result:
        return self.world.send(e.CommitSlices(self.ino, slices, 0, False, append=True))

    def grow(self, size: int) -> None:
        self.world.do(e.SetAttr(self.ino, e.SetAttrValid.SIZE, 0, 0, 0, size, 0, 0, 0, ROOT))

    def places(self) -> list[tuple[int, int, int, int]]:
        """Return the file offset, length, slice and slice offset of each extent."""
        chunks = reads.read_slices(self.world.txn, self.ino, 0, 64).chunks
        return [
            (index * CHUNK_BYTES + extent.pos, extent.length, extent.slice, extent.off)
            for index, row in chunks.items()
            for extent in row
        ]


@pytest.fixture
def log() -> Log:
    return Log()


def test_two_appends_at_the_same_offset_do_not_overlap(log: Log) -> None:
    first, second = log.slice(0, 10), log.slice(0, 7)
    assert log.append(first).errno == log.append(second).errno == 0
    assert log.places() == [(0, 10, first.slice, 0), (10, 7, second.slice, 0)]


def test_slices_appended_in_one_commit_stay_contiguous(log: Log) -> None:
    log.grow(1000)
    first, second = log.slice(50, 10), log.slice(60, 5)
    result = log.append(first, second)
    assert result.inode is not None
    assert result.inode.size == 1015
    assert log.places() == [(1000, 10, first.slice, 0), (1010, 5, second.slice, 0)]


def test_an_append_after_a_concurrent_truncation_leaves_no_hole(log: Log) -> None:
    new = log.slice(5000, 10)
    log.append(new)
    assert log.places() == [(0, 10, new.slice, 0)]


@pytest.mark.parametrize("inline", [True, False])
def test_a_slice_appended_across_a_chunk_boundary_has_two_owners(log: Log, inline: bool) -> None:
    log.grow(CHUNK_BYTES - 3)
    new = log.slice(0, 10, b"0123456789" if inline else b"")
    log.append(new)
    assert log.places() == [(CHUNK_BYTES - 3, 3, new.slice, 0), (CHUNK_BYTES, 7, new.slice, 3)]
    assert further_owners(log.world.txn, new.slice) == 1
    assert invariants.check(log.world.txn) == []
    log.grow(CHUNK_BYTES)
    assert (further_owners(log.world.txn, new.slice), list(reads.pending_deletions(log.world.txn))) == (0, [])
    log.grow(0)
    assert [deletion.slice for deletion in reads.pending_deletions(log.world.txn)] == ([] if inline else [new.slice])
    assert invariants.check(log.world.txn) == []


def test_a_retried_append_is_applied_once(log: Log) -> None:
    op = e.CommitSlices(log.ino, (log.slice(0, 10),), 0, False, append=True)
    item = e.Item(log.world.session, 7, 0, op)
    [first] = log.world.apply(item)
    assert log.world.apply(item) == [first._replace(again=True)]
    assert len(log.places()) == 1


def test_invalid_or_oversized_appends_are_refused(log: Log) -> None:
    new = log.slice(0, 10)
    assert log.append(new, new).errno == errno.EINVAL
    assert log.append(e.NewSlice(0, 0, 0, 0, 0, 10)).errno == errno.EINVAL
    log.grow(FILE_SIZE_MAX - 5)
    assert log.append(log.slice(0, 10)).errno == errno.EFBIG
    assert log.places() == []


def test_relocated_inline_appends_are_bounded_per_chunk(log: Log) -> None:
    log.grow(INLINE_REACH * 4096)
    for _ in range(INLINE_CHUNK_MAX // 4096):
        assert log.append(log.slice(0, 4096, bytes(4096))).errno == 0
    assert log.append(log.slice(0, 4096, bytes(4096))).errno == errno.EOPNOTSUPP
    assert log.append(log.slice(0, 4096)).errno == 0
