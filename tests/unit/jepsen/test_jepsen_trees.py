"""The checker of directories (jepsen/checkers/trees.py), and the workloads' calls on a local directory."""

from __future__ import annotations

import itertools
import os
import random
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jepsen.checkers import trees
from jepsen.checkers.trees import LOOK, SYNC
from jepsen.history import FAIL, INFO, OK, Operation
from jepsen.workloads.crash_order import contents_of
from jepsen.workloads.trees import Place, Program, mounts
from jepsen.workloads.workload import Recorder

Change = tuple[str, list[Any]]
CHANGES: list[Change] = [("mkdir", [""]), ("create", ["a"]), ("write", ["a", "x", 5]), ("rename", ["a", "b"])]


check_after_election = partial(trees.check, is_at_risk=lambda _: True)


def history(changes: list[Change]) -> list[Operation]:
    return [Operation(0, 0, op, "d", value, None, OK, at, at + 0.5) for at, (op, value) in enumerate(changes)]


def observation(tree: trees.Tree, at: float = 1000.0) -> Operation:
    """Return a LOOK operation that observes all of `tree`."""
    entries = {name: [entry.mode, entry.mtime, entry.mark, [list(run) for run in entry.text]] for name, entry in tree.items()}
    return Operation(1, 100, LOOK, "d", None, [sorted(tree), entries], OK, at, at + 0.1)


def states(changes: list[Change]) -> list[trees.Tree]:
    """Return the initial tree, and the tree after each change."""
    return list(itertools.accumulate(changes, lambda tree, change: trees.after(tree, *change)[-1], initial=trees.Tree()))


def random_changes(seed: int, count: int) -> list[Change]:
    program, changes = Program("d", random.Random(seed)), CHANGES[:1]
    program.tree = states(changes)[-1]
    while len(changes) < count:
        op, value = program.next()
        program.tree = trees.after(program.tree, op, value)[-1]
        program.count += 1
        changes = [*changes, (op, value)]
    return changes


@pytest.mark.full
@settings(max_examples=20)
@given(st.integers(0, 2**32))
def test_the_tree_checker_accepts_only_the_last_state_or_a_synced_prefix(seed: int) -> None:
    changes = random_changes(seed, 60)
    synced = random.Random(seed).randrange(1, 50)
    changes.insert(synced, (SYNC, [""]))
    all_states = states(changes)
    for number, tree in enumerate(all_states):
        operations = [*history(changes), observation(tree)]
        assert bool(trees.check(operations, coherent=True)) is (tree != all_states[-1])
        assert number <= synced or check_after_election(operations, coherent=False) == []
        assert not check_after_election(operations, coherent=False) or tree not in all_states[synced:]


@pytest.mark.parametrize(
    "old",
    [
        pytest.param([*CHANGES[:3]], id="a name"),
        pytest.param([*CHANGES, ("mode", ["b", 0o600])], id="an attribute"),
        pytest.param([*CHANGES, ("mark", ["b", "1"])], id="an extended attribute"),
        pytest.param([*CHANGES, ("append", ["b", "x", 1])], id="a size"),
        pytest.param([*CHANGES, ("write", ["b", "y", 5])], id="a byte"),
        pytest.param([*CHANGES[:2], CHANGES[3]], id="a change that is missing between two others"),
    ],
)
def test_the_tree_checker_detects_a_state_that_never_existed(old: list[Change]) -> None:
    wrong = observation(states(old)[-1])
    assert trees.check([*history(CHANGES), observation(states(CHANGES)[-1])], coherent=True) == []
    assert trees.check([*history(CHANGES), wrong], coherent=True)
    assert trees.check([*history(CHANGES), wrong], coherent=False), "the leader had every change"
    assert bool(check_after_election([*history(CHANGES), wrong], coherent=False)) is (old != CHANGES[:3])


def test_the_tree_checker_detects_the_loss_of_an_observed_change() -> None:
    """A change that has been observed must survive a crash."""
    early, late = observation(states(CHANGES)[2], 1000), observation(states(CHANGES)[3], 1001)
    assert check_after_election([*history(CHANGES), early, late], coherent=False) == []
    assert check_after_election([*history(CHANGES), replace(late, called=999.0), early], coherent=False)


