"""The core's limits on the names, count and holds of snapshots, and on writes beyond a quota that snapshots have filled."""

from __future__ import annotations

import errno

import pytest

from keelfs.core import entry as e
from keelfs.core import invariants, reads
from keelfs.core.entry import ROOT
from keelfs.core.model import Limits
from keelfs.core.ops import snapshot, sweep
from keelfs.core.tree import inode_removal
from keelfs.metaserver.replica import quota_accounts
from tests.kit.core.core_world import World


def test_invalid_snapshot_creates_holds_and_deletes_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot, "DIRECTORY_MAX", 1)
    monkeypatch.setattr(snapshot, "HOLDS_MAX", 1)
    world = World("{}")
    number = world.do(e.CreateSnapshot(world.root, b"a", ROOT)).first
    world.do(e.HoldSnapshot(world.volume, number, "kept", False, ROOT))
    refused: list[tuple[e.Op, int]] = [
        (e.CreateSnapshot(world.root, b"a", ROOT), errno.EEXIST),
        (e.CreateSnapshot(world.root, b"b", ROOT), errno.EDQUOT),
        (e.HoldSnapshot(world.volume, number, "a b", False, ROOT), errno.EINVAL),
        (e.HoldSnapshot(world.volume, number, "more", False, ROOT), errno.E2BIG),
        (e.DeleteSnapshot(world.volume, number, ROOT), errno.EBUSY),
        (e.DeleteSnapshot(world.volume, number + 1, ROOT), errno.ENOENT),
    ]
    assert [world.serve(op).errno for op, _ in refused] == [code for _, code in refused]


def test_snapshot_data_counts_against_a_quota_until_the_snapshots_are_deleted() -> None:
    world, size = World("{}"), 1 << 20
    top = world.inode_of(e.MkDir(world.root, b"d", 0o755, 0, ROOT))
    file = world.inode_of(e.Create(top.ino, b"f", 0o644, 0, True, ROOT))
    assert not world.serve(e.SetQuota(world.volume, e.QUOTA_DIRECTORY, top.ino, Limits(4 * size))).errno
    first, numbers = world.do(e.AllocateIds(e.SLICE_IDS, 100)).first, []

    def write(turn: int) -> int:
        op = e.CommitSlices(file.ino, (e.NewSlice(0, 0, first + turn, size, 0, size, b""),), 0, False)
        return world.apply(e.Item(world.session, 0, 0, op))[0].errno

    refusals = []
    for turn in range(12):
        assert not write(turn)  # overwriting does not grow the file, so no quota refuses it
        created = world.do(e.CreateSnapshot(top.ino, b"%d" % turn, ROOT))
        numbers.append(created.first)
        refusals.append(created.errno)
    assert refusals == [0] * 8 + [errno.EDQUOT] * 4  # the file, four versions in the budget, and three in the quota
    assert invariants.check(world.txn) == []
    more = e.CommitSlices(file.ino, (e.NewSlice(1, 0, first + 50, size, 0, size, b""),), 0, False)
    (refused,) = world.apply(e.Item(world.session, 0, 0, more))
    assert refused.errno == errno.EDQUOT
    assert all(f"snapshots and removed open files keep {8 * size} bytes" in result.detail for result in (refused, created))
    volume = reads.volume(world.txn, world.volume)
    report = quota_accounts.to_message(world.txn, volume, quota_accounts.account(world.txn, volume, 0, top.ino), 0, b"")
    assert (report.kept_bytes, report.kept_bytes_charged) == (8 * size, 4 * size)
    for number in numbers:
        world.do(e.DeleteSnapshot(world.volume, number, ROOT))
    while sweep.has_work(world.txn, world.volume, world.now_ns):
        world.serve(e.Sweep(world.volume, 100, (), 1 << 62))
    assert not world.apply(e.Item(world.session, 0, 0, more))[0].errno


def test_volume_capacity_limits_snapshot_data() -> None:
    size = 1 << 20
    world = World(f'{{"capacity_bytes": {2 * size}}}')
    top = world.inode_of(e.MkDir(world.root, b"d", 0o755, 0, ROOT))
    file = world.inode_of(e.Create(top.ino, b"f", 0o644, 0, True, ROOT))
    first, created = world.do(e.AllocateIds(e.SLICE_IDS, 10)).first, []
    for turn in range(5):
        world.do(e.CommitSlices(file.ino, (e.NewSlice(0, 0, first + turn, size, 0, size, b""),), 0, False))
        created.append(world.do(e.CreateSnapshot(top.ino, b"%d" % turn, ROOT)))
    assert [result.errno for result in created] == [0] * 3 + [errno.EDQUOT] * 2
    assert invariants.check(world.txn) == []
    world.do(e.DeleteSnapshot(world.volume, created[0].first, ROOT))
    while sweep.has_work(world.txn, world.volume, world.now_ns):
        world.serve(e.Sweep(world.volume, 100, (), 1 << 62))
    assert not world.do(e.CreateSnapshot(top.ino, b"again", ROOT)).errno


def test_removal_steps_are_smaller_when_a_snapshot_must_keep_old_versions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inode_removal, "STEP_WORK", 20)
    world = World("{}")
    top = world.inode_of(e.MkDir(world.root, b"d", 0o755, 0, ROOT)).ino
    files = [world.inode_of(e.Create(top, b"%d" % number, 0o644, 0, True, ROOT)).ino for number in range(40)]
    world.do(e.CreateSnapshot(world.root, b"a", ROOT))
    for number in range(20):
        world.do(e.Unlink(top, b"%d" % number, ROOT))
    assert world.serve(e.Reap(tuple(files[:20]), 256)).count == 5
    world.do(e.RemoveTree(world.root, b"d", False, ROOT))
    assert world.serve(e.Sweep(world.volume, 20, (), 1 << 62)).count == 4


def test_a_snapshot_is_deletable_if_its_directory_was_reaped_in_the_same_entry() -> None:
    world = World("{}")
    top = world.inode_of(e.MkDir(world.root, b"d", 0o755, 0, ROOT)).ino
    ops = e.CreateSnapshot(top, b"a", ROOT), e.RmDir(world.root, b"d", ROOT), e.Reap((top,), 1)
    created, _, reaped = world.apply(*[e.Item(0, 0, 0, op) for op in ops])
    assert reaped.count == 1
    assert not world.serve(e.DeleteSnapshot(world.volume, created.first, ROOT)).errno
