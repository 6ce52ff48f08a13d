"""Which slices a policy pass moves to another storage class, and how the state records their classes."""

from __future__ import annotations

import json

import pytest

from keelfs.core import entry as e
from keelfs.core import invariants, keys, reads
from keelfs.core.cluster import move_keys
from keelfs.core.entry import ROOT, ChangeClasses
from keelfs.core.inode.inode_flags import IMMUTABLE
from keelfs.core.lifecycle import due, rules, slice_classes
from keelfs.core.lifecycle.move_plan import MovePlan, MoveTally, NotMoved
from tests.kit.core.aging_world import AgingWorld

MIB = 1 << 20
COOL = "move=STANDARD_IA unmodified=10d"


class Scene(AgingWorld):
    """A world with the file `f`, which is 11 days old. `slice` is the number of its only slice."""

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
        """Return the target classes of the slices that would move, and the reasons why the others would not."""
        plan = self.plan(text, tally := MoveTally())
        return {plan.objection(move) or move.target.name for move in plan.moves.values()} | set(tally.left_bytes)

    def records(self) -> list[bytes]:
        return [key for prefix in (keys.SLICE_CLASS, keys.CLASS_CHANGE) for key, _ in self.txn.scan(prefix)]


def test_a_shared_slice_moves_only_to_a_class_that_all_its_files_are_due_for() -> None:
    (scene := Scene()).copy("g")
    assert scene.outcomes() == {NotMoved.SHARED}
    scene.wait(11)
    assert scene.outcomes(f"{COOL}; move=GLACIER unmodified=20d") == {"STANDARD_IA"}


def test_a_slice_moves_only_if_all_hard_links_of_its_file_are_due() -> None:
    scene = Scene()
    for name in "gh":
        scene.inode_of(e.Link(scene.resolve("f"), *scene.place(name), ROOT))
    scene.wait(11)
    assert scene.outcomes(f"{COOL} name=[fg]") == {NotMoved.SHARED}
    assert scene.outcomes() == {"STANDARD_IA"}


def test_a_slice_is_not_moved_if_it_was_cloned_after_the_policy_walk() -> None:
    plan = (scene := Scene()).plan(COOL, MoveTally())
    scene.copy("g")
    assert plan.objection(plan.moves[scene.slice]) is NotMoved.SHARED


@pytest.mark.parametrize(
    ("size", "policy", "expected"),
    [
        (60 << 10, COOL, NotMoved.NO_SAVING),  # below the minimum billed size
        (100 << 10, "move=DEEP_ARCHIVE unmodified=1d", NotMoved.NO_SAVING),  # the request costs more than the move saves
        (4 * MIB + 1, "move=DEEP_ARCHIVE unmodified=1d", "DEEP_ARCHIVE"),
        (MIB, "move=REDUCED_REDUNDANCY unmodified=1d", NotMoved.NO_SAVING),
        (MIB, "move=TAPE unmodified=1d", NotMoved.NO_CLASS),
        (MIB, f"{COOL}; remove unused=40d", NotMoved.EXPIRES),
        (MIB, f"{COOL}; remove unused=40d name=other", "STANDARD_IA"),
        (MIB, f"{COOL}; remove unused=60d", "STANDARD_IA"),
        (MIB // 4, f"{COOL}; remove unused=60d", NotMoved.NO_SAVING),
    ],
)
def test_a_storage_class_move_must_save_more_than_it_costs(size: int, policy: str, expected: str) -> None:
    assert Scene(size).outcomes(policy) == {expected}


@pytest.mark.parametrize(("name", "days", "reason"), [("STANDARD_IA", 30, NotMoved.TOO_SOON), ("", 10, NotMoved.RECALLED)])
def test_a_slice_keeps_its_storage_class_for_a_while_after_a_move_or_recall(name: str, days: int, reason: NotMoved) -> None:
    (scene := Scene()).change(name)
    scene.wait(days - 1)
    assert scene.outcomes("move=GLACIER unmodified=10d") == {reason}
    scene.wait(2)
    assert scene.outcomes("move=GLACIER unmodified=10d") == {"GLACIER"}
    scene.change("GLACIER")
    scene.wait(400)
    assert scene.outcomes("move=GLACIER unmodified=10d") == set()
    assert scene.outcomes("move=DEEP_ARCHIVE unmodified=10d") == {NotMoved.ARCHIVED}


def test_size_limited_move_plans_cover_all_slices_over_several_passes() -> None:
    scene = Scene()
    unplanned = {scene.slice, *(scene.write(f"f{at}") for at in range(11))}
    scene.wait(11)
    for seed in range(4):
        plan = scene.plan(COOL, tally := MoveTally(), 3, seed)
        assert tally.not_moved == {NotMoved.QUEUED: 3 * MIB, NotMoved.TOO_MANY: 9 * MIB}
        unplanned -= plan.moves.keys()
    assert not unplanned


def test_a_recall_overrides_a_pending_storage_class_move_but_not_the_reverse() -> None:
    scene = Scene()
    assert [scene.begin(name) for name in ("GLACIER", "", "GLACIER")] == [1, 1, 0]
    scene.end("GLACIER")
    assert [change.name for change in slice_classes.changes(scene.txn, scene.volume)] == [""]
    assert scene.outcomes() == {NotMoved.CHANGING}


def test_class_records_are_deleted_with_the_objects_and_not_recreated() -> None:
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


def test_class_records_are_moved_with_their_volume() -> None:
    (scene := Scene()).begin("GLACIER")
    assert set(scene.records()) < set(move_keys.scan(scene.txn, scene.volume))


def test_storage_classes_survive_a_new_store_url_but_not_a_store_move() -> None:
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
