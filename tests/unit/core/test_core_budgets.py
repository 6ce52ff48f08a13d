"""Removed files no longer count against any quota, and are bounded by trash budgets instead (space/budgets.py, I48)."""

from __future__ import annotations

import errno
from collections.abc import Iterator

import pytest

from keelfs.core import entry as e
from keelfs.core import invariants, keys, reads
from keelfs.core.entry import ROOT, Cred
from keelfs.core.model import Ino, Inode, Limits
from keelfs.core.repair import plan
from keelfs.core.space import budgets, quotas
from tests.kit.core.core_world import World
from tests.unit.core.dump_and_load import check_reload

MIB = 1 << 20


class Tenant(World):
    """A volume with a trash, in which /t has a quota of 4 MiB."""

    def __init__(self) -> None:
        super().__init__('{"trash_days":1}')
        self.top = self.mkdir(self.root, b"t", 4 * MIB)

    def mkdir(self, parent: Ino, name: bytes, quota: int = 0) -> Ino:
        ino = self.inode_of(e.MkDir(parent, name, 0o777, 0, ROOT)).ino
        if quota:
            self.serve(e.SetQuota(self.volume, e.QUOTA_DIRECTORY, ino, Limits(bytes=quota)))
        return ino

    def grow(self, ino: Ino, size: int) -> int:
        return self.do(e.Fallocate(ino, 0, 0, size, False)).errno

    def file(self, parent: Ino, size: int, cred: Cred = ROOT) -> Ino:
        ino = self.inode_of(e.Create(parent, b"f", 0o644, 0, True, cred)).ino
        assert not size or not self.grow(ino, size)
        return ino

    def remove(self, parent: Ino, name: bytes = b"f") -> Inode:
        return self.inode_of(e.RemoveTree(parent, name, False, ROOT))

    def kept(self, ino: Ino) -> int:
        return budgets.of_account(self.txn, keys.tree(ino)).kept.bytes


@pytest.fixture
def world() -> Iterator[Tenant]:
    tenant = Tenant()
    yield tenant
    assert invariants.check(tenant.txn) == []
    check_reload(tenant.txn)


def test_a_trashed_file_frees_its_quota_and_cannot_be_restored_while_the_quota_is_full(world: Tenant) -> None:
    world.serve(e.SetQuota(world.volume, e.QUOTA_DIRECTORY, world.root, Limits(bytes=MIB)))
    for kind in (e.QUOTA_USER, e.QUOTA_GROUP):
        world.serve(e.SetQuota(world.volume, kind, 7, Limits(bytes=MIB, inodes=1)))
    world.file(world.top, MIB, Cred(7, 7, skip_checks=True))
    old = world.remove(world.top)
    world.file(world.top, MIB, Cred(7, 7, skip_checks=True))
    world.serve(e.SetQuota(world.volume, e.QUOTA_DIRECTORY, world.root, None))
    restore = e.Rename(Ino(old.parent), b"%d-%d-f" % (world.top, old.ino), world.top, b"old", 0, ROOT)
    assert world.do(restore).errno == errno.EDQUOT
    world.inode_of(e.RemoveTree(world.top, b"f", True, ROOT))
    world.serve(e.Reap(tuple(reads.orphans(world.txn)), 10))
    assert not world.do(restore).errno
    assert quotas.of_owner(world.txn, world.volume, keys.USER, 7).bytes == MIB


def test_the_trash_is_capped_at_budget_plus_quota_even_with_nested_quotas(world: Tenant) -> None:
    for number in range(6):
        inner = world.mkdir(world.top, b"%d" % number, 100 * MIB)
        world.file(inner, 2 * MIB)
        assert world.remove(inner).nlink == (number < 4)
        world.inode_of(e.RemoveTree(world.top, b"%d" % number, True, ROOT))
        world.serve(e.Reap(tuple(reads.orphans(world.txn)), 10))
    assert world.kept(world.top) == 8 * MIB


def test_a_file_larger_than_the_budget_bypasses_the_trash(world: Tenant) -> None:
    world.serve(e.SetQuota(world.volume, e.QUOTA_DIRECTORY, world.top, Limits(bytes=4 * MIB, trash_bytes=MIB)))
    world.file(world.top, 2 * MIB)
    assert not world.remove(world.top).nlink


@pytest.mark.parametrize("case", ["evicted", "in an evicted tree", "never named"])
def test_space_used_by_open_unlinked_files_is_bounded(world: Tenant, case: str) -> None:
    accepted = 0
    for _ in range(9):
        place = world.mkdir(world.top, b"d")
        ino = world.inode_of(e.TmpFile(place, 0o600, 0, ROOT)).ino if case == "never named" else world.file(place, 0)
        accepted += not world.grow(ino, 2 * MIB)
        victims = (world.remove(place).ino,) if case == "evicted" else ()
        victims += (world.remove(world.top, b"d").ino,)
        world.serve(e.Sweep(world.volume, 99, (ino,), 1 << 62, victims=victims))
        world.serve(e.Sweep(world.volume, 99, (ino,), 1 << 62))
    assert accepted == 4


@pytest.mark.parametrize("whole_tree", [False, True])
def test_a_file_in_the_trash_cannot_grow_without_bound(world: Tenant, whole_tree: bool) -> None:
    place = world.mkdir(world.top, b"d")
    ino = world.file(place, 0)
    world.remove(*((world.top, b"d") if whole_tree else (place,)))
    assert [world.grow(ino, size) for size in (100 * MIB, 3 * MIB)] == [errno.EDQUOT, 0]
    assert world.kept(world.top) == 3 * MIB
    assert world.do(e.Link(ino, world.top, b"again", ROOT)).errno == errno.ENOENT


def test_an_evicted_tree_counts_as_free_space_while_it_is_being_deleted(world: Tenant) -> None:
    world.serve(e.SetVolume(world.volume, f'{{"capacity_bytes":{2 * MIB}}}'))
    world.file(world.mkdir(world.root, b"d"), 2 * MIB)
    world.serve(e.Sweep(world.volume, 99, (), 1 << 62, victims=(world.remove(world.root, b"d").ino,)))
    ino = world.file(world.root, 2 * MIB)
    assert world.grow(ino, 3 * MIB) == errno.ENOSPC


def test_a_large_tree_does_not_delay_the_deletion_of_a_small_one(world: Tenant) -> None:
    large, small = world.mkdir(world.top, b"large"), world.mkdir(world.top, b"small")
    for number in range(9):
        world.mkdir(large, b"%d" % number)
    for name in (b"large", b"small"):
        world.inode_of(e.RemoveTree(world.top, name, True, ROOT))
    world.serve(e.Sweep(world.volume, 3, (), 1 << 62))
    assert world.txn.get(keys.inode(small)) is None


@pytest.mark.parametrize("prefix", [keys.REMOVAL, keys.BUDGET, keys.QUEUE])
def test_lost_budget_records_are_repaired(prefix: bytes) -> None:
    world = Tenant()
    world.file(world.top, MIB)
    world.remove(world.top)
    for key, _ in list(world.txn.scan(prefix)):
        world.txn.delete(key)
    planned = plan.plan(world.txn)
    assert (bool(planned.found), planned.left, planned.losses) == (True, [], [])
