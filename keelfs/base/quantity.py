"""Sizes, counts and durations as people write them: `4MiB`, `300M`, `1.5TiB`; `1M`, `20k`; `30s`, `5m`, `7d`."""

from __future__ import annotations

import re
from collections.abc import Callable
from fractions import Fraction
from typing import Final

#: The largest value of a numeric field, in memory and on the wire.
_NUMBER_MAX: Final = (1 << 63) - 1
_DIGITS_MAX: Final = 100
#: Longer than any useful timeout, but still within the range that timers accept.
_DURATION_MAX_S: Final = float((1 << 32) - 1)
#: The smallest number that `parse_large_size` accepts without a unit, apart from 0. Other tools count in MiB, GiB or megabits,
#: so a user who writes a smaller number probably does not mean bytes.
_BARE_BYTES_MIN: Final = 1_000_000

_SIZE: Final = re.compile(r"^\s*(\d+(?:\.\d+)?)\s*([kmgtp]?)(i?b?)\s*$", re.IGNORECASE)
_POWER: Final = {"": 0, "k": 1, "m": 2, "g": 3, "t": 4, "p": 5}
_COUNT: Final = re.compile(r"^\s*(\d+(?:\.\d+)?)\s*([kmg]?)(i?)\s*$", re.IGNORECASE)
_DURATION: Final = re.compile(r"^\s*(\d+(?:\.\d+)?)\s*(ms|s|m|h|d)?\s*$", re.IGNORECASE)
_SECONDS: Final = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}


def _usage_error(message: str) -> Exception:
    import typer  # imported late, because the Python API must not load it

    return typer.BadParameter(message)


def parse_size(text: str, error: Callable[[str], Exception] = _usage_error) -> int:
    """Parse a size into bytes. Units are powers of 1024 whether written K, KB or KiB. Raises a usage error."""
    match = _SIZE.match(text)
    if match is None:
        raise error(f"{text!r} is not a size; write for example 4MiB, 300M or 0")
    return _scaled(text, match[1], 1024 ** _POWER[match[2].lower()], error)


def parse_large_size(text: str, error: Callable[[str], Exception] = _usage_error) -> int:
    """Parse a large size, such as a quota or a rate. Raises a usage error, also for a small number without a unit."""
    size, number = parse_size(text, error), text.strip()
    if number[-1].isdigit() and 0 < Fraction(number) < _BARE_BYTES_MIN:
        raise error(f"{number} would be bytes; add a unit, as in {number}MiB, {number}GiB or {number}B")
    return size


def parse_count(text: str, error: Callable[[str], Exception] = _usage_error) -> int:
    """Parse a count: `1M` is a million, and `1Mi` is 2^20. Raises a usage error."""
    match = _COUNT.match(text)
    if match is None:
        raise error(f"{text!r} is not a count; write for example 1M, 20k or 0")
    return _scaled(text, match[1], (1024 if match[3] else 1000) ** _POWER[match[2].lower()], error)


def _scaled(text: str, digits: str, unit: int, error: Callable[[str], Exception]) -> int:
    """Multiply a decimal number by its unit exactly, which a float cannot do beyond 2^53."""
    number = int(Fraction(digits) * unit) if len(digits) <= _DIGITS_MAX else _NUMBER_MAX + 1
    if number > _NUMBER_MAX:
        raise error(f"{text[:40]!r} is too large; the largest number is {_NUMBER_MAX}")
    return number


def parse_duration(text: str, error: Callable[[str], Exception] = _usage_error) -> float:
    """Parse a duration into seconds; a bare number is seconds. Raises a usage error."""
    match = _DURATION.match(text)
    if match is None:
        raise error(f"{text!r} is not a duration; write for example 500ms, 30s or 5m")
    seconds = float(match[1]) * _SECONDS[(match[2] or "s").lower()]
    if seconds > _DURATION_MAX_S:
        raise error(f"{text[:40]!r} is too long; the longest duration is {_DURATION_MAX_S:.0f}s")
    return seconds


def parse_long_duration(text: str) -> float:
    """Parse a long duration, such as a retention, into seconds. Raises a usage error, also if a unit is missing."""
    seconds, number = parse_duration(text), text.strip()
    if seconds and number[-1].isdigit():
        raise _usage_error(f"{number} would be seconds; add a unit, as in {number}d, {number}h or {number}s")
    return seconds


def parse_age(text: str, error: Callable[[str], Exception] = _usage_error) -> int:
    """Parse the age of files into seconds. Raises a usage error."""
    # Reject bare numbers and the unit "m". A user who writes 30 or 6m may mean days or months, and would lose every file that
    # is older than a few minutes.
    if not re.fullmatch(r"[0-9]+[dhs]", text):
        raise error(f"{text!r} needs whole days, hours or seconds; write for example 30d or 12h")
    return int(parse_duration(text, error))
