"""Only the session that a slice number was allocated to makes it part of a file, until it returns the number or ends."""

from __future__ import annotations

import errno

from keelfs.core import entry as e
from keelfs.core import invariants, keys
from keelfs.core.data import slice_allocations
from keelfs.core.entry import ROOT
from tests.kit.core.core_world import World


def opened() -> tuple[World, int]:
    world = World()
    inode = world.inode_of(e.Create(world.root, b"f", 0o644, 0, False, ROOT))
    return world, inode.ino


def allocate(world: World, count: int = 10, returned: tuple[int, ...] = ()) -> int:
    return world.do(e.AllocateIds(e.SLICE_IDS, count, returned)).first


def commit(world: World, ino: int, number: int, data: bytes = b"") -> int:
    return world.do(e.CommitSlices(ino, (e.NewSlice(0, 0, number, 5, 0, 5, data),), 0, False)).errno


def test_a_number_of_another_session_is_refused() -> None:
    world, ino = opened()
    first = allocate(world)
    own, world.session = world.session, world.open_session()
    assert commit(world, ino, first) == errno.EINVAL
    assert commit(world, ino, first, b"12345") == errno.EINVAL  # inline ones, too
    second = allocate(world)
    world.session = own
    assert commit(world, ino, second) == errno.EINVAL
    assert commit(world, ino, first) == commit(world, ino, first + 9) == 0
    assert commit(world, ino, first + 10) == commit(world, ino, second + 10) == errno.EINVAL
    assert invariants.check(world.txn) == []


def test_numbers_end_with_their_session() -> None:
    """A client that is given up may still send a commit; the same client's next session may not use its numbers either."""
    world, ino = opened()
    first = allocate(world)
    world.serve(e.CloseSession(world.session, True))
    assert world.txn.get(keys.slice_allocation(world.session)) is None
    assert commit(world, ino, first) == errno.ESTALE
    world.session = world.open_session()
    assert commit(world, ino, first) == errno.EINVAL
    assert invariants.check(world.txn) == []


def test_a_returned_range_is_over() -> None:
    world, ino = opened()
    first, second = allocate(world), allocate(world)
    third = allocate(world, returned=(first, 999))
    assert commit(world, ino, first) == errno.EINVAL
    assert commit(world, ino, second) == commit(world, ino, third) == 0
    assert slice_allocations.of_session(world.txn, world.session) == [(second, second + 9), (third, third + 9)]


def test_a_session_that_returns_nothing_keeps_its_newest() -> None:
    world, ino = opened()
    firsts = [allocate(world) for _ in range(slice_allocations.RANGES_MAX + 1)]
    assert commit(world, ino, firsts[0]) == errno.EINVAL
    assert commit(world, ino, firsts[1]) == commit(world, ino, firsts[-1]) == 0
    assert invariants.check(world.txn) == []
