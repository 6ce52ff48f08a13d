"""What a rule says about a fact."""

from __future__ import annotations

import enum
from collections.abc import Iterator
from typing import NamedTuple


class Status(enum.StrEnum):
    PROBLEM = "problem"
    WARNING = "warning"
    SKIPPED = "skipped"
    OK = "ok"


class Verdict(NamedTuple):
    """A rule's result. `advice`: what to change. `down`: no writes are accepted. `silent`: the node that is the problem."""

    status: Status
    text: str
    advice: str = ""
    down: bool = False
    silent: str | None = None


Verdicts = Iterator[Verdict]


def ok(text: str) -> Verdict:
    return Verdict(Status.OK, text)


def skipped(why: str) -> Verdict:
    return Verdict(Status.SKIPPED, why)


def warning(text: str, advice: str) -> Verdict:
    return Verdict(Status.WARNING, text, advice)


def problem(text: str, advice: str, *, down: bool = False, silent: str | None = None) -> Verdict:
    return Verdict(Status.PROBLEM, text, advice, down, silent)
