"""Decides which snapshots a schedule creates and deletes. The functions are pure, so a new leader decides the same way.

The time of day determines a snapshot's name and the start of a period. Retention does not use it, but keeps the snapshots with
the highest numbers. Two snapshots must also be at least half a period apart in steady time. So a wrong clock can at most halve
the time span that the snapshots cover, and cannot stop the schedule.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from itertools import chain, count
from typing import Final, NamedTuple

from keelfs.core.snapshots.catalog import Snapshot

_SECOND_NS: Final = 10**9
_HOUR_NS: Final = 3600 * _SECOND_NS
#: See `has_expired`.
GRACE_NS: Final = 7 * 24 * _HOUR_NS


class Period(NamedTuple):
    """A schedule's period. `pattern` is a strftime format, and `start_ns` is the start of any one period, since the epoch."""

    length_ns: int
    pattern: str
    start_ns: int = 0


PERIODS: Final = {
    "hourly": Period(_HOUR_NS, "%Y-%m-%d-%H"),
    "daily": Period(24 * _HOUR_NS, "%Y-%m-%d"),
    "weekly": Period(7 * 24 * _HOUR_NS, "%Y-%m-%d", 4 * 24 * _HOUR_NS),  # a Monday
}


class SchedulePlan(NamedTuple):
    """What a schedule must do. `create` maps each due period to a snapshot name, and `delete` lists snapshot numbers."""

    create: dict[str, bytes]
    delete: list[int]


def plan(keep: Mapping[str, int], existing: Sequence[Snapshot], wall_ns: int, steady_ns: int) -> SchedulePlan:
    """Plan which snapshots to create and delete.

    `keep` is the number of snapshots to keep for each period; a period with 0 is left alone. `existing` lists all snapshots of
    the directory, oldest first. A snapshot is deleted only once its successors exist, so a schedule that fails to create
    snapshots loses none.
    """
    result, used_names = SchedulePlan({}, []), {snapshot.name for snapshot in existing}
    for period, (length_ns, _, _) in PERIODS.items():
        if not (keep_count := keep.get(period, 0)):
            continue
        in_period = [snapshot for snapshot in existing if snapshot.period == period]
        result.delete.extend(snapshot.number for snapshot in in_period[:-keep_count] if not snapshot.holds)
        name = _name(period, wall_ns)
        if in_period:
            is_new = name != _name(period, in_period[-1].created_ns)
            age_ns = steady_ns - in_period[-1].steady_ns
            # After two periods of steady time, create a snapshot even if the clock shows no new period. The clock may stand
            # still, or be set back again and again.
            if age_ns < (length_ns // 2 if is_new else 2 * length_ns):
                continue
        names = chain([name], (b"%s.%d" % (name, number) for number in count(2)))
        result.create[period] = next(candidate for candidate in names if candidate not in used_names)
    return result


def has_expired(snapshot: Snapshot, keep_count: int, steady_ns: int) -> bool:
    """Whether a snapshot is older than `keep_count` periods plus GRACE_NS.

    This expires snapshots that will never be replaced by newer ones: undo snapshots (`keep_count` 0), and those of a schedule
    whose directory was removed.
    """
    return steady_ns - snapshot.steady_ns > GRACE_NS + (keep_count and keep_count * PERIODS[snapshot.period].length_ns)


def _name(period: str, wall_ns: int) -> bytes:
    """Return a snapshot's name, which consists of the period and its start in UTC."""
    length_ns, pattern, start_ns = PERIODS[period]
    began = time.gmtime((wall_ns - (wall_ns - start_ns) % length_ns) // _SECOND_NS)
    return f"{period}-{time.strftime(pattern, began)}".encode()
