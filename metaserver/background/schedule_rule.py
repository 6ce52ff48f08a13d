"""Decides which snapshots a schedule creates and deletes. It reads only its arguments, so a new leader decides alike.

The time of day names a snapshot, and says when a period begins. Retention counts snapshots in the order of their numbers, and
the steady time keeps them apart. So a wrong clock can at most halve the time that they cover, and cannot stop the schedule.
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
    """A period of schedules. `pattern`: for strftime. `start_ns`: when one such period began, since 1970."""

    length_ns: int
    pattern: str
    start_ns: int = 0


PERIODS: Final = {
    "hourly": Period(_HOUR_NS, "%Y-%m-%d-%H"),
    "daily": Period(24 * _HOUR_NS, "%Y-%m-%d"),
    "weekly": Period(7 * 24 * _HOUR_NS, "%Y-%m-%d", 4 * 24 * _HOUR_NS),  # a Monday
}


class SchedulePlan(NamedTuple):
    """What a schedule must do. `create`: a name for each period that is due. `delete`: numbers of snapshots."""

    create: dict[str, bytes]
    delete: list[int]


def plan(keep: Mapping[str, int], existing: Sequence[Snapshot], wall_ns: int, steady_ns: int) -> SchedulePlan:
    """Plan which snapshots to create and delete. `keep`: how many of each period; a period with none is left alone. `existing`:
    all snapshots of the directory, the oldest first.

    A snapshot is deleted only when its successors exist, so a schedule that cannot create loses nothing."""
    result, taken = SchedulePlan({}, []), {one.name for one in existing}
    for period, (length_ns, _, _) in PERIODS.items():
        if not (kept := keep.get(period, 0)):
            continue
        own = [one for one in existing if one.period == period]
        result.delete.extend(one.number for one in own[:-kept] if not one.holds)
        name = _name(period, wall_ns)
        if own:
            is_new, age_ns = name != _name(period, own[-1].created_ns), steady_ns - own[-1].steady_ns
            # The second limit is for a clock that stands still, or is set back again and again.
            if age_ns < (length_ns // 2 if is_new else 2 * length_ns):
                continue
        names = chain([name], (b"%s.%d" % (name, number) for number in count(2)))
        result.create[period] = next(one for one in names if one not in taken)
    return result


def has_expired(one: Snapshot, kept: int, steady_ns: int) -> bool:
    """Whether a snapshot that no newer one replaces is older than its `kept` periods plus GRACE_NS. This applies to undo
    snapshots (`kept` 0), and to those of a schedule whose directory is gone."""
    return steady_ns - one.steady_ns > GRACE_NS + (kept and kept * PERIODS[one.period].length_ns)


def _name(period: str, wall_ns: int) -> bytes:
    """The period's name, and when it began in UTC."""
    length_ns, pattern, start_ns = PERIODS[period]
    began = time.gmtime((wall_ns - (wall_ns - start_ns) % length_ns) // _SECOND_NS)
    return f"{period}-{time.strftime(pattern, began)}".encode()
