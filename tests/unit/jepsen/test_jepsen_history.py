"""Histories on disk and back, what a crash leaves of them, and what is made of one: the summary, the page, the exit code."""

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
from jepsen.workloads.workload import Hands

ABOUT = {
    "workload": "numbers",
    "nemesis": "kill-leader",
    "seed": 7,
    "seconds": 4.0,
    "defect": "",
    "command": "again",
    "problems": [],
}


def made(*results: int) -> list[Event]:
    """A file a second, with a fault from 1.5 to 2.5."""
    events = [Event(NEMESIS, 0, "invoke", "kill leader", "", None, 1.5), Event(NEMESIS, 0, OK, "kill leader", "", "n1", 2.5)]
    for second, number in enumerate(results):
        events.append(Event(0, 0, "invoke", "make", f"f{second}", None, second))
        events.append(Event(0, 0, OK, "make", f"f{second}", number, second + 0.25))
    return events


def test_a_history_comes_back(tmp_path: Path) -> None:
    history.write(tmp_path / "h", ABOUT, [*made(5, 6), Event(1, 3, "invoke", "make", "<lost>", None, 9.0)])
    found = history.read(tmp_path / "h")
    assert [(one.key, one.result, one.kind) for one in found.operations] == [
        ("f0", 5, OK),
        ("f1", 6, OK),
        ("<lost>", "no answer", INFO),
    ]
    assert not found.operations[-1].known
    assert [(one.op, one.result, one.called, one.returned) for one in found.faults] == [("kill leader", "n1", 1.5, 2.5)]
    assert found.about["seed"] == 7


def test_a_line_that_was_cut_off_is_left_out() -> None:
    lines = [event.line() + "\n" for event in made(5)]
    assert len(history.read_events([*lines, lines[0][:30]], "x")) == len(lines)
    for wrong in ([lines[0][:30] + "\n", *lines], ["[]\n"], [lines[0].replace("invoke", "maybe")]):
        with pytest.raises(HistoryError, match="event 1"):
            history.read_events(wrong, "x")


def test_answers_without_questions_are_refused() -> None:
    asked, told = made(5)[2:]
    for events in ([told], [asked, asked], [asked, told, told]):
        with pytest.raises(HistoryError):
            history.pair(events)


def test_check_and_report(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "history.jsonl"
    history.write(file, ABOUT, made(5, 6, 7, 8))
    assert main(["check", str(file)]) == 0
    assert not (tmp_path / "summary.json").exists()
    file.unlink()
    history.write(file, ABOUT, made(5, 6, 5, 8))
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


def test_what_is_no_history_is_refused(tmp_path: Path) -> None:
    (tmp_path / "x").write_text("hello\n")
    assert main(["check", str(tmp_path / "x")]) == 2
    assert main(["check", str(tmp_path / "none")]) == 2


def test_an_error_that_reaches_a_program_is_a_violation(tmp_path: Path) -> None:
    failed = [Event(0, 1, "invoke", "make", "f", None, 3.0), Event(0, 1, INFO, "make", "f", "error: EIO", 3.5)]
    history.write(tmp_path / "h", ABOUT, [*made(5), *failed])
    assert main(["check", str(tmp_path / "h")]) == 1
    history.write(tmp_path / "client", {**ABOUT, "nemesis": "kill-client"}, [*made(5), *failed])
    assert main(["check", str(tmp_path / "client")]) == 0


def test_what_the_harness_found_is_a_violation(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    history.write(tmp_path / "h", {**ABOUT, "problems": ["n2 has another state"]}, made(5))
    assert main(["check", str(tmp_path / "h")]) == 1
    assert "n2 has another state" in capsys.readouterr().out


def test_nothing_that_succeeded_proves_nothing(tmp_path: Path) -> None:
    history.write(tmp_path / "h", ABOUT, [])
    assert main(["check", str(tmp_path / "h")]) == 3


def test_a_fault_without_effect_does_not_count(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """One that had an effect is enough for a run; one that says what is wrong is always heard."""
    idle = [Event(NEMESIS, 0, kind, "cut leader", "", value, at) for kind, value, at in (("invoke", None, 3), (FAIL, "n1", 4))]
    operations = made(5, 6, 7, 8)[2:]
    history.write(tmp_path / "idle", ABOUT, [*operations, *idle])
    assert main(["check", str(tmp_path / "idle")]) == 3
    assert "no fault took effect" in capsys.readouterr().out
    history.write(tmp_path / "both", ABOUT, [*made(5, 6, 7, 8), *idle])
    assert main(["check", str(tmp_path / "both")]) == 0
    assert "1 faults, 1 without effect" in capsys.readouterr().out
    history.write(tmp_path / "wrong", ABOUT, [*made(5, 5)[2:], *idle])
    assert main(["check", str(tmp_path / "wrong")]) == 1


@pytest.mark.parametrize(
    ("number", "kind", "said"),
    [(errno.ENOENT, FAIL, "ENOENT"), (errno.ETIMEDOUT, INFO, "ETIMEDOUT"), (errno.EIO, INFO, "error: EIO")],
)
def test_what_an_error_says_of_a_change(tmp_path: Path, number: int, kind: str, said: str) -> None:
    """Nothing was changed, nobody knows, or nobody expected it."""

    def refuse() -> None:
        raise OSError(number, "no")

    file = os.open(tmp_path / "events", os.O_WRONLY | os.O_CREAT)
    try:
        hands = Hands(file, 0.0, client=0, process=1, rng=random.Random(1))
        answer = hands.ask("make", "f", None, refuse, (errno.ENOENT,), doubts=(errno.ETIMEDOUT,))
    finally:
        os.close(file)
    assert answer == (kind, said)
    assert hands.process == (1 if kind == FAIL else 1001), "who has no answer asks nothing more"


def test_gaps() -> None:
    returns = [0.0, 1.0, 5.0, 5.5]
    assert longest_gap(returns, 0.5, 5.2) == 4.0
    assert longest_gap(returns, 2.0, 3.0) == 3.0, "the fault lasted until the next success"
    assert longest_gap([], 0.0, 3.0) == 0.0


def test_the_command_repeats_the_plan() -> None:
    assert Plan("names", "freeze", seed=3).command() == "python -m jepsen run names freeze --seed 3"
    assert Plan("names", seconds=5, defect="x").command() == "python -m jepsen run names none --seed 0 --seconds 5 --defect x"


@pytest.mark.parametrize(
    ("proxied", "code"),
    [
        ([(0.5, 0, "n2"), (2.5, 0, "n2")], 0),
        ([], 3),
        ([(0.5, 1, "n2"), (2.5, 1, "n2")], 3),  # that mount did nothing
        ([(0.5, 0, "n2"), (2.5, 1, "n2")], 3),  # it has left
    ],
)
def test_a_run_with_mounts_on_all_nodes_needs_a_proxy_that_served(tmp_path: Path, proxied: list[object], code: int) -> None:
    history.write(tmp_path / "h", {**ABOUT, "proxied": proxied}, made(5, 6, 7, 8))
    assert main(["check", str(tmp_path / "h")]) == code
