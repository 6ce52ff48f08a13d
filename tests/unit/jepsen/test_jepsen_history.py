"""Writing and reading histories, including truncated ones, and the resulting summary, report page and exit code."""

from __future__ import annotations

import errno
import json
import os
import random
from pathlib import Path

import pytest

from jepsen import history
from jepsen.__main__ import main
from jepsen.history import FAIL, INFO, NEMESIS, OK, Event, HistoryError
from jepsen.run import Plan
from jepsen.summary import longest_gap
from jepsen.workloads.workload import Recorder

ABOUT = {
    "workload": "numbers",
    "nemesis": "kill-leader",
    "seed": 7,
    "seconds": 4.0,
    "defect": "",
    "command": "again",
    "problems": [],
}


def make_events(*results: int) -> list[Event]:
    """Return the events of one file creation per second, and of a fault from 1.5 s to 2.5 s."""
    events = [Event(NEMESIS, 0, "invoke", "kill leader", "", None, 1.5), Event(NEMESIS, 0, OK, "kill leader", "", "n1", 2.5)]
    for second, number in enumerate(results):
        events.append(Event(0, 0, "invoke", "make", f"f{second}", None, second))
        events.append(Event(0, 0, OK, "make", f"f{second}", number, second + 0.25))
    return events


def test_a_history_round_trips_through_its_file(tmp_path: Path) -> None:
    history.write(tmp_path / "h", ABOUT, [*make_events(5, 6), Event(1, 3, "invoke", "make", "<lost>", None, 9.0)])
    loaded = history.read(tmp_path / "h")
    assert [(operation.key, operation.result, operation.kind) for operation in loaded.operations] == [
        ("f0", 5, OK),
        ("f1", 6, OK),
        ("<lost>", "no answer", INFO),
    ]
    assert not loaded.operations[-1].is_determinate
    assert [(fault.op, fault.result, fault.called, fault.returned) for fault in loaded.faults] == [
        ("kill leader", "n1", 1.5, 2.5)
    ]
    assert loaded.about["seed"] == 7


def test_a_truncated_last_line_is_ignored_and_other_bad_lines_are_refused() -> None:
    lines = [event.line() + "\n" for event in make_events(5)]
    assert len(history.read_events([*lines, lines[0][:30]], "x")) == len(lines)
    for wrong in ([lines[0][:30] + "\n", *lines], ["[]\n"], [lines[0].replace("invoke", "maybe")]):
        with pytest.raises(HistoryError, match="event 1"):
            history.read_events(wrong, "x")


def test_unpaired_invocations_and_completions_are_refused() -> None:
    invocation, completion = make_events(5)[2:]
    for events in ([completion], [invocation, invocation], [invocation, completion, completion]):
        with pytest.raises(HistoryError):
            history.pair(events)


