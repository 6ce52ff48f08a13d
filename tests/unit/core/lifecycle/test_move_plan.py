"""Which slices a pass moves, and the state's records of their classes."""

from __future__ import annotations

import json

import pytest

from keelfs.core import entry as e
from keelfs.core import invariants, keys, reads, volumes
from keelfs.core.cluster import move_keys
from keelfs.core.entry import ROOT, ChangeClasses
from keelfs.core.inode.inode_flags import IMMUTABLE
from keelfs.core.lifecycle import due, rules, slice_classes
from keelfs.core.lifecycle.move_plan import MovePlan, MoveTally, NotMoved
from tests.kit.core.aging_world import AgingWorld

MIB = 1 << 20
COOL = "move=STANDARD_IA unmodified=10d"


class Scene(AgingWorld):
    """`f` has the slice `slice`, and is 11 days old."""

    def __init__(self, size: int = MIB) -> None:
        super().__init__('{"store": "s3://bucket"}')
        self.slice = self.write("f", size)
        self.wait(11)

    def write(self, path: str, size: int = MIB) -> int:
        self.make(path, size=0)
        number = self.do(e.AllocateIds(e.SLICE_IDS, 1)).first
        assert not self.do(e.CommitSlices(self.resolve(path), (e.NewSlice(0, 0, number, size, 0, size),), 0, False)).errno
        return number

    def copy(self, path: str) -> None:
        self.make(path, size=0)
        assert not self.do(e.CopyRange(self.resolve("f"), 0, self.resolve(path), 0, MIB)).errno

    def begin(self, name: str) -> int:
        return self.serve(ChangeClasses(self.volume, name, (self.slice,), (MIB,), (keys.chunk(self.resolve("f"), 0),))).count

    def end(self, name: str) -> None:
        assert not self.serve(ChangeClasses(self.volume, name, ended=(self.slice,), ended_classes=(name,))).errno

    def change(self, name: str) -> None:
        assert self.begin(name)
        self.end(name)

    def plan(self, text: str, tally: MoveTally, chunks_max: int = 100, seed: int = 0) -> MovePlan:
        policy = rules.parse(text)
        plan = MovePlan(self.txn, reads.volume(self.txn, self.volume), self.cutoffs(), chunks_max, seed)
        list(plan.adding(due.due(self.txn, reads.getattr(self.txn, self.root), policy, self.cutoffs()), policy, tally))
        return plan

    def outcomes(self, text: str = COOL) -> set[str]:
        """The classes to which slices would move, and why others would not."""
        plan = self.plan(text, tally := MoveTally())
        return {plan.objection(move) or move.target.name for move in plan.moves.values()} | set(tally.left_bytes)

    def records(self) -> list[bytes]:
        return [key for prefix in (keys.SLICE_CLASS, keys.CLASS_CHANGE) for key, _ in self.txn.scan(prefix)]


def test_a_shared_slice_waits_for_all_its_files_and_takes_the_warmest_class() -> None:
    (scene := Scene()).copy("g")
    assert scene.outcomes() == {NotMoved.SHARED}
    scene.wait(11)
    assert scene.outcomes(f"{COOL}; move=GLACIER unmodified=20d") == {"STANDARD_IA"}


def test_all_names_of_a_file_must_be_due() -> None:
    scene = Scene()
    for name in "gh":
        scene.inode_of(e.Link(scene.resolve("f"), *scene.place(name), ROOT))
    scene.wait(11)
    assert scene.outcomes(f"{COOL} name=[fg]") == {NotMoved.SHARED}
    assert scene.outcomes() == {"STANDARD_IA"}


def test_a_clone_that_is_made_after_the_walk_keeps_the_slice() -> None:
    plan = (scene := Scene()).plan(COOL, MoveTally())
    scene.copy("g")
    assert plan.objection(plan.moves[scene.slice]) is NotMoved.SHARED


