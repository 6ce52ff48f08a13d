"""The digests of slices: when the state keeps them, and when they go."""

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

    def kept(self) -> dict[int, bytes]:
        return {keys.number_at(key): digests.decode(value) for key, value in self.world.txn.scan(keys.DIGESTS)}


def test_a_slice_gets_one_for_each_block_or_none() -> None:
    files = Files()
    sizes = [(BLOCK + 1, TWO), (BLOCK, TWO), (BLOCK + 1, ONE), (10, ONE[:-1])]
    for at, (size, given) in enumerate(sizes):
        files.commit(files.a, e.NewSlice(at, 0, files.first + at, size, 0, 1, digests=given))
    files.commit(files.b, e.NewSlice(0, 0, files.first + 9, 1, 0, 1, b"x", digests=ONE))
    assert files.kept() == {files.first: TWO}
    near = {files.first + at: b"" for at in range(4)} | files.kept()
    assert digests.around(files.world.txn, files.a, 2, files.first + 2) == near
    assert digests.around(files.world.txn, files.b, 0, files.first) == {}  # a file proves the right to its own slices only


def test_they_never_change_and_go_with_the_last_owner() -> None:
    files = Files()
    files.commit(files.a, e.NewSlice(0, 0, files.first, 20, 0, 10, digests=ONE))
    files.commit(files.b, e.NewSlice(0, 0, files.first, 20, 10, 10, joins=True, digests=bytes(32)))
    files.commit(files.a, e.NewSlice(0, 0, 0, 0, 0, 10))
    assert files.kept() == {files.first: ONE}
    files.commit(files.b, e.NewSlice(0, 0, files.first + 1, 10, 0, 10, digests=ONE), e.NewSlice(0, 0, 0, 0, 0, 10))
    assert not files.kept()
    files.world.txn.put(keys.digests(files.first), b"\1" + ONE)
    assert [one.number for one in invariants.check(files.world.txn)] == [13]
