"""The repair op: all or nothing, and nothing that happened since the state was looked at is undone."""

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


def world() -> World:
    """Inode 2 is the root, 3 the directory d, 4 the file d/f."""
    one = World()
    one.do(e.MkDir(one.root, b"d", 0o755, 0, ROOT))
    one.do(e.Create(one.resolve("d"), b"f", 0o644, 0, True, ROOT))
    return one


def break_nlink(one: World, ino: Ino, nlink: int) -> None:
    inode = codec.decode_inode(ino, one.txn.data[keys.inode(ino)])
    one.txn.put(keys.inode(ino), codec.encode_inode(inode._replace(nlink=nlink)))


def repairs(one: World) -> list[e.Repair]:
    found = plan(one.txn)
    assert not found.left
    return list(steps(found.changes))


def test_a_repair_comes_too_late_for_what_has_changed() -> None:
    one = world()
    break_nlink(one, one.resolve("d/f"), 7)
    (op,) = repairs(one)
    one.do(e.SetAttr(one.resolve("d/f"), e.SetAttrValid.MODE, 0o600, 0, 0, 0, 0, 0, 0, ROOT))
    refused = one.serve(op)  # which looks whether anything was written
    assert refused.errno == errno.ESTALE
    (op,) = repairs(one)
    assert one.serve(op).count == 1
    assert invariants.check(one.txn) == []


def test_accounts_are_corrected_while_they_move() -> None:
    one = world()
    for key in (keys.tree(one.root), keys.owner(one.volume, keys.USER, 0)):
        account = codec.decode_account(one.txn.data[key])
        one.txn.put(key, codec.encode_account(account._replace(files=account.files + 10)))
    ledger = codec.decode_ledger(one.txn.data[keys.ledger(one.volume)])
    wrong = ledger._replace(usage=ledger.usage._replace(inodes=1000))
    one.txn.put(keys.ledger(one.volume), codec.encode_ledger(wrong))
    (op,) = repairs(one)
    assert (len(op.changes), len(op.corrections)) == (0, 3)
    # What comes between, also in the same entry, counts.
    create = e.Create(one.resolve("d"), b"g", 0o644, 0, True, ROOT)
    one.do(create)
    made = (e.Create(one.resolve("d"), name, 0o644, 0, True, ROOT) for name in (b"h", b"i"))
    before, after = (e.Item(one.session, 0, 0, op_) for op_ in made)
    results = one.apply(before, e.Item(0, 0, 0, op), after)
    assert [result.errno for result in results] == [0, 0, 0]
    assert invariants.check(one.txn) == []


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
def test_slice_numbers_are_allocated_once_again(allocations: dict[int, list[tuple[int, int]]]) -> None:
    one = world()
    one.open_session()
    one.do(e.AllocateIds(e.SLICE_IDS, 20))
    for number, ranges in allocations.items():
        one.txn.put(keys.slice_allocation(number), codec.encode_ranges(ranges))
    assert invariants.check(one.txn)
    for op in repairs(one):
        assert not one.serve(op).errno
    assert invariants.check(one.txn) == []


def test_a_correction_below_nothing_is_refused() -> None:
    one = world()
    op = e.Repair((), (Correction(keys.ledger(one.volume), 0, -1000, 0),))
    assert one.serve(op).errno == errno.ESTALE


def test_a_lost_counter_does_not_give_the_numbers_of_deleted_slices_again() -> None:
    one = world()
    one.open_session()
    one.do(e.AllocateIds(e.SLICE_IDS, 20))
    one.txn.delete(keys.NEXT_SLICE)
    for op in repairs(one):
        assert not one.serve(op).errno
    assert one.do(e.AllocateIds(e.SLICE_IDS, 1)).first > APART


def test_a_counter_is_never_lowered() -> None:
    one = world()
    held = one.txn.data[keys.NEXT_INO]
    one.serve(e.Repair((KeyChange(keys.NEXT_INO, digest(held), codec.encode_counter(2)),)))
    assert one.txn.data[keys.NEXT_INO] == held
    one.serve(e.Repair((KeyChange(keys.NEXT_INO, b"", codec.encode_counter(99)),)))
    assert one.txn.data[keys.NEXT_INO] == codec.encode_counter(99)


