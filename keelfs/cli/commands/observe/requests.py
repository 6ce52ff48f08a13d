"""`keelfs client profile` and `keelfs client log`: the requests of one mount on this machine."""

from __future__ import annotations

import contextlib
import datetime
import enum
import json
import os
import sys
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Annotated, Any, ClassVar, Final

import typer

from keelfs.admin.mounting import live_statistics
from keelfs.admin.mounting.time_profile import TimeUsage, ranking, usage_of
from keelfs.base.console import emit_json, say, show
from keelfs.base.owner_names import USERS
from keelfs.base.printable import plain
from keelfs.base.quantity import parse_duration
from keelfs.base.wording import counted, duration_text, size_text
from keelfs.cli.command import Group
from keelfs.cli.commands.shared_options import JsonOption
from keelfs.client.statistics.meter import GROUPS
from keelfs.client.statistics.operation_log import Filter, LoggedOperation, OperationBatch
from keelfs.client.volume_url import SCHEME
from keelfs.config.target import located, mount_of


def _mountpoint(text: str) -> Path:
    """Parse a mountpoint without touching it. Typer itself would stat(2) a Path, which blocks on a hung mount."""
    if text.startswith(SCHEME):
        raise typer.BadParameter("name a mountpoint on this machine; for a whole cluster, use `keelfs top`")
    return Path(text)


MountArgument = Annotated[Path, typer.Argument(help="Where the volume is mounted.", metavar="MOUNTPOINT", parser=_mountpoint)]
_PLACES: Final = {"meta_s": "metadata service", "store_s": "object store", "lock_s": "locks", "mount_s": "mount"}


@dataclass(frozen=True, slots=True)
class Selection:
    heading: ClassVar[str] = "Filter"

    operation: Annotated[str, typer.Option(help="Only these operations, separated by commas.")] = ""
    process: Annotated[str, typer.Option(help="Only the process with this name or ID.")] = ""
    user: Annotated[str, typer.Option(help="Only the user with this name or ID.")] = ""
    path: Annotated[str, typer.Option(help="Only this path and everything below it.")] = ""
    slower_than: Annotated[str, typer.Option(help="Only operations that take at least this long.")] = ""
    errors: Annotated[bool, typer.Option("--errors", help="Only operations that fail.")] = False

    def filter(self, mountpoint: Path) -> Filter:
        """Return the filter that the options describe. Raises a usage error."""
        operations = self.operation.lower().replace(",", " ").split()
        if unknown := [name for name in operations if name not in GROUPS]:
            raise typer.BadParameter(f"there is no operation {unknown[0]!r}; use {', '.join(sorted(GROUPS))}")
        if self.path and mount_of(located(self.path)) != mount_of(located(str(mountpoint))):
            raise typer.BadParameter(f"--path {self.path} is not on this mount; give a path below {mountpoint}")
        path = self.path and str(located(self.path)).rstrip("/")
        uid = USERS.number(self.user) if self.user else None
        return Filter(operations, self.process, uid, path, parse_duration(self.slower_than or "0"), self.errors)


def _user(uid: int | None) -> str:
    return "-" if uid is None else USERS.name(uid)


# --- profile


class By(enum.StrEnum):
    OPERATION = "operation"
    PROCESS = "process"
    USER = "user"
    PATH = "path"
    DIRECTORY = "directory"


_ROW: Final = "{:>9} {:>5} {:>7} {:>9} {:>9}  {:<16}  {}"  # a table would wrap long paths
_SAMPLES_MIN: Final = 10  # an estimate from fewer samples is marked as rough
_ON_DIRECTORY: Final = frozenset(("opendir", "readdir", "readdirplus", "releasedir", "fsyncdir"))
_KEYS: Final[dict[By, Callable[[LoggedOperation], str]]] = {
    By.OPERATION: lambda op: op.operation,
    By.PROCESS: lambda op: op.process or (str(op.pid) if op.pid else "-"),
    By.USER: lambda op: _user(op.uid),
    By.PATH: lambda op: op.path,
    By.DIRECTORY: lambda op: op.path if op.operation in _ON_DIRECTORY else os.path.dirname(op.path) or op.path,
}


def describe(batch: OperationBatch, by: Sequence[By], top: int) -> dict[str, Any]:
    """Return the profile, as `--json` writes it."""
    since_ns, until_ns = batch.span_ns
    return {
        "seconds": (until_ns - since_ns) / 1e9,
        "estimated": any(op.weight > 1 for op in batch.operations),
        "total": asdict(usage_of(batch.operations, since_ns)),
        "by": {
            kind.value: [
                {"name": name, **asdict(usage)} for name, usage in ranking(batch.operations, since_ns, _KEYS[kind])[:top]
            ]
            for kind in by
        },
    }


