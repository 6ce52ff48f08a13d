"""The repair operation is atomic, and never undoes a change made after the state was scanned."""

from __future__ import annotations

import errno

import pytest

from keelfs.core import codec, invariants, keys, machine, reads
from keelfs.core import entry as e
from keelfs.core.cluster.forks import APART
from keelfs.core.entry import ROOT
from keelfs.core.errors import FsError
from keelfs.core.inode import acl
from keelfs.core.model import Correction, Ino, KeyChange, Limits
from keelfs.core.ops.repair import CHANGES_MAX, digest, require_sane
from keelfs.core.repair.plan import plan
from keelfs.core.repair.planned_changes import PlannedChanges
from keelfs.core.repair.steps import steps
from keelfs.core.tree import directory
from keelfs.metaserver.replica import log_format
from keelfs.protos import raft_pb2
from tests.kit.acl_text import to_bytes
from tests.kit.core.core_world import World
from tests.unit.core.invariant_damage import DAMAGE
from tests.unit.core.invariant_damage import world as damaged_world
from tests.unit.core.staged_clone import StagedClone


def small_world() -> World:
    """Inode 2 is the root, 3 the directory d, 4 the file d/f."""
    world = World()
    world.do(e.MkDir(world.root, b"d", 0o755, 0, ROOT))
    world.do(e.Create(world.resolve("d"), b"f", 0o644, 0, True, ROOT))
    return world


def break_nlink(world: World, ino: Ino, nlink: int) -> None:
    inode = codec.decode_inode(ino, world.txn.data[keys.inode(ino)])
    world.txn.put(keys.inode(ino), codec.encode_inode(inode._replace(nlink=nlink)))


def repairs(world: World) -> list[e.Repair]:
    planned = plan(world.txn)
    assert not planned.left
    return list(steps(planned.changes))


def test_a_repair_of_a_key_changed_since_the_scan_fails_with_estale() -> None:
    world = small_world()
    break_nlink(world, world.resolve("d/f"), 7)
    (op,) = repairs(world)
    world.do(e.SetAttr(world.resolve("d/f"), e.SetAttrValid.MODE, 0o600, 0, 0, 0, 0, 0, 0, ROOT))
    refused = world.serve(op)  # `serve` checks that a refusal writes nothing
    assert refused.errno == errno.ESTALE
    (op,) = repairs(world)
    assert world.serve(op).count == 1
    assert invariants.check(world.txn) == []


def test_account_corrections_preserve_concurrent_changes() -> None:
    world = small_world()
    for key in (keys.tree(world.root), keys.owner(world.volume, keys.USER, 0)):
        account = codec.decode_account(world.txn.data[key])
        world.txn.put(key, codec.encode_account(account._replace(files=account.files + 10)))
    ledger = codec.decode_ledger(world.txn.data[keys.ledger(world.volume)])
    wrong = ledger._replace(usage=ledger.usage._replace(inodes=1000))
    world.txn.put(keys.ledger(world.volume), codec.encode_ledger(wrong))
    (op,) = repairs(world)
    assert (len(op.changes), len(op.corrections)) == (0, 3)
    # Changes made since the plan must stay counted, even those in the same entry as the repair.
    create = e.Create(world.resolve("d"), b"g", 0o644, 0, True, ROOT)
    world.do(create)
    creates = (e.Create(world.resolve("d"), name, 0o644, 0, True, ROOT) for name in (b"h", b"i"))
    before, after = (e.Item(world.session, 0, 0, op_) for op_ in creates)
    results = world.apply(before, e.Item(0, 0, 0, op), after)
    assert [result.errno for result in results] == [0, 0, 0]
    assert invariants.check(world.txn) == []


@pytest.mark.parametrize(
    "allocations",
    [
        {1: [(1, 10)], 2: [(5, 12)]},
        {1: [(6, 7), (3, 5)]},
        {1: []},
        {9: [(1, 5)]},
        {1: [(1, 10)], 0: [(11, 10_000)]},  # above the counter
    ],
)
def test_a_repair_fixes_overlapping_and_invalid_slice_allocations(allocations: dict[int, list[tuple[int, int]]]) -> None:
    world = small_world()
    world.open_session()
    world.do(e.AllocateIds(e.SLICE_IDS, 20))
    for number, ranges in allocations.items():
        world.txn.put(keys.slice_allocation(number), codec.encode_ranges(ranges))
    assert invariants.check(world.txn)
    for op in repairs(world):
        assert not world.serve(op).errno
    assert invariants.check(world.txn) == []


