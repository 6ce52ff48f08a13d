"""The checker of closed files, on constructed histories, and how the workload reads files and logs for it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from jepsen.checkers import kept
from jepsen.checkers.verdict import Undecided
from jepsen.history import FAIL, INFO, OK, Kind, Operation
from jepsen.workloads import closed_files

LOST = "a closed file is in place, or was set aside and named"


def operation(client: int, op: str, key: str = "", value: Any = None, result: Any = None, kind: Kind = OK) -> Operation:
    return Operation(client, 0, op, key, value, result, kind, 0.0, 1.0)


def close(client: int, mark: str, kind: Kind = OK) -> Operation:
    return operation(client, kept.CLOSE, "d/f", mark, kind=kind)


def observation(mark: str | None, client: int = 0) -> Operation:
    return operation(client, kept.LOOK, result={"d/f": mark} if mark else {})


def aside(client: int, mark: str, path: str = "d/f") -> Operation:
    return operation(client, kept.ASIDE, result=[[path, "/somewhere", mark]])


CONFLICT = [close(0, "a"), operation(1, kept.RIVAL, "d/f"), close(1, "b")]
HISTORIES = {
    "in place": ([close(0, "a"), observation("a")], set()),
    "overwritten by its author": ([close(0, "a"), close(0, "b"), observation("b")], set()),
    "set aside": ([*CONFLICT, observation("b"), aside(0, "a")], set()),
    "never acknowledged": ([close(0, "a", INFO), close(1, "b", FAIL), observation(None)], set()),
    "truncated by a write that failed": ([close(0, "a"), close(0, "b", INFO), observation("0 other bytes")], set()),
    "missing": ([close(0, "a"), observation(None)], {LOST}),
    "empty": ([close(0, "a"), observation("0 other bytes")], {LOST}),
    "an older version": ([close(0, "a"), close(0, "b"), observation("a")], {LOST}),
    "gone after a refused open": ([close(0, "a"), close(0, "b", FAIL), observation(None)], {LOST}),
    "only on its own mount": ([close(0, "a"), observation("a"), observation(None, 1)], {LOST}),
    "dropped in a conflict": ([*CONFLICT, observation("b")], {LOST}),
    "the rival's is overwritten": ([*CONFLICT, observation("a")], {LOST}),
    "set aside with other contents": ([*CONFLICT, observation("b"), aside(0, "3 other bytes")], {LOST}),
    "named by another mount": ([*CONFLICT, observation("b"), aside(1, "a")], {LOST}),
    "named by another path": ([*CONFLICT, observation("b"), aside(0, "a", "d/g")], {LOST}),
    "not at the named place": ([*CONFLICT, observation("b"), aside(0, kept.MISSING)], {LOST, "the log names the right place"}),
    "set aside without a conflict": ([close(0, "a"), observation(None), aside(0, "a")], {"only a conflict sets a file aside"}),
}


@pytest.mark.parametrize("name", HISTORIES)
def test_the_closed_file_checker_reports_exactly_the_violated_laws(name: str) -> None:
    history, laws = HISTORIES[name]
    assert {violation.law for violation in kept.check(history)} == laws


def test_the_closed_file_checker_is_undecided_without_a_final_read() -> None:
    with pytest.raises(Undecided):
        kept.check([close(0, "a")])


def test_set_aside_files_are_found_through_the_log_of_the_mount(tmp_path: Path) -> None:
    whole = closed_files._contents("0-1-2:100")
    (tmp_path / "a b").write_bytes(whole)
    (tmp_path / "short").write_bytes(whole[:50])
    lines = [f"12:00 [warning] set aside /d/f as {tmp_path}/{name}: why: so\n" for name in ("a b", "short", "none")]
    (tmp_path / "log").write_text("".join(lines))
    set_aside = closed_files._set_aside_files(tmp_path / "log")
    assert [(path, mark) for path, _, mark in set_aside] == [
        ("d/f", mark) for mark in ("0-1-2:100", "50 other bytes", kept.MISSING)
    ]
