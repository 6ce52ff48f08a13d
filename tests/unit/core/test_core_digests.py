"""The block digests of slices: when the state stores them, and when it deletes them."""

from __future__ import annotations

from keelfs.core import entry as e
from keelfs.core import invariants, keys
from keelfs.core.data import digests
from keelfs.core.entry import ROOT
from tests.kit.core.core_world import World

BLOCK = 64 << 10
ONE, TWO = b"1" * 32, b"2" * 64


class Files:
    def __init__(self) -> None:
        self.world = World(f'{{"block_bytes": {BLOCK}}}')
        self.first = self.world.do(e.AllocateIds(e.SLICE_IDS, 100)).first
        self.a, self.b = (
            self.world.inode_of(e.Create(self.world.root, name, 0o644, 0, False, ROOT)).ino for name in (b"a", b"b")
        )

    def commit(self, ino: int, *slices: e.NewSlice) -> None:
        assert not self.world.do(e.CommitSlices(ino, slices, 0, False)).errno
        assert not invariants.check(self.world.txn)

    def stored_digests(self) -> dict[int, bytes]:
        return {keys.number_at(key): digests.decode(value) for key, value in self.world.txn.scan(keys.DIGESTS)}


def test_digests_are_stored_only_if_there_is_exactly_one_per_block() -> None:
    files = Files()
    sizes = [(BLOCK + 1, TWO), (BLOCK, TWO), (BLOCK + 1, ONE), (10, ONE[:-1])]
    for at, (size, block_digests) in enumerate(sizes):
        files.commit(files.a, e.NewSlice(at, 0, files.first + at, size, 0, 1, digests=block_digests))
    files.commit(files.b, e.NewSlice(0, 0, files.first + 9, 1, 0, 1, b"x", digests=ONE))
    assert files.stored_digests() == {files.first: TWO}
    near = {files.first + at: b"" for at in range(4)} | files.stored_digests()
    assert digests.around(files.world.txn, files.a, 2, files.first + 2) == near
    # A file gives access only to its own slices' digests.
    assert digests.around(files.world.txn, files.b, 0, files.first) == {}


def test_digests_are_immutable_and_deleted_with_the_last_owner_of_their_slice() -> None:
    files = Files()
    files.commit(files.a, e.NewSlice(0, 0, files.first, 20, 0, 10, digests=ONE))
    files.commit(files.b, e.NewSlice(0, 0, files.first, 20, 10, 10, joins=True, digests=bytes(32)))
    files.commit(files.a, e.NewSlice(0, 0, 0, 0, 0, 10))
    assert files.stored_digests() == {files.first: ONE}
    files.commit(files.b, e.NewSlice(0, 0, files.first + 1, 10, 0, 10, digests=ONE), e.NewSlice(0, 0, 0, 0, 0, 10))
    assert not files.stored_digests()
    files.world.txn.put(keys.digests(files.first), b"\1" + ONE)
    assert [violation.number for violation in invariants.check(files.world.txn)] == [13]
