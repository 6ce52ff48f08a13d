"""The checker of restores accepts each recent prefix of a history, and nothing else."""

from __future__ import annotations

from dataclasses import replace
from math import inf

import pytest

from jepsen.checkers.restored import CLEAR, EMPTY, INTACT, LOOK, PREFIX, SURVIVES, WHOLE, WRITE, check
from jepsen.checkers.verdict import Undecided
from jepsen.history import INFO, NEMESIS, OK, Operation


def ok_operation(op: str, key: str, called: float, duration: float = 0.5) -> Operation:
    return Operation(0, 0, op, key, None, None, OK, called, called + duration)


LOSS = replace(ok_operation("lose cluster", "", 20, 10), client=NEMESIS)
HISTORY = [
    ok_operation(WRITE, "old", 1),
    ok_operation(WRITE, "a", 15),
    ok_operation(CLEAR, "old", 17),
    ok_operation(WRITE, "beside", 17.2),
    replace(ok_operation(WRITE, "unanswered", 19.9), kind=INFO, returned=inf),
    LOSS,
    ok_operation(WRITE, "after", 29),  # a mount works before the harness has noted the end of the fault
]


def laws(history: list[Operation], **files: str) -> list[str]:
    return [violation.law for violation in check([*history, replace(ok_operation(LOOK, "", 40), result=files)])]


@pytest.mark.parametrize(
    "files",
    [
        {"old": WHOLE},
        {"old": WHOLE, "a": WHOLE},
        {"old": EMPTY, "a": WHOLE},
        {"old": WHOLE, "a": WHOLE, "beside": WHOLE},
        {"old": EMPTY, "a": WHOLE, "beside": WHOLE, "unanswered": WHOLE},
    ],
)
def test_the_restore_checker_accepts_a_recent_prefix_of_the_history(files: dict[str, str]) -> None:
    assert laws(HISTORY, after=WHOLE, **files) == []


@pytest.mark.parametrize(
    ("files", "law"),
    [
        ({"after": WHOLE}, SURVIVES),
        ({"old": WHOLE}, SURVIVES),
        ({"old": EMPTY, "after": WHOLE}, PREFIX),
        ({"old": WHOLE, "a": WHOLE, "beside": WHOLE, "unanswered": WHOLE, "after": WHOLE}, PREFIX),
        ({"old": "EIO", "after": WHOLE}, INTACT),
        ({"old": WHOLE, "a": EMPTY, "after": WHOLE}, INTACT),
        ({"old": WHOLE, "invented": WHOLE, "after": WHOLE}, INTACT),
    ],
)
def test_the_restore_checker_detects_each_kind_of_violation(files: dict[str, str], law: str) -> None:
    assert laws(HISTORY, **files) == [law]


def test_the_restore_checker_is_undecided_if_no_write_had_to_survive() -> None:
    with pytest.raises(Undecided):
        laws([ok_operation(WRITE, "a", 15), LOSS])
