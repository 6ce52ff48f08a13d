"""Formats counts, sizes and times for people."""

from __future__ import annotations

import datetime

_EPOCH = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)
_SECONDS_IN_400_YEARS = 146097 * 86400
_UNITS = ("B", "KiB", "MiB", "GiB", "TiB", "PiB")


def counted(count: int, singular: str, plural: str) -> str:
    """A count with its noun: `1 file`, `2 files`."""
    return f"{count} {singular if count == 1 else plural}"


def size_text(size: int) -> str:
    """Format a size in bytes: 4096 -> '4 KiB'."""
    value = float(size)
    for unit in _UNITS:
        if value < 1024 or unit == _UNITS[-1]:
            return f"{value:.0f} {unit}" if value == int(value) or unit == "B" else f"{value:.1f} {unit}"
        value /= 1024
    raise AssertionError


def duration_text(seconds: float) -> str:
    """Format a latency: '0.025 ms', '1.2 ms', '40 ms', '1.5 s'."""
    value, unit = (seconds, "s") if seconds >= 0.9995 else (seconds * 1000, "ms")
    decimals = sum(0 < value < limit for limit in (9.95, 0.995, 0.0995))
    return f"{value:,.{decimals}f} {unit}"


def rate_text(per_s: float) -> str:
    """Format a rate per second, without the unit: '0.5', '12,346'."""
    return f"{per_s:,.0f}" if abs(per_s) >= 10 or not per_s else f"{per_s:.1f}"


def age_text(age_s: int) -> str:
    """Format a duration in the largest unit that gives a value of at least 2."""
    for seconds, unit in ((86400, "days"), (3600, "hours"), (60, "minutes")):
        if age_s >= 2 * seconds:
            return f"{age_s // seconds} {unit}"
    return f"{age_s} s"


def time_text(ns: int) -> str:
    """Format nanoseconds since the epoch in UTC. Any year works, because files can have arbitrary timestamps."""
    seconds, rest = divmod(ns, 10**9)
    # datetime ends at the year 9999, but the calendar repeats every 400 years.
    cycles, seconds = divmod(seconds, _SECONDS_IN_400_YEARS)
    moment = _EPOCH + datetime.timedelta(seconds=seconds)
    return f"{moment.year + 400 * cycles:04d}-{moment:%m-%d %H:%M:%S}.{rest:09d} UTC"


def second_text(seconds: int) -> str:
    """Format whole seconds since the epoch as `time_text` does."""
    return time_text(seconds * 10**9).replace(".000000000", "")