def test_a_correction_that_makes_usage_negative_is_refused() -> None:
    world = small_world()
    op = e.Repair((), (Correction(keys.ledger(world.volume), 0, -1000, 0),))
    assert world.serve(op).errno == errno.ESTALE


def test_repairing_a_lost_slice_counter_never_reuses_numbers() -> None:
    world = small_world()
    world.open_session()
    world.do(e.AllocateIds(e.SLICE_IDS, 20))
    world.txn.delete(keys.NEXT_SLICE)
    for op in repairs(world):
        assert not world.serve(op).errno
    assert world.do(e.AllocateIds(e.SLICE_IDS, 1)).first > APART


def test_a_repair_never_lowers_a_counter() -> None:
    world = small_world()
    before = world.txn.data[keys.NEXT_INO]
    world.serve(e.Repair((KeyChange(keys.NEXT_INO, digest(before), codec.encode_counter(2)),)))
    assert world.txn.data[keys.NEXT_INO] == before
    world.serve(e.Repair((KeyChange(keys.NEXT_INO, b"", codec.encode_counter(99)),)))
    assert world.txn.data[keys.NEXT_INO] == codec.encode_counter(99)


CHANGE = KeyChange(keys.orphan(5), b"", codec.MARK)
INVALID_REPAIRS = {
    "nothing": e.Repair(()),
    "too much": e.Repair(tuple(CHANGE._replace(key=keys.orphan(n)) for n in range(CHANGES_MAX + 1))),
    "a key twice": e.Repair((CHANGE, CHANGE)),
    "the store's own key": e.Repair((CHANGE._replace(key=b"\0keelfs"),)),
    "an unknown key": e.Repair((CHANGE._replace(key=b"?"),)),
    "a value that nobody can read": e.Repair((CHANGE._replace(value=b"junk"),)),
    "another format": e.Repair((KeyChange(keys.FORMAT, b"", codec.encode_counter(99)),)),
    "a short digest": e.Repair((CHANGE._replace(expected=b"x"),)),
    "a correction of an inode": e.Repair((), (Correction(keys.inode(3), 1, 1, 1),)),
}


@pytest.mark.parametrize("name", INVALID_REPAIRS)
def test_invalid_repairs_are_rejected_before_they_enter_the_log(name: str) -> None:
    with pytest.raises(FsError) as refused:
        require_sane(INVALID_REPAIRS[name])
    assert refused.value.errno == errno.EINVAL


def test_a_repair_round_trips_through_the_log_format() -> None:
    op = e.Repair((CHANGE, KeyChange(b"x", b"d" * 16, None)), (Correction(b"U", -1, 2, -3),))
    item = raft_pb2.Item()
    log_format.encode_service_op(item, op)
    assert log_format.decode_repair(raft_pb2.Item.FromString(item.SerializeToString()).repair) == op


def test_a_large_repair_plan_is_split_into_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World()
    for number in range(50):
        inode = world.inode_of(e.Create(world.root, b"%d" % number, 0o644, 0, True, ROOT))
        break_nlink(world, inode.ino, 3)
    monkeypatch.setattr("keelfs.core.repair.steps.CHANGES_MAX", 20)
    repair_ops = repairs(world)
    assert [len(op.changes) for op in repair_ops] == [20, 20, 10]
    for op in repair_ops:
        assert not world.serve(op).errno
    assert invariants.check(world.txn) == []


