"""An accepted change is applied and charged although a quota is full, from the format that has this rule."""

from __future__ import annotations

import errno

import pytest

from keelfs.core import codec, invariants, keys, overdraft
from keelfs.core import entry as ops
from keelfs.core.entry import ROOT, Item, Result
from keelfs.core.model import Limits
from keelfs.core.space import quotas
from tests.kit.core.core_world import World

UNIT = 4096


def send(world: World, op: ops.Op, *, is_accepted: bool = True) -> Result:
    world.seq += 1
    return world.apply(Item(world.session, world.seq, 0, op, is_accepted=is_accepted))[0]


def commit(world: World, ino: int, size: int) -> ops.CommitSlices:
    number = world.do(ops.AllocateIds(ops.SLICE_IDS, 1)).first
    return ops.CommitSlices(ino, (ops.NewSlice(0, 0, number, size, 0, size),), 0, False)


@pytest.mark.parametrize("kind", [None, ops.QUOTA_DIRECTORY, ops.QUOTA_USER, ops.QUOTA_GROUP])
def test_only_an_accepted_commit_exceeds_a_limit(kind: int | None) -> None:
    world = World(f'{{"capacity_bytes":{UNIT if kind is None else 0}}}')
    ino = world.inode_of(ops.Create(world.root, b"f", 0o644, 0, True, ROOT)).ino
    if kind is not None:
        world.serve(ops.SetQuota(world.volume, kind, world.root if kind == ops.QUOTA_DIRECTORY else 0, Limits(UNIT)))
    assert send(world, commit(world, ino, UNIT)).overdraft_bytes == 0
    assert send(world, commit(world, ino, 3 * UNIT), is_accepted=False).errno in (errno.EDQUOT, errno.ENOSPC)
    assert send(world, commit(world, ino, 3 * UNIT)).overdraft_bytes == 2 * UNIT
    assert quotas.of_directory(world.txn, world.root).bytes == 3 * UNIT
    assert not list(invariants.check(world.txn))


def test_an_accepted_commit_is_refused_until_the_cluster_is_finalized() -> None:
    world = World()
    world.txn.data[keys.FORMAT] = codec.encode_counter(overdraft.SINCE - 1)
    ino = world.inode_of(ops.Create(world.root, b"f", 0o644, 0, True, ROOT)).ino
    world.serve(ops.SetQuota(world.volume, ops.QUOTA_DIRECTORY, world.root, Limits(UNIT)))
    assert send(world, commit(world, ino, 3 * UNIT)).errno == errno.EDQUOT


def test_an_accepted_change_adds_inodes_beyond_a_limit_but_moves_nothing_there() -> None:
    world = World()
    full = world.inode_of(ops.MkDir(world.root, b"full", 0o755, 0, ROOT)).ino
    world.serve(ops.SetQuota(world.volume, ops.QUOTA_DIRECTORY, full, Limits(inodes=1)))
    for parent in (world.root, full):
        world.do(ops.Create(parent, b"f", 0o644, 0, True, ROOT))
    assert send(world, ops.MkDir(full, b"d", 0o755, 0, ROOT)).overdraft_bytes == overdraft.INODE_BYTES
    assert send(world, ops.Rename(world.root, b"f", full, b"g", 0, ROOT)).errno == errno.EDQUOT
