"""Lays a reading out as lines that fit a terminal. Narrow ones lose columns, and low ones lose the last rows of each table."""

from __future__ import annotations

import itertools
import textwrap
import time
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from rich.cells import cell_len
from rich.text import Text

from keelfs.admin.node.health import judge, summary
from keelfs.admin.node.problems import Level
from keelfs.base.owner_names import USERS
from keelfs.base.printable import plain
from keelfs.base.wording import counted, duration_text, rate_text, size_text
from keelfs.protos.user_loads import UNKNOWN_UID

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from keelfs.cli.top.readings import Reading
    from keelfs.protos import activity_pb2 as pb

#: The orders of MountsRequest, by the key that chooses each.
SORT_KEYS: Final = {"l": "latency", "o": "operations", "r": "read", "w": "written", "e": "errors", "c": "hits", "h": "host"}
_KEYS_HELP: Final = "q quit   sort: l latency  o ops  r read  w written  e errors  c cache  h host"
_COLORS: Final = {Level.OK: "green", Level.UNKNOWN: "yellow", Level.DEGRADED: "yellow", Level.DOWN: "red"}
_NAME_CELLS_MIN: Final = 20
_GAP: Final = "  "


def _duration(seconds: float) -> str:
    return duration_text(seconds) if seconds else "-"


def _number(value: float) -> str:
    for unit, suffix in ((1e9, "G"), (1e6, "M")):
        if abs(value) >= unit:
            return f"{value / unit:.1f}{suffix}"
    return rate_text(value)


def _size(value: float) -> str:
    return "-" * (value < 0) + size_text(round(abs(value)))


class _Column(NamedTuple):
    """The first column is a name, which is cut if need be. Of the others, those with the highest `rank` are dropped first."""

    title: str
    cell: Callable[[Any], str]
    rank: int = 0
    sort: str = ""


def _with_claim(claim: str, name: str) -> str:
    return f"{claim} ({name})" if claim else name


def _directory(one: pb.Directory) -> str:
    return _with_claim(one.claim, f"{one.volume}:{one.path.decode('utf-8', 'backslashreplace') or f'inode {one.ino}'}")


def _mount(one: pb.Mount) -> str:
    return "! " * bool(one.hints) + _with_claim(one.claim, f"{one.host}:{one.mountpoint}" if one.host else one.client)


def _user(one: pb.UserLoad) -> str:
    name = "unknown" if one.uid == UNKNOWN_UID else USERS.name(one.uid)
    return f"{name}, {one.job}" if one.job else name


_OPERATIONS: Final = (
    _Column("OPERATIONS", lambda it: f"{it[0]:<7}{it[1].operation or 'all'}"),
    _Column("per s", lambda it: _number(it[1].per_s)),
    _Column("mean", lambda it: _duration(it[1].mean_s)),
    _Column("median", lambda it: _duration(it[1].p50_s), 2),
    _Column("99%", lambda it: _duration(it[1].p99_s), 1),
)
_GROUPS: Final = (
    _Column("RAFT GROUPS", lambda it: f"{it.number}{' (draining)' * it.draining}"),
    _Column("CPU", lambda it: f"{it.cpu_ratio:.0%}"),
    _Column("requests/s", lambda it: _number(it.requests_per_s), 1),
    _Column("mounts", lambda it: str(it.sessions), 3),
    _Column("volumes", lambda it: str(it.volumes), 4),
    _Column("inodes", lambda it: _number(it.inodes) if it.inodes >= 10 else str(it.inodes), 5),
    _Column("busiest volume", lambda it: it.busiest[0].name if it.busiest else "-", 2),
)
_HOT: Final = (
    _Column("HOT DIRECTORIES", _directory),
    _Column("changes/s", lambda it: _number(it.changes_per_s)),
    _Column("mounts", lambda it: str(it.mounts), 1),
)
_GROWING: Final = (
    _Column("GROWING DIRECTORIES", _directory),
    _Column("bytes/s", lambda it: _size(it.bytes_per_s)),
    _Column("inodes/s", lambda it: _number(it.inodes_per_s), 1),
    _Column("size", lambda it: _size(it.bytes), 2),
)
_USERS: Final = (
    _Column("USERS AND JOBS", _user),
    _Column("ops/s", lambda it: _number(it.operations_per_s)),
    _Column("read/s", lambda it: _size(it.read_bytes_per_s), 2),
    _Column("written/s", lambda it: _size(it.written_bytes_per_s), 1),
)
_MOUNTS: Final = (
    _Column("MOUNTS", _mount, sort="host"),
    _Column("volume", lambda it: it.volume, 7),
    _Column("ops/s", lambda it: _number(it.all.per_s), 1, "operations"),
    _Column("mean", lambda it: _duration(it.all.mean_s), 0, "latency"),
    _Column("99%", lambda it: _duration(it.all.p99_s), 8),
    _Column("metadata", lambda it: _duration(it.meta.mean_s), 6),
    _Column("store", lambda it: _duration(it.store.mean_s), 5),
    _Column("read/s", lambda it: _size(it.read_bytes_per_s), 2, "read"),
    _Column("written/s", lambda it: _size(it.written_bytes_per_s), 2, "written"),
    _Column("errors/s", lambda it: _number(it.errors_per_s + it.store_errors_per_s), 3, "errors"),
    _Column("cache", lambda it: f"{it.cache_hit_ratio:.0%}" if it.HasField("cache_hit_ratio") else "-", 4, "hits"),
    _Column("CPU", lambda it: f"{it.cpu_ratio:.0%}", 9),
)


