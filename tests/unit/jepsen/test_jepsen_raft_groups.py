"""The harness with several Raft groups: the initial placement of volumes, and the laws about junctions, moves and
lost groups.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from jepsen.history import FAIL, NEMESIS, OK, History, Kind, Operation
from jepsen.judge import PASS, UNDECIDED, judge
from jepsen.run import Plan, crashes, hosts, suits
from jepsen.workloads import junctions


def ok_operation(op: str, key: str, result: Any, at: float = 0.0, client: int = 0) -> Operation:
    return Operation(client, 0, op, key, None, result, OK, at, at + 0.01)


def fault(op: str, lost: list[str] | None = None, kind: Kind = OK) -> Operation:
    return Operation(NEMESIS, 0, op, "", lost, "", kind, 5.0, 20.0)


def history(workload: str, nemesis: str, operations: Sequence[Operation], *faults: Operation) -> History:
    return History({"workload": workload, "nemesis": nemesis, "problems": []}, tuple(operations), faults)


def laws(recorded: History) -> list[str]:
    return [violation.law for violation in judge(recorded).violations]


def steady(key: str, client: int = 0, silent: range = range(0)) -> list[Operation]:
    """Return one successful operation for each second that is not in `silent`."""
    return [ok_operation("make", f"{key}{at}", f"{key}{client}-{at}", at, client) for at in range(25) if at not in silent]


def test_jepsen_plans_spread_their_volumes_over_the_raft_groups() -> None:
    assert [(volume.name, volume.group) for volume in hosts(Plan("names")).volumes] == [("main", 1)]
    assert {volume.group for volume in hosts(Plan("junctions")).volumes} == {1, 2, 3}
    assert {hosts(Plan("names", "move", seed)).volumes[0].group for seed in range(3)} == {1, 2, 3}
    assert hosts(Plan("calls", groups=2)).volumes[0].group == 1
    assert not suits("calls", "move")


def test_an_inode_number_used_in_two_volumes_is_a_violation() -> None:
    creations = [ok_operation("make", "main/numbers/a", 7), ok_operation("make", "second/numbers/a", 8)]
    assert laws(history("junctions", "none", creations)) == []
    assert laws(history("junctions", "none", [*creations, ok_operation("make", "third/numbers/b", 7)])) == [
        "numbers are unique"
    ]


def test_the_junctions_workload_runs_the_other_checkers_on_each_volume() -> None:
    [violation] = judge(history("junctions", "none", [ok_operation("keep", "third/unlinked/a", False)])).violations
    assert violation.what.startswith("in third: a has other contents")


@pytest.mark.parametrize("result", [["no error"], ["EXDEV", 2, False], ["EXDEV", 1, True]])
def test_the_checker_reports_a_link_across_a_junction_as_a_violation(result: list[Any]) -> None:
    assert laws(history("junctions", "none", [ok_operation("link", "across/main/third", ["EXDEV", 1, False])])) == []
    assert laws(history("junctions", "none", [ok_operation("link", "across/main/third", result)])) == [
        "nothing crosses a junction"
    ]


@pytest.mark.parametrize("op", ["rename", "link", "rename-directory"])
def test_the_junction_crossing_probe_succeeds_within_one_file_system(tmp_path: Path, op: str) -> None:
    assert junctions.try_across(op, tmp_path / "a", tmp_path / "b") == ["no error"]


def test_only_the_volumes_of_a_lost_group_may_stall() -> None:
    operations = [*steady("main/numbers/"), *steady("main/numbers/", 1), *steady("second/numbers/")]
    operations += steady("second/numbers/", 1, silent=range(8, 16))
    assert laws(history("junctions", "lose-group", operations, fault("kill group", ["second"]))) == []
    for lost in ([], ["main"]):
        [violation] = judge(history("junctions", "lose-group", operations, fault("kill group", lost))).violations
        assert violation.what == "nothing succeeded in second on client 1 for 9.0 s"


def test_the_checker_accepts_a_stalled_volume_only_if_its_raft_group_is_down() -> None:
    operations = steady("a", silent=range(5, 21))
    assert laws(history("numbers", "lose-group", operations, fault("kill group", ["main"]))) == []
    assert laws(history("numbers", "kill-all", operations, fault("kill all"))) == []
    assert laws(history("numbers", "lose-group", operations, fault("kill group", []))) == [
        "the volumes of other groups keep working"
    ]


def test_a_jepsen_mixed_moves_run_is_undecided_without_a_move_and_another_fault() -> None:
    def verdict(move: Kind, other: Kind) -> str:
        return judge(
            history("numbers", "mixed-moves", steady("a"), fault("move", kind=move), fault("kill", kind=other))
        ).verdict

    assert [verdict(OK, OK), verdict(FAIL, OK), verdict(OK, FAIL)] == [PASS, UNDECIDED, UNDECIDED]


def test_a_server_crash_caused_by_a_bug_is_detected_in_its_log(tmp_path: Path) -> None:
    """Regression: a server crashed during a move, and the run still passed."""
    (tmp_path / "n1.log").write_text("keelfs: the server failed: OSError: [Errno 30] Read-only file system\n")
    (tmp_path / "n2.log").write_text("serving\nkeelfs: the server failed: TypeError: takes 1 argument\nserving\n")
    assert crashes(tmp_path) == ["n2: the server failed: TypeError: takes 1 argument"]
