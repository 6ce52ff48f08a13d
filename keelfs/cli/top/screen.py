"""Lays out a reading to fit the terminal, by dropping columns if it is narrow, and the last rows of tables if it is short."""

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

#: The sort orders of MountsRequest, by their keyboard shortcut.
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
    """A column of a table. In a narrow terminal, the first column is truncated, and the others are dropped by `rank`, highest
    first.
    """

    title: str
    cell: Callable[[Any], str]
    rank: int = 0
    sort: str = ""


def _with_claim(claim: str, name: str) -> str:
    return f"{claim} ({name})" if claim else name


def _directory(directory: pb.Directory) -> str:
    path = directory.path.decode("utf-8", "backslashreplace") or f"inode {directory.ino}"
    return _with_claim(directory.claim, f"{directory.volume}:{path}")


def _mount(mount: pb.Mount) -> str:
    name = f"{mount.host}:{mount.mountpoint}" if mount.host else mount.client
    return ("! " if mount.hints else "") + _with_claim(mount.claim, name)


def _user(load: pb.UserLoad) -> str:
    name = "unknown" if load.uid == UNKNOWN_UID else USERS.name(load.uid)
    return f"{name}, {load.job}" if load.job else name


_OPERATIONS: Final = (
    _Column("OPERATIONS", lambda row: f"{row[0]:<7}{row[1].operation or 'all'}"),
    _Column("per s", lambda row: _number(row[1].per_s)),
    _Column("mean", lambda row: _duration(row[1].mean_s)),
    _Column("median", lambda row: _duration(row[1].p50_s), 2),
    _Column("99%", lambda row: _duration(row[1].p99_s), 1),
)
_GROUPS: Final = (
    _Column("RAFT GROUPS", lambda group: f"{group.number}{' (draining)' * group.draining}"),
    _Column("CPU", lambda group: f"{group.cpu_ratio:.0%}"),
    _Column("requests/s", lambda group: _number(group.requests_per_s), 1),
    _Column("mounts", lambda group: str(group.sessions), 3),
    _Column("volumes", lambda group: str(group.volumes), 4),
    _Column("inodes", lambda group: _number(group.inodes) if group.inodes >= 10 else str(group.inodes), 5),
    _Column("busiest volume", lambda group: group.busiest[0].name if group.busiest else "-", 2),
)
_HOT: Final = (
    _Column("HOT DIRECTORIES", _directory),
    _Column("changes/s", lambda directory: _number(directory.changes_per_s)),
    _Column("mounts", lambda directory: str(directory.mounts), 1),
)
_GROWING: Final = (
    _Column("GROWING DIRECTORIES", _directory),
    _Column("bytes/s", lambda directory: _size(directory.bytes_per_s)),
    _Column("inodes/s", lambda directory: _number(directory.inodes_per_s), 1),
    _Column("size", lambda directory: _size(directory.bytes), 2),
)
_USERS: Final = (
    _Column("USERS AND JOBS", _user),
    _Column("ops/s", lambda load: _number(load.operations_per_s)),
    _Column("read/s", lambda load: _size(load.read_bytes_per_s), 2),
    _Column("written/s", lambda load: _size(load.written_bytes_per_s), 1),
)
_MOUNTS: Final = (
    _Column("MOUNTS", _mount, sort="host"),
    _Column("volume", lambda mount: mount.volume, 7),
    _Column("ops/s", lambda mount: _number(mount.all.per_s), 1, "operations"),
    _Column("mean", lambda mount: _duration(mount.all.mean_s), 0, "latency"),
    _Column("99%", lambda mount: _duration(mount.all.p99_s), 8),
    _Column("metadata", lambda mount: _duration(mount.meta.mean_s), 6),
    _Column("store", lambda mount: _duration(mount.store.mean_s), 5),
    _Column("read/s", lambda mount: _size(mount.read_bytes_per_s), 2, "read"),
    _Column("written/s", lambda mount: _size(mount.written_bytes_per_s), 2, "written"),
    _Column("errors/s", lambda mount: _number(mount.errors_per_s + mount.store_errors_per_s), 3, "errors"),
    _Column("cache", lambda mount: f"{mount.cache_hit_ratio:.0%}" if mount.HasField("cache_hit_ratio") else "-", 4, "hits"),
    _Column("CPU", lambda mount: f"{mount.cpu_ratio:.0%}", 9),
)


