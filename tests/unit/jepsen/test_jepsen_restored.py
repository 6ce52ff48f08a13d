"""The checker of restores accepts each recent prefix of a history, and nothing else."""

from __future__ import annotations

from dataclasses import replace
from math import inf

import pytest

from jepsen.checkers.restored import CLEAR, EMPTY, INTACT, LOOK, PREFIX, SURVIVES, WHOLE, WRITE, check
from jepsen.checkers.verdict import Undecided
from jepsen.history import INFO, NEMESIS, OK, Operation


def done(op: str, key: str, called: float, took: float = 0.5) -> Operation:
    return Operation(0, 0, op, key, None, None, OK, called, called + took)


LOSS = replace(done("lose cluster", "", 20, 10), client=NEMESIS)
HISTORY = [
    done(WRITE, "old", 1),
    done(WRITE, "a", 15),
    done(CLEAR, "old", 17),
    done(WRITE, "beside", 17.2),
    replace(done(WRITE, "unanswered", 19.9), kind=INFO, returned=inf),
    LOSS,
    done(WRITE, "after", 29),  # a mount works before the harness has noted the end of the fault
]


def laws(history: list[Operation], **files: str) -> list[str]:
    return [one.law for one in check([*history, replace(done(LOOK, "", 40), result=files)])]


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
def test_a_recent_prefix_passes(files: dict[str, str]) -> None:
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
def test_each_violation_is_found(files: dict[str, str], law: str) -> None:
    assert laws(HISTORY, **files) == [law]


def test_a_run_that_could_lose_everything_decides_nothing() -> None:
    with pytest.raises(Undecided):
        laws([done(WRITE, "a", 15), LOSS])