CHANGE = KeyChange(keys.orphan(5), b"", codec.MARK)
FOOLISH = {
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


@pytest.mark.parametrize("name", FOOLISH)
def test_invalid_operations_do_not_enter_the_log(name: str) -> None:
    with pytest.raises(FsError) as refused:
        require_sane(FOOLISH[name])
    assert refused.value.errno == errno.EINVAL


def test_the_log_keeps_a_repair_as_it_is() -> None:
    op = e.Repair((CHANGE, KeyChange(b"x", b"d" * 16, None)), (Correction(b"U", -1, 2, -3),))
    item = raft_pb2.Item()
    log_format.encode_service_op(item, op)
    assert log_format.decode_repair(raft_pb2.Item.FromString(item.SerializeToString()).repair) == op


def test_a_large_plan_is_several_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    one = World()
    for number in range(50):
        made = one.inode_of(e.Create(one.root, b"%d" % number, 0o644, 0, True, ROOT))
        break_nlink(one, made.ino, 3)
    monkeypatch.setattr("keelfs.core.repair.steps.CHANGES_MAX", 20)
    found = repairs(one)
    assert [len(op.changes) for op in found] == [20, 20, 10]
    for op in found:
        assert not one.serve(op).errno
    assert invariants.check(one.txn) == []


def test_planned_changes_leave_the_state_alone() -> None:
    one = world()
    before = dict(one.txn.data)
    planned = PlannedChanges(one.txn)
    planned.put(b"E1", b"a")
    planned.delete(keys.inode(4))
    planned.put(keys.inode(3), b"b")
    planned.put(keys.inode(3), before[keys.inode(3)])
    scan = planned.scan(b"E")
    planned.put(b"E0", b"late")
    assert [key for key, _ in scan if len(key) < 9] == [b"E1"], "a scan sees the changes made before its call"
    assert [key for key, _ in planned.scan(keys.INODE)] == [keys.inode(2), keys.inode(3)]
    assert [(one.key, one.new) for one in planned.changes()] == [(b"E0", b"late"), (b"E1", b"a"), (keys.inode(4), None)]
    assert one.txn.data == before
    assert machine.last_time(planned) == machine.last_time(one.txn)


@pytest.mark.parametrize("source", ["d", "d/f"])
def test_a_repair_leaves_an_unfinished_clone_alone(source: str) -> None:
    one = world()
    clone = StagedClone(one, one.resolve(source), one.root, b"copy")
    clone.grow(1)
    break_nlink(one, one.resolve("d/f"), 7)
    for op in repairs(one):
        assert one.serve(op).errno == 0
    assert invariants.check(one.txn) == []
    while clone.grow(1) is not None:
        pass
    assert clone.place().errno == 0
    assert invariants.check(one.txn) == []


def test_what_there_is_of_a_clone_with_a_damaged_key_is_in_lost_and_found() -> None:
    one = world()
    clone = StagedClone(one, one.resolve("d"), one.root, b"copy")
    clone.grow(2)
    one.txn.put(keys.clone(one.session, clone.seq), codec.encode_clone(codec.KeptClone(9, one.resolve("d"), 1, 1)))
    for op in repairs(one):
        assert one.serve(op).errno == 0
    assert invariants.check(one.txn) == []
    assert reads.readdir(one.txn, one.resolve("lost+found"), 0, 9).entries


@pytest.mark.parametrize(("number", "which"), [(number, which) for number, row in DAMAGE.items() for which in range(len(row))])
def test_whatever_breaks_an_invariant_can_be_repaired(number: int, which: int) -> None:
    """A new invariant needs a stage in keelfs/core/repair/plan.py."""
    one = damaged_world()
    DAMAGE[number][which](one.txn.data)
    broken = invariants.check(one.txn)
    assert number in {violation.number for violation in broken}, broken
    assert all(str(violation).startswith(f"I{violation.number}: ") for violation in broken)
    found = plan(one.txn)
    assert number in {violation.number for violation in found.found}
    assert not found.left
    for op in steps(found.changes):
        require_sane(op)
        assert not one.serve(op).errno
    assert invariants.check(one.txn) == []


@pytest.mark.parametrize(("uid", "mode"), [(0, 0o755), (7, 0o700)])
def test_lost_files_avoid_a_lost_and_found_that_a_user_can_enter(uid: int, mode: int) -> None:
    one = world()
    one.do(e.MkDir(one.root, b"lost+found", mode, 0, e.Cred(uid, 0, skip_checks=True)))
    parent, ino = one.resolve("d"), one.resolve("d/f")
    directory.delete_entry(one.txn, parent, b"f", directory.find_existing(one.txn, parent, b"f").cookie)
    for op in repairs(one):
        assert one.serve(op).errno == 0
    assert one.resolve(f"lost+found.1/#{ino}") == ino


def test_lost_acls_and_quotas_are_reported_and_admit_nobody() -> None:
    one = world()
    ino = one.resolve("d")
    one.serve(e.SetQuota(one.volume, e.QUOTA_DIRECTORY, ino, Limits(1 << 20)))
    for name in acl.NAMES:
        one.do(e.SetXattr(ino, name, to_bytes("u::rwx,u:7:---,g::r-x,m::r-x,o::r-x"), 0, ROOT))
    one.txn.delete(keys.acl(reads.getattr(one.txn, ino).acl))
    one.txn.delete(keys.tree(ino))
    assert all(f"the {what} of directory {ino}" in str(plan(one.txn)) for what in ("default ACL", "quota"))
    for op in repairs(one):
        assert one.serve(op).errno == 0
    assert reads.getattr(one.txn, ino).mode & 0o777 == 0o700