def _name_cell(name: str, cells: int) -> str:
    """Fit a name into its cell. A long one loses its middle: both a host and the last part of a path matter."""
    if cell_len(name) > cells:
        head, tail = name[: cells // 2], name[-cells:]
        while cell_len(head) + cell_len(tail) >= cells and (head or tail):
            head, tail = (head, tail[1:]) if cell_len(tail) > cell_len(head) else (head[:-1], tail)
        name = f"{head}…{tail}"
    return name + " " * (cells - cell_len(name))


def _table(columns: Sequence[_Column], rows: Sequence[Any], width: int, sort: str = "") -> list[Text]:
    cells = {one: [one.title, *(plain(one.cell(row)) for row in rows)] for one in columns}
    widths = {one: max(map(cell_len, cells[one])) for one in columns}
    name, *others = columns

    def available() -> int:
        return width - sum(widths[one] + len(_GAP) for one in others)

    while others and available() < min(widths[name], _NAME_CELLS_MIN):
        others.remove(max(others, key=lambda one: -1 if sort and one.sort == sort else one.rank))
    name_cells = max(min(available(), max(widths[name], _NAME_CELLS_MIN)), 1)
    lines = []
    for at in range(len(rows) + 1):
        parts = {name: _name_cell(cells[name][at], name_cells)} | {one: cells[one][at].rjust(widths[one]) for one in others}
        styled = [Text(part, "reverse" if not at and sort and one.sort == sort else "") for one, part in parts.items()]
        lines.append(Text(_GAP, "" if at else "bold").join(styled))
    return lines


def _header(reading: Reading, volume: str) -> list[Text]:
    view, seen, now = reading.view, reading.overview, time.strftime("%H:%M:%S", time.localtime(reading.time_s))
    if view is None:
        return [Text.assemble(f"{now}  ", ("no node answers", "bold red"))]
    verdict = judge(view)
    level = verdict.level
    facts = [f"leader {view.leader or 'none'}", f"{verdict.working} of {counted(len(view.voters), 'voter', 'voters')}"]
    facts = [summary(view)] if view.others else facts
    if reading.error is None:
        facts += [counted(seen.sessions, "mount", "mounts") + (f" of {volume}" if volume else "")]
    first = Text.assemble(f"{now}  ", (level.value, f"bold {_COLORS[level]}"), plain(f": {', '.join(facts)}"))
    rates = f"read {_size(seen.read_bytes_per_s)}/s, written {_size(seen.written_bytes_per_s)}/s"
    second = Text(f"last {seen.window_ms / 1000:.0f} s: {rates}, store errors {_number(seen.store_errors_per_s)}/s")
    return [first, second] if reading.error is None else [first]


def _notes(reading: Reading, width: int) -> list[Text]:
    """The lines that say what is wrong. Advice follows the hints that it is for."""
    problems = [*(judge(reading.view).problems if reading.view is not None else ()), *filter(None, [reading.error])]
    problems += reading.missing
    hints = reading.overview.hints
    notes = [(f"! {problem}", "red") for problem in problems]
    for advice in dict.fromkeys(hint.advice for hint in hints):
        notes += [(f"! {hint.text}", "yellow") for hint in hints if hint.advice == advice]
        notes.append((f"> {advice}", "dim"))
    wrapped = ((line, style) for note, style in notes for line in textwrap.wrap(plain(note), width, subsequent_indent="  "))
    return [Text(line, style) for line, style in wrapped]


def _operations(seen: pb.OverviewReply, count: int) -> list[tuple[str, pb.Rate]]:
    """The busiest of each place, grouped by place."""
    places = {"mounts": seen.at_mounts, "leader": seen.at_leader, "store": seen.at_store}
    counts = _shares([len(rates) for rates in places.values()], count)
    return [(place, one) for (place, rates), shown in zip(places.items(), counts, strict=True) for one in rates[:shown]]


def _shares(wanted: Sequence[int], available: int, weights: Sequence[int] = ()) -> list[int]:
    """Divide `available` in rounds. In each, everyone gets its weight, or what it still wants."""
    given = [0] * len(wanted)
    turns = [at for at in range(len(wanted)) for _ in range(weights[at] if weights else 1)]
    for at in itertools.cycle(turns):
        if available <= 0 or given == list(wanted):
            break
        if given[at] < wanted[at]:
            given[at] += 1
            available -= 1
    return given


def lines_of(reading: Reading, volume: str, sort: str, width: int, height: int | None) -> list[Text]:
    """Lay out the screen. With `height` None: everything, and no help for the keys."""
    seen, mounts = reading.overview, reading.mounts.mounts
    header, notes = _header(reading, volume), _notes(reading, max(width, 10))
    operations = len(seen.at_mounts) + len(seen.at_leader) + len(seen.at_store)
    groups = sorted(seen.groups, key=lambda one: -one.cpu_ratio)
    counts = [len(notes), operations, len(mounts), len(seen.growing), len(seen.hot), len(groups), len(seen.users)]
    tables = sum(map(bool, counts[1:]))
    is_spaced = height is None or height >= 30
    if height is not None:
        counts = _shares(counts, height - len(header) - 1 - tables * (1 + is_spaced), (2, 3, 3, 1, 1, 2, 2))
    lines = [*header, *notes[: counts[0]]]
    for columns, rows in (
        (_GROUPS, groups[: counts[5]]),
        (_OPERATIONS, _operations(seen, counts[1])),
        (_GROWING, seen.growing[: counts[3]]),
        (_HOT, seen.hot[: counts[4]]),
        (_USERS, seen.users[: counts[6]]),
        (_MOUNTS, mounts[: counts[2]]),
    ):
        if rows:
            lines += [Text()] * is_spaced + _table(columns, rows, width, sort)
    if height is not None:
        lines = [*(lines + [Text()] * height)[: max(height - 1, 1)], Text(_KEYS_HELP, "dim")][:height]
    for line in lines:
        line.truncate(width, overflow="ellipsis")
    return lines