def profile(
    mountpoint: MountArgument,
    selection: Group[Selection],
    seconds: Annotated[int, typer.Option(help="How far to look back.", min=1, max=86400)] = 10,
    by: Annotated[
        list[By] | None,
        typer.Option(
            case_sensitive=False, help="Group by this. May be repeated.", show_default="operation, process, user, path"
        ),
    ] = None,
    top: Annotated[int, typer.Option("--limit", help="Rows of each table.", min=1)] = 10,
    as_json: JsonOption = False,
) -> None:
    """Show where the time of a mount's recent operations went."""
    batch = live_statistics.recent(mountpoint, selection.filter(mountpoint), seconds)
    facts = describe(batch, by or (By.OPERATION, By.PROCESS, By.USER, By.PATH), top)
    if as_json:
        emit_json(facts)
        return
    total = TimeUsage(**facts["total"])
    waiting = f" ({total.waiting} still waiting)" if total.waiting else ""
    operations = counted(total.count, "operation", "operations")
    summary = f"{operations}{waiting} took {duration_text(total.time_s)}" if total.count else _empty_message(selection)
    show(f"last {round(facts['seconds'], 1):g} s: {summary}")
    if not total.time_s:
        return
    shares = ((place, facts["total"][key] / total.time_s) for key, place in _PLACES.items())
    show("time spent: " + ", ".join(f"{place} {share:.0%}" for place, share in shares))
    if facts["seconds"] < seconds:
        show(f"the mount was too busy to remember {seconds} s")
    if facts["estimated"]:
        show("figures for fast operations are estimated from a sample; slow ones are exact")
    labels = _process_labels(batch.operations)
    for kind, rows in facts["by"].items():
        show("")
        show(_ROW.format("time", "share", "count", "mean", "max", "mostly at", kind))
        for row in rows:
            show(_row(row, total.time_s, labels.get(row["name"]) if kind == By.PROCESS else None))


def _empty_message(selection: Selection) -> str:
    """Return the message for an empty result. It shows the threshold with its unit, since a bare number means seconds."""
    if selection == Selection():
        return "no operations"
    threshold = f" of {duration_text(parse_duration(selection.slower_than))} or more" if selection.slower_than else ""
    return f"no operation{threshold} matches"


def _row(row: dict[str, Any], total_s: float, label: str | None) -> str:
    time, mean, longest = (duration_text(row[key]) for key in ("time_s", "mean_s", "max_s"))
    name = (label or row["name"]) + (f"  ({row['waiting']} waiting)" if row["waiting"] else "")
    if row["samples"] < min(row["count"], _SAMPLES_MIN):
        name += f"  (rough: {counted(row['samples'], 'sample', 'samples')})"
    place = _PLACES[max(_PLACES, key=row.__getitem__)]
    return _ROW.format(time, f"{row['time_s'] / total_s:.0%}", row["count"], mean, longest, place, name)


def _process_labels(operations: Sequence[LoggedOperation]) -> dict[str, str]:
    pids: dict[str, set[int]] = defaultdict(set)
    for op in operations:
        pids[op.process].add(op.pid)
    return {name: f"{name}[{min(ids)}]" if len(ids) == 1 else f"{name} ({len(ids)} processes)" for name, ids in pids.items()}


# --- log


def as_object(op: LoggedOperation) -> dict[str, Any]:
    """Return an operation, as `--json` writes it."""
    facts = op._asdict()
    del facts["weight"]
    return facts


def _line(op: LoggedOperation) -> str:
    began = datetime.datetime.fromtimestamp(op.time_ns / 1e9).time().isoformat("microseconds")
    process = f"{op.process}[{op.pid}]" if op.pid else "-"
    size = f" ({size_text(op.bytes)})" if op.bytes else ""
    detail = f" -> {op.target}" if op.target else size
    duration = duration_text(op.duration_s)
    return plain(f"{began} {duration:>9} {op.operation:<11} {op.result:<7} {process:<16} {_user(op.uid):<8} {op.path}{detail}")


def log(
    mountpoint: MountArgument,
    selection: Group[Selection],
    count: Annotated[int, typer.Option(help="Stop after this many operations; 0 = never.", min=0)] = 0,
    as_json: JsonOption = False,
) -> None:
    """Show each operation of a mount as it completes."""
    remaining = count or sys.maxsize
    with contextlib.closing(live_statistics.follow(mountpoint, selection.filter(mountpoint))) as batches:
        next(batches)
        say(f"showing the operations on {mountpoint}; Ctrl-C stops")
        for batch in batches:
            operations = batch.operations[:remaining]
            sys.stdout.writelines(f"{json.dumps(as_object(op)) if as_json else _line(op)}\n" for op in operations)
            if batch.missed and as_json:
                sys.stdout.write(f"{json.dumps({'missed': batch.missed})}\n")
            elif batch.missed:
                sys.stdout.write(f"missed {counted(batch.missed, 'operation', 'operations')}: the output was read too slowly\n")
            sys.stdout.flush()
            remaining -= len(operations)
            if not remaining:
                return
    say(f"the mount on {mountpoint} has ended")
