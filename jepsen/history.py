"""Histories: the invocations and completions of all clients' operations.

Each event is one line of JSON, so a crash loses at most one:

    {"client":0,"process":3,"kind":"invoke","op":"set","key":"f1/a","value":7,"at":12.345678}
    {"client":0,"process":3,"kind":"ok","op":"set","key":"f1/a","value":null,"at":12.351902}

- `invoke` is written before the system call and the completion after it, so an operation took effect between them, if at all.
- `ok` means that the operation succeeded, and `fail` that it definitely had no effect. `info` is indeterminate: the operation
  may take effect at any later time, so its process is retired and a new process replaces it.
- `at` is in seconds since the start of the run. All clients are on one machine, and share its monotonic clock.
- Faults are operations of the client `NEMESIS`, and are active from `invoke` until `ok`. `fail` means that a fault had no
  effect. If the value of its `invoke` is a list of volumes, all other volumes must stay available.

The first line of a file is a header with the workload, nemesis, seed and versions.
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
    """A history is malformed."""


@dataclass(frozen=True, slots=True)
class Event:
    """An invocation or a completion. `client` identifies the mount, and `process` a logical process on it."""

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
    """An invocation paired with its completion. `returned` is infinite if the operation is indeterminate."""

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
    def is_determinate(self) -> bool:
        return self.returned != inf

    def __str__(self) -> str:
        until = f"{self.returned:.6f}" if self.is_determinate else "?"
        answer = json.dumps(self.result) if self.kind == OK else self.kind
        return (
            f"{self.called:.6f} .. {until}  client {self.client} process {self.process}: "
            f"{self.op} {self.key} {json.dumps(self.value)} -> {answer}"
        )


@dataclass(frozen=True, slots=True)
class History:
    """A parsed history: its header (`about`), and the operations of the clients and of the nemesis, in invocation order."""

    about: dict[str, Any]
    operations: tuple[Operation, ...]
    faults: tuple[Operation, ...]


def pair(events: Iterable[Event]) -> list[Operation]:
    """Pair invocations with their completions, and return the operations in invocation order.

    The result of a `fail` or `info` operation is its error. Raises HistoryError.
    """
    operations: list[Operation] = []
    pending: dict[tuple[int, int], Event] = {}
    for event in sorted(events, key=lambda event: event.at):
        process = event.client, event.process
        if event.kind == INVOKE:
            if process in pending:
                raise HistoryError(f"process {event.process} invokes {event.op!r} before completing {pending[process].op!r}")
            pending[process] = event
            continue
        invocation = pending.pop(process, None)
        if invocation is None or invocation.op != event.op:
            raise HistoryError(f"process {event.process} completes {event.op!r}, which it has not invoked")
        operations.append(_operation(invocation, event.kind, event.value, inf if event.kind == INFO else event.at))
    operations += [_operation(invocation, INFO, "no answer", inf) for invocation in pending.values()]
    return sorted(operations, key=lambda operation: operation.called)


def _operation(invocation: Event, kind: Kind, result: Any, returned: float) -> Operation:
    return Operation(
        invocation.client,
        invocation.process,
        invocation.op,
        invocation.key,
        invocation.value,
        result,
        kind,
        invocation.at,
        returned,
    )


def write(path: Path, about: dict[str, Any], events: Iterable[Event]) -> None:
    """Write a complete history to a new file."""
    with open(path, "x", encoding="utf-8") as file:
        file.write(json.dumps({"format": FORMAT, **about}) + "\n")
        file.writelines(f"{event.line()}\n" for event in sorted(events, key=lambda event: event.at))


def read_events(lines: Iterable[str], source: str) -> list[Event]:
    """Parse event lines, without the header. Ignore a last line that a crash has truncated. Raises HistoryError."""
    events: list[Event] = []
    parse_error = ""
    for number, line in enumerate(lines, 1):
        if parse_error:
            raise HistoryError(parse_error)
        try:
            fields = json.loads(line)
            if fields["kind"] not in KINDS:
                raise ValueError(f"kind {fields['kind']!r}")
            events.append(Event(**fields))
        except (ValueError, TypeError, KeyError) as error:
            parse_error = f"{source}, event {number}: {error!r}"
            if line.endswith("\n"):
                raise HistoryError(parse_error) from error
    return events


def read(path: Path) -> History:
    """Load a history file. Raises HistoryError, OSError."""
    with open(path, encoding="utf-8") as file:
        try:
            about = json.loads(file.readline())
            if about["format"] != FORMAT:
                raise HistoryError(f"{path} has format {about['format']}, but this program supports only format {FORMAT}")
        except (ValueError, TypeError, KeyError) as error:
            raise HistoryError(f"{path} is not a history: its first line is not a valid header") from error
        events = read_events(file, str(path))
    return History(
        about,
        tuple(pair(event for event in events if event.client != NEMESIS)),
        tuple(pair(event for event in events if event.client == NEMESIS)),
    )
