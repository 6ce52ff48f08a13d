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
        made = self.world.inode_of(e.Create(self.world.root, b"log", 0o644, 0, True, ROOT))
        self.ino: Ino = made.ino
        self.next = self.world.do(e.AllocateIds(e.SLICE_IDS, 4096)).first

    def slice(self, at: int, length: int, data: bytes = b"") -> e.NewSlice:
        self.next += 1
        return e.NewSlice(at // CHUNK_BYTES, at % CHUNK_BYTES, self.next - 1, length, 0, length, data)

    def append(self, *slices: e.NewSlice) -> e.Result:
        return self.world.send(e.CommitSlices(self.ino, slices, 0, False, append=True))

    def grow(self, size: int) -> None:
        self.world.do(e.SetAttr(self.ino, e.SetAttrValid.SIZE, 0, 0, 0, size, 0, 0, 0, ROOT))

    def places(self) -> list[tuple[int, int, int, int]]:
        """Of each extent: where in the file, length, slice, offset in the slice."""
        found = reads.read_slices(self.world.txn, self.ino, 0, 64).chunks
        return [(index * CHUNK_BYTES + one.pos, one.length, one.slice, one.off) for index, row in found.items() for one in row]


@pytest.fixture
def log() -> Log:
    return Log()


def test_two_clients_that_expect_the_same_end_lose_nothing(log: Log) -> None:
    first, second = log.slice(0, 10), log.slice(0, 7)
    assert log.append(first).errno == log.append(second).errno == 0
    assert log.places() == [(0, 10, first.slice, 0), (10, 7, second.slice, 0)]


def test_what_was_appended_together_stays_together(log: Log) -> None:
    log.grow(1000)
    one, two = log.slice(50, 10), log.slice(60, 5)
    result = log.append(one, two)
    assert result.inode is not None
    assert result.inode.size == 1015
    assert log.places() == [(1000, 10, one.slice, 0), (1010, 5, two.slice, 0)]


def test_a_file_that_was_cut_meanwhile_gets_no_hole(log: Log) -> None:
    new = log.slice(5000, 10)
    log.append(new)
    assert log.places() == [(0, 10, new.slice, 0)]


@pytest.mark.parametrize("inline", [True, False])
def test_a_slice_that_a_chunks_end_divides_has_two_owners(log: Log, inline: bool) -> None:
    log.grow(CHUNK_BYTES - 3)
    new = log.slice(0, 10, b"0123456789" if inline else b"")
    log.append(new)
    assert log.places() == [(CHUNK_BYTES - 3, 3, new.slice, 0), (CHUNK_BYTES, 7, new.slice, 3)]
    assert further_owners(log.world.txn, new.slice) == 1
    assert invariants.check(log.world.txn) == []
    log.grow(CHUNK_BYTES)
    assert (further_owners(log.world.txn, new.slice), list(reads.pending_deletions(log.world.txn))) == (0, [])
    log.grow(0)
    assert [one.slice for one in reads.pending_deletions(log.world.txn)] == ([] if inline else [new.slice])
    assert invariants.check(log.world.txn) == []


def test_the_same_request_again_appends_once(log: Log) -> None:
    op = e.CommitSlices(log.ino, (log.slice(0, 10),), 0, False, append=True)
    item = e.Item(log.world.session, 7, 0, op)
    [first] = log.world.apply(item)
    assert log.world.apply(item) == [first._replace(again=True)]
    assert len(log.places()) == 1


def test_refusals(log: Log) -> None:
    new = log.slice(0, 10)
    assert log.append(new, new).errno == errno.EINVAL
    assert log.append(e.NewSlice(0, 0, 0, 0, 0, 10)).errno == errno.EINVAL
    log.grow(FILE_SIZE_MAX - 5)
    assert log.append(log.slice(0, 10)).errno == errno.EFBIG
    assert log.places() == []


def test_inline_bytes_that_are_moved_are_bounded(log: Log) -> None:
    log.grow(INLINE_REACH * 4096)
    for _ in range(INLINE_CHUNK_MAX // 4096):
        assert log.append(log.slice(0, 4096, bytes(4096))).errno == 0
    assert log.append(log.slice(0, 4096, bytes(4096))).errno == errno.EOPNOTSUPP
    assert log.append(log.slice(0, 4096)).errno == 0
