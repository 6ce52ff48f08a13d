"""Histories: what every client asked, when, and what it was told. One JSON object a line, so a crash loses no more than one.

    {"client":0,"process":3,"kind":"invoke","op":"set","key":"f1/a","value":7,"at":12.345678}
    {"client":0,"process":3,"kind":"ok","op":"set","key":"f1/a","value":null,"at":12.351902}

Rules:
- `invoke` is written before the system call, the answer after it, so an operation took effect between the two, if at all.
- `ok`: it took effect, or it is a question and this is the answer. `fail`: it certainly changed nothing. `info`: nobody knows;
  it may take effect at any later time, so its process does nothing more and another one goes on in its place.
- `at` is the machine's monotonic clock, in seconds since the run began: all clients are on one machine.
- Faults are operations of the client `NEMESIS`: from `invoke` until `ok` the fault is there. After `fail` it was none: nothing
  came of it. The value of its `invoke` may be a list of volumes: then it promises that all others keep working.

The first line of a file says what was run: workload, nemesis, seed, versions.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from math import inf
from pathlib import Path
from typing import Any, Final, Literal

from jepsen.errors import HarnessError

INVOKE: Final = "invoke"
OK: Final = "ok"
FAIL: Final = "fail"
INFO: Final = "info"
NEMESIS: Final = -1
FORMAT: Final = 1

Kind = Literal["invoke", "ok", "fail", "info"]
KINDS: Final[tuple[Kind, ...]] = ("invoke", "ok", "fail", "info")


class HistoryError(HarnessError):
    """A file that is no history, with the line that is wrong."""


@dataclass(frozen=True, slots=True)
class Event:
    """One line. `client` is the mount, `process` one of the programs on it."""

    client: int
    process: int
    kind: Kind
    op: str
    key: str
    value: Any
    at: float

    def line(self) -> str:
        return json.dumps(asdict(self) | {"at": round(self.at, 6)}, separators=(",", ":"))


@dataclass(frozen=True, slots=True)
class Operation:
    """A question with its answer. `returned` is infinite when the outcome is not known."""

    client: int
    process: int
    op: str
    key: str
    value: Any
    result: Any
    kind: Kind  # never INVOKE
    called: float
    returned: float

    @property
    def known(self) -> bool:
        return self.returned != inf

    def __str__(self) -> str:
        until = f"{self.returned:.6f}" if self.known else "?"
        answer = json.dumps(self.result) if self.kind == OK else self.kind
        return (
            f"{self.called:.6f} .. {until}  client {self.client} process {self.process}: "
            f"{self.op} {self.key} {json.dumps(self.value)} -> {answer}"
        )


@dataclass(frozen=True, slots=True)
class History:
    """`about`: the first line. `operations` by the time of their call, `faults` those of the nemesis."""

    about: dict[str, Any]
    operations: tuple[Operation, ...]
    faults: tuple[Operation, ...]


def pair(events: Iterable[Event]) -> list[Operation]:
    """Operations by the time of their call; `fail` and `info` have no result but the reason. Raises HistoryError."""
    made: list[Operation] = []
    open_: dict[tuple[int, int], Event] = {}
    for event in sorted(events, key=lambda event: event.at):
        who = event.client, event.process
        if event.kind == INVOKE:
            if who in open_:
                raise HistoryError(f"process {event.process} asks {event.op!r} and has no answer to {open_[who].op!r}")
            open_[who] = event
            continue
        asked = open_.pop(who, None)
        if asked is None or asked.op != event.op:
            raise HistoryError(f"process {event.process} is told of {event.op!r}, which it has not asked")
        made.append(_operation(asked, event.kind, event.value, inf if event.kind == INFO else event.at))
    made += [_operation(asked, INFO, "no answer", inf) for asked in open_.values()]
    return sorted(made, key=lambda operation: operation.called)


def _operation(asked: Event, kind: Kind, result: Any, returned: float) -> Operation:
    return Operation(asked.client, asked.process, asked.op, asked.key, asked.value, result, kind, asked.at, returned)


def write(path: Path, about: dict[str, Any], events: Iterable[Event]) -> None:
    """A whole history; nothing is there before."""
    with open(path, "x", encoding="utf-8") as file:
        file.write(json.dumps({"format": FORMAT, **about}) + "\n")
        file.writelines(f"{event.line()}\n" for event in sorted(events, key=lambda event: event.at))


def read_events(lines: Iterable[str], where: str) -> list[Event]:
    """Lines without the first one. A last line that was cut off by a crash is left out. Raises HistoryError."""
    events: list[Event] = []
    cut = ""
    for number, line in enumerate(lines, 1):
        if cut:
            raise HistoryError(cut)
        try:
            found = json.loads(line)
            if found["kind"] not in KINDS:
                raise ValueError(f"kind {found['kind']!r}")
            events.append(Event(**found))
        except (ValueError, TypeError, KeyError) as error:
            cut = f"{where}, event {number}: {error!r}"
            if line.endswith("\n"):
                raise HistoryError(cut) from error
    return events


def read(path: Path) -> History:
    """Raises HistoryError, OSError."""
    with open(path, encoding="utf-8") as file:
        try:
            about = json.loads(file.readline())
            if about["format"] != FORMAT:
                raise HistoryError(f"{path} has format {about['format']}, this program knows {FORMAT}")
        except (ValueError, TypeError, KeyError) as error:
            raise HistoryError(f"{path} is no history: its first line does not say what was run") from error
        events = read_events(file, str(path))
    return History(
        about,
        tuple(pair(event for event in events if event.client != NEMESIS)),
        tuple(pair(event for event in events if event.client == NEMESIS)),
    )