def test_the_tree_checker_allows_both_outcomes_of_an_unanswered_change() -> None:
    operations = history(CHANGES)
    lost = replace(operations[-1], kind=INFO, returned=float("inf"))
    for tree in states(CHANGES)[-2:]:
        assert trees.check([*operations[:-1], lost, observation(tree)], coherent=True) == []
    assert trees.check([*operations[:-1], lost, observation(states(CHANGES)[1])], coherent=True)


def test_only_unobserved_changes_of_a_mount_whose_lease_expired_may_be_missing() -> None:
    operations, old = history(CHANGES), observation(states(CHANGES)[2], 4)
    waited = replace(old, returned=9)
    assert trees.check([*operations, waited], coherent=True), "the leader had every change"
    assert check_after_election([*operations, waited], coherent=True) == []
    assert check_after_election([*operations, replace(old, returned=6)], coherent=True), "nobody waited for a lease"
    assert check_after_election([*operations, observation(states(CHANGES)[-1], 3.6), waited], coherent=True), (
        "the changes had arrived"
    )
    alive = [Operation(0, 1, "create", "other", [str(at)], None, OK, at / 2, at / 2) for at in range(8, 20)]
    assert check_after_election([*operations, waited, *alive], coherent=True), "the author was not away"


def test_a_reader_that_is_cut_off_must_not_show_an_old_state() -> None:
    *before, last = history(CHANGES)
    assert check_after_election([*before, replace(last, returned=8), observation(states(CHANGES)[2], 8.1)], coherent=True)


def test_the_tree_workload_notices_stale_bytes_behind_an_open_descriptor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    place = Place(tmp_path, "", keeps_open=True)
    place.path("a").write_bytes(b"n")
    correct = place.look(["a"])
    assert place.look(["a"]) == correct
    monkeypatch.setattr(os, "pread", lambda *_: b"o")
    assert place.look(["a"]) != correct
    place.close()


def test_the_harness_reads_a_consistent_tree_despite_a_concurrent_rename(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    place = Place(tmp_path, "")
    place.path("a").touch()

    def rename_meanwhile(path: Path, _name: str) -> bytes:
        if path.name == "a":
            path.rename(place.path("b"))
        return b""

    monkeypatch.setattr(os, "getxattr", rename_meanwhile)
    names, entries = contents_of(place)
    assert names == sorted(entries) == ["", "b"]


def test_the_tree_checker_detects_the_refusal_of_a_valid_change() -> None:
    refused = Operation(1, 100, "unlink", "d", ["b"], "ENOENT", FAIL, 1000.0, 1000.1)
    for coherent in (True, False):
        assert trees.check([*history(CHANGES), refused], coherent=coherent)
        assert trees.check([*history(CHANGES), replace(refused, result="error: ENOTCONN")], coherent=coherent) == []


@pytest.mark.full
@pytest.mark.parametrize("shared", ["", "shared"])
def test_the_tree_workload_passes_its_checker_on_a_local_file_system(tmp_path: Path, shared: str) -> None:
    """A local file system is coherent, so the observation after each change must match the model."""
    for client in (0, 1):
        (tmp_path / f"client{client}").mkdir()
    root = tmp_path / "client0" / "jepsen"
    (root / "shared").mkdir(parents=True)
    (root / "shared" / "stranger").touch()
    assert mounts(root) == {client: tmp_path / f"client{client}" / "jepsen" for client in (0, 1)}
    file = os.open(tmp_path / "history", os.O_WRONLY | os.O_CREAT)
    recorder = Recorder(file, 0.0, 0, 0, random.Random(1))
    program, place = Program("d", random.Random(1)), Place(root, "d", shared=shared, keeps_open=True)
    operations: list[Operation] = []
    if not shared:
        assert program.change(recorder, place, "mkdir", "").ok
        operations = history(CHANGES[:1])
    for at in range(1, 300):
        op, value = program.next()
        assert program.change(recorder, place, op, *value).ok, (op, value)
        operations.append(Operation(0, 0, op, "d", value, None, OK, at, at + 0.1))
        observed = recorder.on(1).invoke(LOOK, "d", None, partial(place.look, sorted(program.tree)), changes=False)
        operations.append(Operation(1, 100, LOOK, "d", None, observed.value, observed.kind, at + 0.2, at + 0.3))
    os.close(file)
    place.close()
    assert trees.check(operations, coherent=True) == []
