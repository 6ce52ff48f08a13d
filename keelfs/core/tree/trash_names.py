"""The names of things in the trash. This is not in trash.py, because that is slow for commands to import."""

from __future__ import annotations

from functools import lru_cache
from typing import Final

#: The extended attribute that holds an inode's old name if that name had to be truncated in the trash.
FULL_NAME: Final = b"trusted.keelfs.name"

_HOUR_NS: Final = 3600 * 1_000_000_000
_DAYS_BEFORE_1970: Final = 719468  # since the first of March of the year 0
_DAYS_IN_400_YEARS: Final = 146097


def hour_name(now_ns: int) -> bytes:
    """The hour of a time as YYYY-MM-DD-HH in UTC. These names sort in order of time."""
    return _name_of_hour(now_ns // _HOUR_NS)


@lru_cache(16)  # called for every removal
def _name_of_hour(hours: int) -> bytes:
    days, hour = divmod(hours, 24)
    # Years begin in March here, so that a leap day is the last one of its year, and every 400 years are the same.
    era, day = divmod(days + _DAYS_BEFORE_1970, _DAYS_IN_400_YEARS)
    year = (day - day // 1460 + day // 36524 - day // 146096) // 365
    day -= 365 * year + year // 4 - year // 100
    month = (5 * day + 2) // 153
    day -= (153 * month + 2) // 5
    month = month + 3 if month < 10 else month - 9
    return b"%04d-%02d-%02d-%02d" % (400 * era + year + (month <= 2), month, day + 1, hour)
