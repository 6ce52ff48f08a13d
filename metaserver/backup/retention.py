"""Decides which earlier backups expire, when a new base is due, and which bases must stay. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from typing import Final, NamedTuple

from keelfs.metaserver.backup.archive import Base, Earlier

#: Today's first backup and those of seven more days, so that the oldest is at least a week old.
DAILY_MAX: Final = 8
#: A segment counts as at least this large, because a restore needs a request for each.
SEGMENT_BYTES_MIN: Final = 16 << 10
#: A shorter log is replayed in a few minutes at most.
LOG_BYTES_MIN: Final = 8 << 20
_DAY_S: Final = 86400


class Kept(NamedTuple):
    """An earlier backup. `time`: as `time_in_name` gives it. `age_s`: by the steady time; None if that is not known."""

    number: int
    time: str
    age_s: float | None


def time_in_name(seconds: float) -> str:
    """The first part of a backup's name."""
    return f"{datetime.fromtimestamp(seconds, UTC):%Y%m%dT%H%M%SZ}"


def covered_s(count: int, interval_s: int) -> int:
    """How far back a volume's earlier backups are meant to reach."""
    return max(min(count // 3, DAILY_MAX) * _DAY_S, count * interval_s)


def expired(backups: Sequence[Kept], count: int, interval_s: int) -> list[Kept]:
    """The backups of a volume that must go. They come oldest first.

    At most `count` stay. A third of these, up to DAILY_MAX, are the first ones of the last days (UTC), and the others the
    newest. A volume that does not change gets no new backups, which would push the old ones out. So a backup also expires when
    its successor is as old as the time that `count` backups are meant to cover.
    """
    days = min(count // 3, DAILY_MAX)
    firsts = {one.time[:8]: one for one in reversed(backups)}
    daily = sorted(firsts.values())[-days:] if days else []
    surplus = [one for one in backups if one not in daily][: max(len(backups) - count, 0)]
    old = [at for at, one in enumerate(backups) if interval_s and (one.age_s or 0) > covered_s(count, interval_s)]
    # The newest of the old ones stays: the volume was in that state until the next backup.
    return sorted({*surplus, *backups[: max(old, default=0)]}, key=lambda one: one.number)


def is_base_due(base_bytes: int, log_bytes: int) -> bool:
    """Whether the log behind the newest base is long enough for another one. The sizes are those in the store. So bases cost a
    constant share of each change, and a restore takes a time in proportion to the state."""
    return log_bytes >= max(base_bytes // 2, LOG_BYTES_MIN)


def base_for(bases: Iterable[Base], backup: Earlier) -> Base | None:
    """The base from which the log leads to a backup."""
    return max([one for one in bases if one[:2] == (backup.group, backup.timeline) and one.at <= backup.at], default=None)


def needed_bases(bases: Sequence[Base], current: Base, backups: Iterable[Earlier]) -> list[Base]:
    """The bases of one Raft group that must stay: those of the backups, the current one, and the one before it on its timeline.
    A restore uses that if the current one is damaged, and may be reading it now."""
    before = [one for one in bases if one.timeline == current.timeline and one < current][-1:]
    return sorted({current, *before, *filter(None, [base_for(bases, one) for one in backups])})
