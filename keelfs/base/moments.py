"""Points in time as people write them: `2030-01-31`, `2030-01-31 17:45+01:00`, `yesterday`, `2h ago`, `@1893456000`.

A time without a zone is UTC, like all times that the commands print, and a day means its beginning.
"""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from fractions import Fraction
from typing import Final

from keelfs.base.quantity import NUMBER_MAX, Refusal, parse_long_duration, trimmed, usage_error

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_SECOND_NS: Final = 10**9
_DAY_NS: Final = 86400 * _SECOND_NS
_DAYS: Final = {"yesterday": -1, "today": 0, "tomorrow": 1}
_DATE: Final = re.compile(
    r"(?:(\d{4})[-/.](\d\d?)[-/.](\d\d?)|(\d{4})(\d\d)(\d\d))"
    r"(?:[t ](?:(\d)(?=:)|(\d\d))(?::?(\d\d)(?::?(\d\d)(?:[.,](\d{1,9}))?)?)?(?: ?([+-]\d\d(?::?[0-5]\d)?))?)? ?(?:z|utc|gmt)?",
    re.ASCII,
)


def parse_past_time(text: str, now_ns: int, error: Refusal = usage_error) -> int:
    """Parse a value such as that of --since into nanoseconds since the epoch. A duration counts back from now.

    The result is at least 1, because 0 means "not given" in messages.
    """
    return max(_parse(text, now_ns, -1, error), 1)


def parse_future_time(text: str, now_ns: int, error: Refusal = usage_error) -> int:
    """Parse a value such as that of --expires into nanoseconds since the epoch. A duration counts from now."""
    return _parse(text, now_ns, 1, error)


def _parse(text: str, now_ns: int, direction: int, error: Refusal) -> int:
    words = (text := trimmed(text, error, "long")).lower()
    if words == "now":
        return now_ns
    if words in _DAYS:
        return (now_ns // _DAY_NS + _DAYS[words]) * _DAY_NS
    if re.fullmatch(r"@[0-9]+(\.[0-9]+)?", words):
        at_ns = int(Fraction(words[1:]) * _SECOND_NS)
    elif date := _DATE.fullmatch(words):
        at_ns = _date_ns(text, date, error)
    elif re.fullmatch("[0-9]+", words):
        raise error(f"{text!r} could be a duration, a year or a Unix time; write it as in 30d, 2030-01-31 or @1893456000")
    elif re.match(r"[0-9]{1,2}[-/.][0-9]{1,2}[-/.][0-9]", words):
        raise error(f"{text!r} could begin with the day or with the month; begin with the year, as in 2030-01-31")
    elif span := re.fullmatch(r"(in |\+|-)?([0-9.][^-/:]*?[a-z])( ago)?", text, re.IGNORECASE):
        sign = -1 if span[3] or span[1] == "-" else 1 if span[1] else direction
        at_ns = now_ns + sign * round(parse_long_duration(span[2], error) * _SECOND_NS)
    else:
        raise error(f"{text!r} is not a date or a duration; write for example 2030-01-31, '2030-01-31 17:45+01:00' or 30d")
    if at_ns > NUMBER_MAX:
        raise error(f"{text!r} is too far in the future; the last year is 2261")
    return at_ns


def _date_ns(text: str, date: re.Match[str], error: Refusal) -> int:
    year, month, day = (int(part) for part in date.groups()[:6] if part)
    hour, minute, second, fraction, zone = date[7] or date[8], date[9], date[10], date[11], date[12]
    try:
        offset = datetime.strptime(zone.replace(":", "").ljust(5, "0"), "%z").tzinfo if zone else UTC
        moment = datetime(year, month, day, int(hour or 0), int(minute or 0), int(second or 0), tzinfo=offset)
    except ValueError as reason:
        raise error(f"{text!r} is not a date: {reason}") from None
    return (moment - _EPOCH) // timedelta(seconds=1) * _SECOND_NS + int((fraction or "").ljust(9, "0"))
