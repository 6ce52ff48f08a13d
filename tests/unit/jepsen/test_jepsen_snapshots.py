"""The checker of snapshots, on constructed histories, and how the workload reads a snapshot for it."""

from __future__ import annotations

from dataclasses import replace
from math import inf
from pathlib import Path
from typing import Any

import pytest

from jepsen.checkers import snapshots, trees
from jepsen.checkers.elections import ELECTION
from jepsen.checkers.snapshots import COMPLETE, CONSTANT, KEPT, NOT_LATER, WHOLE
from jepsen.checkers.verdict import Undecided
from jepsen.history import FAIL, INFO, NEMESIS, OK, Kind, Operation
from jepsen.workloads.snapshots import contents_of


def operation(
    at: float, op: str, key: str, value: Any = None, result: Any = None, kind: Kind = OK, client: int = 0
) -> Operation:
    return Operation(client, 0, op, key, value, result, kind, at, inf if kind == INFO else at + 0.01)


def create(at: float, duration: float = 0.01, kind: Kind = OK) -> Operation:
    return replace(operation(at, snapshots.CREATE, "s", kind=kind, client=1), returned=inf if kind == INFO else at + duration)


def read(*files: str, at: float = 20) -> Operation:
    entries = {"": [trees.DIRECTORY, None, None, []], **{name: [trees.FILE, 0, None, []] for name in files}}
    return operation(at, snapshots.READ, "s", result=[["d"], {"d": [sorted(entries), entries]}], client=1)


def listed(*names: str) -> Operation:
    return operation(30, snapshots.LIST, "", result=list(names))


#: The invariant: there is no `b` without `a`.
CHANGES = [operation(1.0, "mkdir", "d", [""]), operation(1.2, "create", "d", ["a"]), operation(1.4, "create", "d", ["b"])]
SYNCED = operation(1.3, trees.SYNC, "d", [""])
DIED = operation(1.5, "mkdir", "e", [""], "error: ENOTCONN", INFO)
ELECTED = operation(1.5, ELECTION, "", client=NEMESIS)
LATER_CHANGES = [operation(at / 2, "mkdir", f"other{at}", [""]) for at in range(3, 20)]
WITH_OTHERS = operation(20, snapshots.READ, "s", result=[["d", "other3"], read("a").result[1]])
DELETED = operation(25, snapshots.DELETE, "s")
HISTORIES = {
    "after everything": ([create(2), read("a", "b"), read("a", "b", at=21), listed("s")], set()),
    "between two changes": ([create(1.3), read("a")], set()),
    "during a change, without it": ([create(1.405), read("a")], set()),
    "during a change, with it": ([create(1.3, 0.2), read("a", "b")], set()),
    "created at an unknown time": ([create(1.1, kind=INFO), read("a", "b"), listed("s")], set()),
    "the second file without the first": ([create(1.1, 1), read("b")], {WHOLE}),
    "without a closed file": ([create(2), read("a")], {COMPLETE}),
    "without a directory": ([create(2), operation(20, snapshots.READ, "s", result=[[], {}])], {COMPLETE}),
    "with a later file": ([create(1.3), read("a", "b")], {NOT_LATER}),
    "changed": ([create(1.3, 0.2), read("a"), read("a", "b", at=21)], {CONSTANT}),
    "only the mount died": ([DIED, create(2), read("a")], {COMPLETE}),
    "the mount and the leader died": ([DIED, ELECTED, create(2), read()], set()),
    "the mount died after a sync": ([SYNCED, DIED, ELECTED, create(2), read("a")], set()),
    "without what a dead mount had synced": ([SYNCED, DIED, ELECTED, create(2), read()], {COMPLETE}),
    "out of order, although the mount died": ([DIED, ELECTED, create(2), read("b")], {WHOLE}),
    "only the mount was cut off": ([create(2, 5), read("a")], {COMPLETE}),
    "the mount was cut off with the leader": ([ELECTED, create(2, 5), read("a")], set()),
    "slow, but the mount was there": ([*LATER_CHANGES, ELECTED, create(1.52, 5), WITH_OTHERS], {COMPLETE}),
    "deleted": ([create(2), read("a", "b"), DELETED, listed()], set()),
    "perhaps deleted": ([create(2), read("a", "b"), operation(25, snapshots.DELETE, "s", kind=INFO), listed()], set()),
    "lost": ([create(2), read("a", "b"), listed()], {KEPT}),
    "back after its deletion": ([create(2), read("a", "b"), DELETED, listed("s")], {KEPT}),
    "there although it was refused": ([create(2, kind=FAIL), read("a", "b"), listed("s")], {KEPT}),
}


@pytest.mark.parametrize("name", HISTORIES)
def test_the_snapshot_checker_reports_exactly_the_violated_laws(name: str) -> None:
    history, laws = HISTORIES[name]
    operations = sorted([*CHANGES, *history], key=lambda op: op.called)
    assert {violation.law for violation in snapshots.check(operations)} == laws


def test_the_snapshot_checker_is_undecided_without_a_read() -> None:
    with pytest.raises(Undecided):
        snapshots.check([*CHANGES, create(2)])


def test_the_snapshot_workload_reads_only_the_newest_directories_of_each_writer(tmp_path: Path) -> None:
    keys = ["0-1-1.000008", "0-1-1.000009", "0-1-1.000010", "1-1-1.000000"]
    for key in keys:
        (tmp_path / key).mkdir()
        (tmp_path / key / "a").write_text("xxy")
    names, contents = contents_of(tmp_path)
    assert (names, list(contents)) == (keys, keys[1:])
    assert contents[keys[1]][1]["a"][3] == [["x", 2], ["y", 1]]