def test_jepsen_report_writes_result_files_but_jepsen_check_does_not(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "history.jsonl"
    history.write(file, ABOUT, make_events(5, 6, 7, 8))
    assert main(["check", str(file)]) == 0
    assert not (tmp_path / "summary.json").exists()
    file.unlink()
    history.write(file, ABOUT, make_events(5, 6, 5, 8))
    assert main(["report", str(tmp_path)]) == 1
    assert "numbers are unique: f0 and f2 both got 5" in capsys.readouterr().out
    summary = json.loads((tmp_path / "summary.json").read_text())
    assert (summary["verdict"], summary["operations"], summary["seed"]) == ("violation", {"ok": 4, "fail": 0, "info": 0}, 7)
    (fault,) = summary["faults"]
    assert fault["gap_s"] == 1.0
    assert fault["p99_before_ms"] == 250
    page = (tmp_path / "report.html").read_text()
    assert "f0 and f2 both got 5" in page
    assert "kill leader" in page
    assert "http" not in page.replace("http-equiv", ""), "the page needs nothing from elsewhere"


def test_check_exits_with_2_for_a_missing_or_invalid_history(tmp_path: Path) -> None:
    (tmp_path / "x").write_text("hello\n")
    assert main(["check", str(tmp_path / "x")]) == 2
    assert main(["check", str(tmp_path / "none")]) == 2


def test_the_checker_reports_an_error_that_reaches_a_program_as_a_violation(tmp_path: Path) -> None:
    failed = [Event(0, 1, "invoke", "make", "f", None, 3.0), Event(0, 1, INFO, "make", "f", "error: EIO", 3.5)]
    history.write(tmp_path / "h", ABOUT, [*make_events(5), *failed])
    assert main(["check", str(tmp_path / "h")]) == 1
    history.write(tmp_path / "client", {**ABOUT, "nemesis": "kill-client"}, [*make_events(5), *failed])
    assert main(["check", str(tmp_path / "client")]) == 0


def test_a_problem_recorded_by_the_harness_is_a_violation(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    history.write(tmp_path / "h", {**ABOUT, "problems": ["n2 has another state"]}, make_events(5))
    assert main(["check", str(tmp_path / "h")]) == 1
    assert "n2 has another state" in capsys.readouterr().out


def test_a_history_without_a_successful_operation_is_undecided(tmp_path: Path) -> None:
    history.write(tmp_path / "h", ABOUT, [])
    assert main(["check", str(tmp_path / "h")]) == 3


def test_a_jepsen_run_cannot_pass_if_no_fault_took_effect(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """One effective fault is enough for a run to count. A violation is reported even without any."""
    idle = [Event(NEMESIS, 0, kind, "cut leader", "", value, at) for kind, value, at in (("invoke", None, 3), (FAIL, "n1", 4))]
    operations = make_events(5, 6, 7, 8)[2:]
    history.write(tmp_path / "idle", ABOUT, [*operations, *idle])
    assert main(["check", str(tmp_path / "idle")]) == 3
    assert "no fault took effect" in capsys.readouterr().out
    history.write(tmp_path / "both", ABOUT, [*make_events(5, 6, 7, 8), *idle])
    assert main(["check", str(tmp_path / "both")]) == 0
    assert "1 faults, 1 without effect" in capsys.readouterr().out
    history.write(tmp_path / "wrong", ABOUT, [*make_events(5, 5)[2:], *idle])
    assert main(["check", str(tmp_path / "wrong")]) == 1


@pytest.mark.parametrize(
    ("number", "kind", "recorded"),
    [(errno.ENOENT, FAIL, "ENOENT"), (errno.ETIMEDOUT, INFO, "ETIMEDOUT"), (errno.EIO, INFO, "error: EIO")],
)
def test_errors_are_recorded_as_failed_indeterminate_or_unexpected(
    tmp_path: Path, number: int, kind: str, recorded: str
) -> None:
    """Only an expected refusal proves that nothing has changed. After any other error, the outcome is unknown."""

    def refuse() -> None:
        raise OSError(number, "no")

    file = os.open(tmp_path / "events", os.O_WRONLY | os.O_CREAT)
    try:
        recorder = Recorder(file, 0.0, client=0, process=1, rng=random.Random(1))
        answer = recorder.invoke("make", "f", None, refuse, (errno.ENOENT,), doubts=(errno.ETIMEDOUT,))
    finally:
        os.close(file)
    assert answer == (kind, recorded)
    assert recorder.process == (1 if kind == FAIL else 1001), "who has no answer asks nothing more"


def test_longest_gap_measures_the_time_between_successes() -> None:
    returns = [0.0, 1.0, 5.0, 5.5]
    assert longest_gap(returns, 0.5, 5.2) == 4.0
    assert longest_gap(returns, 2.0, 3.0) == 3.0, "the fault lasted until the next success"
    assert longest_gap([], 0.0, 3.0) == 0.0


def test_a_plan_gives_the_command_that_reproduces_it() -> None:
    assert Plan("names", "freeze", seed=3).command() == "python -m jepsen run names freeze --seed 3"
    assert Plan("names", seconds=5, defect="x").command() == "python -m jepsen run names none --seed 0 --seconds 5 --defect x"


@pytest.mark.parametrize(
    ("proxied", "code"),
    [
        ([(0.5, 0, "n2"), (2.5, 0, "n2")], 0),
        ([], 3),
        ([(0.5, 1, "n2"), (2.5, 1, "n2")], 3),  # that mount did nothing
        ([(0.5, 0, "n2"), (2.5, 1, "n2")], 3),  # the mount has left the proxy
    ],
)
def test_a_jepsen_run_with_proxies_is_undecided_if_no_proxy_served_a_mount(
    tmp_path: Path, proxied: list[object], code: int
) -> None:
    history.write(tmp_path / "h", {**ABOUT, "proxied": proxied}, make_events(5, 6, 7, 8))
    assert main(["check", str(tmp_path / "h")]) == code
