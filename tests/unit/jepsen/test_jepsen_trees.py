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
from jepsen.workloads.workload import Hands

Change = tuple[str, list[Any]]
MADE: list[Change] = [("mkdir", [""]), ("create", ["a"]), ("write", ["a", "x", 5]), ("rename", ["a", "b"])]


def history(changes: list[Change]) -> list[Operation]:
    return [Operation(0, 0, op, "d", value, None, OK, at, at + 0.5) for at, (op, value) in enumerate(changes)]


def shown(tree: trees.Tree, at: float = 1000.0) -> Operation:
    """A look at everything."""
    found = {name: [entry.mode, entry.mtime, entry.mark, [list(run) for run in entry.text]] for name, entry in tree.items()}
    return Operation(1, 100, LOOK, "d", None, [sorted(tree), found], OK, at, at + 0.1)


def states(changes: list[Change]) -> list[trees.Tree]:
    """After each change, beginning with none."""
    return list(itertools.accumulate(changes, lambda tree, change: trees.after(tree, *change)[-1], initial=trees.Tree()))


def random_changes(seed: int, count: int) -> list[Change]:
    program, made = Program("d", random.Random(seed)), MADE[:1]
    program.tree = states(made)[-1]
    while len(made) < count:
        op, value = program.next()
        program.tree = trees.after(program.tree, op, value)[-1]
        program.count += 1
        made = [*made, (op, value)]
    return made


@pytest.mark.full
@settings(max_examples=20)
@given(st.integers(0, 2**32))
def test_a_look_shows_the_last_state_or_a_prefix(seed: int) -> None:
    changes = random_changes(seed, 60)
    synced = random.Random(seed).randrange(1, 50)
    changes.insert(synced, (SYNC, [""]))
    every = states(changes)
    for number, tree in enumerate(every):
        operations = [*history(changes), shown(tree)]
        assert bool(trees.check(operations, coherent=True)) is (tree != every[-1])
        assert number <= synced or trees.check(operations, coherent=False) == []
        assert not trees.check(operations, coherent=False) or tree not in every[synced:]


@pytest.mark.parametrize(
    "old",
    [
        pytest.param([*MADE[:3]], id="a name"),
        pytest.param([*MADE, ("mode", ["b", 0o600])], id="an attribute"),
        pytest.param([*MADE, ("mark", ["b", "1"])], id="an extended attribute"),
        pytest.param([*MADE, ("append", ["b", "x", 1])], id="a size"),
        pytest.param([*MADE, ("write", ["b", "y", 5])], id="a byte"),
        pytest.param([*MADE[:2], MADE[3]], id="a change that is missing between two others"),
    ],
)
def test_a_state_that_never_was_is_found(old: list[Change]) -> None:
    wrong = shown(states(old)[-1])
    assert trees.check([*history(MADE), shown(states(MADE)[-1])], coherent=True) == []
    assert trees.check([*history(MADE), wrong], coherent=True)
    assert bool(trees.check([*history(MADE), wrong], coherent=False)) is (old != MADE[:3])


def test_what_was_seen_stays() -> None:
    """After a crash, the same state is found again."""
    early, late = shown(states(MADE)[2], 1000), shown(states(MADE)[3], 1001)
    assert trees.check([*history(MADE), early, late], coherent=False) == []
    assert trees.check([*history(MADE), replace(late, called=999.0), early], coherent=False)


def test_a_change_without_an_answer_may_have_been_made() -> None:
    done = history(MADE)
    lost = replace(done[-1], kind=INFO, returned=float("inf"))
    for tree in states(MADE)[-2:]:
        assert trees.check([*done[:-1], lost, shown(tree)], coherent=True) == []
    assert trees.check([*done[:-1], lost, shown(states(MADE)[1])], coherent=True)


def test_only_the_unseen_changes_of_a_mount_that_was_away_for_a_lease_may_be_missing() -> None:
    made, old = history(MADE), shown(states(MADE)[2], 4)
    waited = replace(old, returned=9)
    assert trees.check([*made, waited], coherent=True) == []
    assert trees.check([*made, replace(old, returned=6)], coherent=True), "nobody waited for a lease"
    assert trees.check([*made, shown(states(MADE)[-1], 3.6), waited], coherent=True), "the changes had arrived"
    alive = [Operation(0, 1, "create", "other", [str(at)], None, OK, at / 2, at / 2) for at in range(8, 20)]
    assert trees.check([*made, waited, *alive], coherent=True), "the author was not away"


def test_a_reader_that_is_cut_off_may_not_show_an_old_state() -> None:
    *before, last = history(MADE)
    assert trees.check([*before, replace(last, returned=8), shown(states(MADE)[2], 8.1)], coherent=True)


def test_a_look_reports_old_bytes_behind_an_open_descriptor(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    place = Place(tmp_path, "", keeps_open=True)
    place.path("a").write_bytes(b"n")
    right = place.look(["a"])
    assert place.look(["a"]) == right
    monkeypatch.setattr(os, "pread", lambda *_: b"o")
    assert place.look(["a"]) != right
    place.close()


def test_a_change_that_arrives_during_a_look_does_not_tear_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    place = Place(tmp_path, "")
    place.path("a").touch()

    def rename_meanwhile(path: Path, _name: str) -> bytes:
        if path.name == "a":
            path.rename(place.path("b"))
        return b""

    monkeypatch.setattr(os, "getxattr", rename_meanwhile)
    names, entries = contents_of(place)
    assert names == sorted(entries) == ["", "b"]


def test_a_valid_change_that_is_refused_is_found() -> None:
    refused = Operation(1, 100, "unlink", "d", ["b"], "ENOENT", FAIL, 1000.0, 1000.1)
    for coherent in (True, False):
        assert trees.check([*history(MADE), refused], coherent=coherent)
        assert trees.check([*history(MADE), replace(refused, result="error: ENOTCONN")], coherent=coherent) == []


@pytest.mark.full
@pytest.mark.parametrize("shared", ["", "shared"])
def test_the_calls_do_what_the_checker_expects(tmp_path: Path, shared: str) -> None:
    """On a local file system, looks after every change are coherent."""
    for client in (0, 1):
        (tmp_path / f"client{client}").mkdir()
    root = tmp_path / "client0" / "jepsen"
    (root / "shared").mkdir(parents=True)
    (root / "shared" / "stranger").touch()
    assert mounts(root) == {client: tmp_path / f"client{client}" / "jepsen" for client in (0, 1)}
    file = os.open(tmp_path / "history", os.O_WRONLY | os.O_CREAT)
    hands = Hands(file, 0.0, 0, 0, random.Random(1))
    program, place = Program("d", random.Random(1)), Place(root, "d", shared=shared, keeps_open=True)
    operations: list[Operation] = []
    if not shared:
        assert program.change(hands, place, "mkdir", "").ok
        operations = history(MADE[:1])
    for at in range(1, 300):
        op, value = program.next()
        assert program.change(hands, place, op, *value).ok, (op, value)
        operations.append(Operation(0, 0, op, "d", value, None, OK, at, at + 0.1))
        found = hands.on(1).ask(LOOK, "d", None, partial(place.look, sorted(program.tree)), changes=False)
        operations.append(Operation(1, 100, LOOK, "d", None, found.value, found.kind, at + 0.2, at + 0.3))
    os.close(file)
    place.close()
    assert trees.check(operations, coherent=True) == []