@pytest.mark.parametrize(
    ("size", "policy", "expected"),
    [
        (60 << 10, COOL, NotMoved.NO_SAVING),  # the minimum size
        (100 << 10, "move=DEEP_ARCHIVE unmodified=1d", NotMoved.NO_SAVING),  # the request
        (4 * MIB + 1, "move=DEEP_ARCHIVE unmodified=1d", "DEEP_ARCHIVE"),
        (MIB, "move=REDUCED_REDUNDANCY unmodified=1d", NotMoved.NO_SAVING),
        (MIB, "move=TAPE unmodified=1d", NotMoved.NO_CLASS),
        (MIB, f"{COOL}; remove unused=40d", NotMoved.EXPIRES),
        (MIB, f"{COOL}; remove unused=40d name=other", "STANDARD_IA"),
        (MIB, f"{COOL}; remove unused=60d", "STANDARD_IA"),
        (MIB // 4, f"{COOL}; remove unused=60d", NotMoved.NO_SAVING),
    ],
)
def test_a_move_must_save_more_than_it_costs(size: int, policy: str, expected: str) -> None:
    assert Scene(size).outcomes(policy) == {expected}


@pytest.mark.parametrize(("name", "days", "why"), [("STANDARD_IA", 30, NotMoved.TOO_SOON), ("", 10, NotMoved.RECALLED)])
def test_a_slice_stays_for_a_while_after_a_move_or_a_recall(name: str, days: int, why: NotMoved) -> None:
    (scene := Scene()).change(name)
    scene.wait(days - 1)
    assert scene.outcomes("move=GLACIER unmodified=10d") == {why}
    scene.wait(2)
    assert scene.outcomes("move=GLACIER unmodified=10d") == {"GLACIER"}
    scene.change("GLACIER")
    scene.wait(400)
    assert scene.outcomes("move=GLACIER unmodified=10d") == set()
    assert scene.outcomes("move=DEEP_ARCHIVE unmodified=10d") == {NotMoved.ARCHIVED}


def test_a_full_plan_keeps_a_sample_and_every_slice_gets_its_turn() -> None:
    scene = Scene()
    left = {scene.slice, *(scene.write(f"f{at}") for at in range(11))}
    scene.wait(11)
    for seed in range(4):
        plan = scene.plan(COOL, tally := MoveTally(), 3, seed)
        assert tally.not_moved == {NotMoved.QUEUED: 3 * MIB, NotMoved.TOO_MANY: 9 * MIB}
        left -= plan.moves.keys()
    assert not left


def test_a_recall_replaces_a_move_but_not_the_reverse() -> None:
    scene = Scene()
    assert [scene.begin(name) for name in ("GLACIER", "", "GLACIER")] == [1, 1, 0]
    scene.end("GLACIER")
    assert [one.name for one in slice_classes.changes(scene.txn, scene.volume)] == [""]
    assert scene.outcomes() == {NotMoved.CHANGING}


def test_records_go_with_the_objects_and_late_operations_leave_none() -> None:
    (scene := Scene()).begin("GLACIER")
    scene.make("new")
    scene.rename("new", "f")
    scene.serve(e.Reap(tuple(reads.orphans(scene.txn)), 100))
    assert scene.records()
    assert not invariants.check(scene.txn)
    assert scene.do(e.FinishDeletes((scene.slice,))).count
    scene.end("GLACIER")
    assert not scene.begin("")
    assert not scene.records()


def test_records_belong_to_their_volume() -> None:
    (scene := Scene()).begin("GLACIER")
    assert set(scene.records()) < set(move_keys.scan(scene.txn, scene.volume))
    list(volumes.keep_only(scene.txn, ()))
    assert not scene.records()


def test_classes_outlast_a_new_address_but_not_a_move_to_another_store() -> None:
    (scene := Scene()).change("STANDARD_IA")
    for changes in ({"store": "s3://alias"}, {"store": "s3://new", "far_store": "s3://alias"}, {"far_store": ""}):
        assert slice_classes.class_of(scene.txn, scene.slice) == "STANDARD_IA"
        assert not scene.serve(e.SetVolume(scene.volume, json.dumps(changes))).errno
    assert scene.outcomes() == {"STANDARD_IA"}
    scene.change("STANDARD_IA")
    assert not scene.outcomes()


def test_an_immutable_file_moves_only_to_classes_in_which_it_stays_readable() -> None:
    scene = Scene()
    scene.inode_of(e.SetFlags(scene.resolve("f"), IMMUTABLE, ROOT))
    scene.wait(11)
    assert scene.outcomes() == {"STANDARD_IA"}
    assert scene.outcomes("move=GLACIER unmodified=10d") == {NotMoved.IMMUTABLE}
