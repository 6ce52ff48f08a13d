"""The result of applying a rule to a fact."""

from __future__ import annotations

import enum
from collections.abc import Iterator
from typing import Final, NamedTuple

#: Begins the text of a warning that the summary must repeat.
CANNOT_MOUNT: Final = "this user cannot mount"


class Status(enum.StrEnum):
    PROBLEM = "problem"
    WARNING = "warning"
    SKIPPED = "skipped"
    OK = "ok"


class Verdict(NamedTuple):
    """A rule's result.

    `advice` says what to change. `down` means that the cluster accepts no writes. `silent` names the unresponsive node that
    causes the problem.
    """

    status: Status
    text: str
    advice: str = ""
    down: bool = False
    silent: str | None = None


Verdicts = Iterator[Verdict]


def ok(text: str) -> Verdict:
    return Verdict(Status.OK, text)


def skipped(reason: str) -> Verdict:
    return Verdict(Status.SKIPPED, reason)


def warning(text: str, advice: str) -> Verdict:
    return Verdict(Status.WARNING, text, advice)


def problem(text: str, advice: str, *, down: bool = False, silent: str | None = None) -> Verdict:
    return Verdict(Status.PROBLEM, text, advice, down, silent)
