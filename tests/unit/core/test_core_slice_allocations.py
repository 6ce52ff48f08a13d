"""Only the session that allocated a slice number can commit it, and only until the session returns the number or ends."""

from __future__ import annotations

import errno

from keelfs.core import entry as e
from keelfs.core import invariants, keys
from keelfs.core.data import slice_allocations
from keelfs.core.entry import ROOT
from tests.kit.core.core_world import World


def world_with_file() -> tuple[World, int]:
    world = World()
    inode = world.inode_of(e.Create(world.root, b"f", 0o644, 0, False, ROOT))
    return world, inode.ino


def allocate(world: World, count: int = 10, returned: tuple[int, ...] = ()) -> int:
    return world.do(e.AllocateIds(e.SLICE_IDS, count, returned)).first


def commit(world: World, ino: int, number: int, data: bytes = b"") -> int:
    return world.do(e.CommitSlices(ino, (e.NewSlice(0, 0, number, 5, 0, 5, data),), 0, False)).errno


def test_a_slice_number_of_another_session_is_refused() -> None:
    world, ino = world_with_file()
    first = allocate(world)
    own, world.session = world.session, world.open_session()
    assert commit(world, ino, first) == errno.EINVAL
    assert commit(world, ino, first, b"12345") == errno.EINVAL  # also for inline slices
    second = allocate(world)
    world.session = own
    assert commit(world, ino, second) == errno.EINVAL
    assert commit(world, ino, first) == commit(world, ino, first + 9) == 0
    assert commit(world, ino, first + 10) == commit(world, ino, second + 10) == errno.EINVAL
    assert invariants.check(world.txn) == []


def test_slice_numbers_become_invalid_when_their_session_closes() -> None:
    """A client whose session has expired may still send a commit. Its next session must not use the old numbers either."""
    world, ino = world_with_file()
    first = allocate(world)
    world.serve(e.CloseSession(world.session, True))
    assert world.txn.get(keys.slice_allocation(world.session)) is None
    assert commit(world, ino, first) == errno.ESTALE
    world.session = world.open_session()
    assert commit(world, ino, first) == errno.EINVAL
    assert invariants.check(world.txn) == []


def test_a_returned_range_of_slice_numbers_cannot_be_committed() -> None:
    world, ino = world_with_file()
    first, second = allocate(world), allocate(world)
    third = allocate(world, returned=(first, 999))
    assert commit(world, ino, first) == errno.EINVAL
    assert commit(world, ino, second) == commit(world, ino, third) == 0
    assert slice_allocations.of_session(world.txn, world.session) == [(second, second + 9), (third, third + 9)]


def test_a_session_with_too_many_slice_ranges_loses_the_oldest() -> None:
    world, ino = world_with_file()
    firsts = [allocate(world) for _ in range(slice_allocations.RANGES_MAX + 1)]
    assert commit(world, ino, firsts[0]) == errno.EINVAL
    assert commit(world, ino, firsts[1]) == commit(world, ino, firsts[-1]) == 0
    assert invariants.check(world.txn) == []