def _name_cell(name: str, cells: int) -> str:
    """Fit a name into its cell. Elide the middle of a long name, because both the host and the end of a path matter."""
    if cell_len(name) > cells:
        head, tail = name[: cells // 2], name[-cells:]
        while cell_len(head) + cell_len(tail) >= cells and (head or tail):
            head, tail = (head, tail[1:]) if cell_len(tail) > cell_len(head) else (head[:-1], tail)
        name = f"{head}…{tail}"
    return name + " " * (cells - cell_len(name))


def _table(columns: Sequence[_Column], rows: Sequence[Any], width: int, sort: str = "") -> list[Text]:
    cells = {column: [column.title, *(plain(column.cell(row)) for row in rows)] for column in columns}
    widths = {column: max(map(cell_len, cells[column])) for column in columns}
    name, *others = columns

    def available() -> int:
        return width - sum(widths[column] + len(_GAP) for column in others)

    while others and available() < min(widths[name], _NAME_CELLS_MIN):
        others.remove(max(others, key=lambda column: -1 if sort and column.sort == sort else column.rank))
    name_cells = max(min(available(), max(widths[name], _NAME_CELLS_MIN)), 1)
    lines = []
    for index in range(len(rows) + 1):
        parts = {name: _name_cell(cells[name][index], name_cells)} | {
            column: cells[column][index].rjust(widths[column]) for column in others
        }
        styled = [Text(part, "reverse" if not index and sort and column.sort == sort else "") for column, part in parts.items()]
        lines.append(Text(_GAP, "" if index else "bold").join(styled))
    return lines


def _header(reading: Reading, volume: str) -> list[Text]:
    view, overview = reading.view, reading.overview
    now = time.strftime("%H:%M:%S", time.localtime(reading.time_s))
    if view is None:
        return [Text.assemble(f"{now}  ", ("no node answers", "bold red"))]
    verdict = judge(view)
    level = verdict.level
    facts = [f"leader {view.leader or 'none'}", f"{verdict.working} of {counted(len(view.voters), 'voter', 'voters')}"]
    facts = [summary(view)] if view.others else facts
    if reading.error is None:
        facts += [counted(overview.sessions, "mount", "mounts") + (f" of {volume}" if volume else "")]
    first = Text.assemble(f"{now}  ", (level.value, f"bold {_COLORS[level]}"), plain(f": {', '.join(facts)}"))
    rates = f"read {_size(overview.read_bytes_per_s)}/s, written {_size(overview.written_bytes_per_s)}/s"
    second = Text(f"last {overview.window_ms / 1000:.0f} s: {rates}, store errors {_number(overview.store_errors_per_s)}/s")
    return [first, second] if reading.error is None else [first]


def _notes(reading: Reading, width: int) -> list[Text]:
    """Return the lines for problems and hints. Hints with the same advice are grouped, followed by that advice."""
    problems = [*(judge(reading.view).problems if reading.view is not None else ()), *filter(None, [reading.error])]
    problems += reading.missing
    hints = reading.overview.hints
    notes = [(f"! {problem}", "red") for problem in problems]
    for advice in dict.fromkeys(hint.advice for hint in hints):
        notes += [(f"! {hint.text}", "yellow") for hint in hints if hint.advice == advice]
        notes.append((f"> {advice}", "dim"))
    wrapped = ((line, style) for note, style in notes for line in textwrap.wrap(plain(note), width, subsequent_indent="  "))
    return [Text(line, style) for line, style in wrapped]


def _operations(overview: pb.OverviewReply, count: int) -> list[tuple[str, pb.Rate]]:
    """Return up to `count` rows with the busiest operations at the mounts, the leader and the store, in that order."""
    places = {"mounts": overview.at_mounts, "leader": overview.at_leader, "store": overview.at_store}
    counts = _shares([len(rates) for rates in places.values()], count)
    return [(place, rate) for (place, rates), limit in zip(places.items(), counts, strict=True) for rate in rates[:limit]]


def _shares(demands: Sequence[int], available: int, weights: Sequence[int] = ()) -> list[int]:
    """Divide `available` among `demands` by weighted round-robin. No share exceeds its demand."""
    shares = [0] * len(demands)
    turns = [index for index in range(len(demands)) for _ in range(weights[index] if weights else 1)]
    for index in itertools.cycle(turns):
        if available <= 0 or shares == list(demands):
            break
        if shares[index] < demands[index]:
            shares[index] += 1
            available -= 1
    return shares


def lines_of(reading: Reading, volume: str, sort: str, width: int, height: int | None) -> list[Text]:
    """Lay out the screen. If `height` is None, include all rows and omit the help line."""
    overview, mounts = reading.overview, reading.mounts.mounts
    header, notes = _header(reading, volume), _notes(reading, max(width, 10))
    operations = len(overview.at_mounts) + len(overview.at_leader) + len(overview.at_store)
    groups = sorted(overview.groups, key=lambda group: -group.cpu_ratio)
    counts = [len(notes), operations, len(mounts), len(overview.growing), len(overview.hot), len(groups), len(overview.users)]
    tables = sum(map(bool, counts[1:]))
    is_spaced = height is None or height >= 30
    if height is not None:
        counts = _shares(counts, height - len(header) - 1 - tables * (1 + is_spaced), (2, 3, 3, 1, 1, 2, 2))
    lines = [*header, *notes[: counts[0]]]
    for columns, rows in (
        (_GROUPS, groups[: counts[5]]),
        (_OPERATIONS, _operations(overview, counts[1])),
        (_GROWING, overview.growing[: counts[3]]),
        (_HOT, overview.hot[: counts[4]]),
        (_USERS, overview.users[: counts[6]]),
        (_MOUNTS, mounts[: counts[2]]),
    ):
        if rows:
            lines += [Text()] * is_spaced + _table(columns, rows, width, sort)
    if height is not None:
        padded = lines + [Text()] * height
        lines = [*padded[: max(height - 1, 1)], Text(_KEYS_HELP, "dim")][:height]
    for line in lines:
        line.truncate(width, overflow="ellipsis")
    return lines