def test_planning_a_repair_does_not_modify_the_state() -> None:
    world = small_world()
    before = dict(world.txn.data)
    planned = PlannedChanges(world.txn)
    planned.put(b"E1", b"a")
    planned.delete(keys.inode(4))
    planned.put(keys.inode(3), b"b")
    planned.put(keys.inode(3), before[keys.inode(3)])
    scan = planned.scan(b"E")
    planned.put(b"E0", b"late")
    assert [key for key, _ in scan if len(key) < 9] == [b"E1"], "a scan sees the changes made before its call"
    assert [key for key, _ in planned.scan(keys.INODE)] == [keys.inode(2), keys.inode(3)]
    assert [(change.key, change.new) for change in planned.changes()] == [
        (b"E0", b"late"),
        (b"E1", b"a"),
        (keys.inode(4), None),
    ]
    assert world.txn.data == before
    assert machine.last_time(planned) == machine.last_time(world.txn)


@pytest.mark.parametrize("source", ["d", "d/f"])
def test_a_repair_leaves_an_unfinished_clone_alone(source: str) -> None:
    world = small_world()
    clone = StagedClone(world, world.resolve(source), world.root, b"copy")
    clone.grow(1)
    break_nlink(world, world.resolve("d/f"), 7)
    for op in repairs(world):
        assert world.serve(op).errno == 0
    assert invariants.check(world.txn) == []
    while clone.grow(1) is not None:
        pass
    assert clone.place().errno == 0
    assert invariants.check(world.txn) == []


def test_a_partial_clone_with_a_damaged_record_is_moved_to_lost_and_found() -> None:
    world = small_world()
    clone = StagedClone(world, world.resolve("d"), world.root, b"copy")
    clone.grow(2)
    world.txn.put(keys.clone(world.session, clone.seq), codec.encode_clone(codec.CloneRecord(9, world.resolve("d"), 1, 1)))
    for op in repairs(world):
        assert world.serve(op).errno == 0
    assert invariants.check(world.txn) == []
    assert reads.readdir(world.txn, world.resolve("lost+found"), 0, 9).entries


@pytest.mark.parametrize(("number", "case"), [(number, which) for number, row in DAMAGE.items() for which in range(len(row))])
def test_every_invariant_violation_is_detected_and_repaired(number: int, case: int) -> None:
    """A new invariant needs a stage in keelfs/core/repair/plan.py."""
    world = damaged_world()
    DAMAGE[number][case](world.txn.data)
    broken = invariants.check(world.txn)
    assert number in {violation.number for violation in broken}, broken
    assert all(str(violation).startswith(f"I{violation.number}: ") for violation in broken)
    planned = plan(world.txn)
    assert number in {violation.number for violation in planned.found}
    assert not planned.left
    for op in steps(planned.changes):
        require_sane(op)
        assert not world.serve(op).errno
    assert invariants.check(world.txn) == []


@pytest.mark.parametrize(("uid", "mode"), [(0, 0o755), (7, 0o700)])
def test_a_repair_does_not_use_a_lost_and_found_that_users_can_enter(uid: int, mode: int) -> None:
    world = small_world()
    world.do(e.MkDir(world.root, b"lost+found", mode, 0, e.Cred(uid, 0, skip_checks=True)))
    parent, ino = world.resolve("d"), world.resolve("d/f")
    directory.delete_entry(world.txn, parent, b"f", directory.find_existing(world.txn, parent, b"f").cookie)
    for op in repairs(world):
        assert world.serve(op).errno == 0
    assert world.resolve(f"lost+found.1/#{ino}") == ino


def test_a_repair_reports_lost_acls_and_quotas_and_restricts_the_mode() -> None:
    world = small_world()
    ino = world.resolve("d")
    world.serve(e.SetQuota(world.volume, e.QUOTA_DIRECTORY, ino, Limits(1 << 20)))
    for name in acl.NAMES:
        world.do(e.SetXattr(ino, name, to_bytes("u::rwx,u:7:---,g::r-x,m::r-x,o::r-x"), 0, ROOT))
    world.txn.delete(keys.acl(reads.getattr(world.txn, ino).acl))
    world.txn.delete(keys.tree(ino))
    assert all(f"the {lost} of directory {ino}" in str(plan(world.txn)) for lost in ("default ACL", "quota"))
    for op in repairs(world):
        assert world.serve(op).errno == 0
    assert reads.getattr(world.txn, ino).mode & 0o777 == 0o700
