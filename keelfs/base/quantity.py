"""Sizes, counts and durations as people write them: `4MiB`, `1.5 tb`; `1M`, `20k`; `30s`, `1h30m`, `2 weeks`.

Text with two plausible meanings is refused, with both meanings in the message. Each parser raises what its `error` returns,
which is a usage error by default. The state must not depend on these rules, because they may change.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from fractions import Fraction
from typing import Final

type Refusal = Callable[[str], Exception]

#: The largest value of a numeric field, in memory and on the wire.
NUMBER_MAX: Final = (1 << 63) - 1
#: Longer than any useful timeout, but still within the range that timers accept.
DURATION_MAX_S: Final = (1 << 32) - 1
_TEXT_MAX: Final = 100
#: The smallest number that `parse_large_size` accepts without a unit, apart from 0. Other tools count in MiB, GiB or megabits,
#: so a user who writes a smaller number probably does not mean bytes.
_BARE_BYTES_MIN: Final = 1_000_000

_NUMBER: Final = r"(\.?[0-9]+(?:[.,_][0-9]+)*)\s*"
_SIZE: Final = re.compile(_NUMBER + r"(?:([kmgtp])i?b?|b|bytes?)?", re.IGNORECASE | re.ASCII)
_COUNT: Final = re.compile(_NUMBER + r"(?:([kmg])(i)?)?", re.IGNORECASE | re.ASCII)
_TERM: Final = re.compile(_NUMBER + r"([A-Za-z]*)")
_TERMS: Final = re.compile(rf"{_NUMBER}|(?:{_NUMBER}[A-Za-z]+\s*)+")
_POWER: Final = {"": 0, "k": 1, "m": 2, "g": 3, "t": 4, "p": 5}
_SECONDS: Final = {
    word: Fraction(seconds)
    for seconds, words in (
        (Fraction(1, 1000), "ms msec millisecond milliseconds"),
        (1, "s sec secs second seconds"),
        (60, "m min mins minute minutes"),
        (3600, "h hr hrs hour hours"),
        (86400, "d day days"),
        (7 * 86400, "w wk wks week weeks"),
    )
    for word in words.split()
}
_CALENDAR_DAYS: Final = {"mo": 30, "month": 30, "months": 30, "y": 365, "yr": 365, "year": 365, "years": 365}


def usage_error(message: str) -> Exception:
    import typer  # imported late, because the Python API must not load it

    return typer.BadParameter(message)


def parse_size(text: str, error: Refusal = usage_error) -> int:
    """Parse a size into bytes. Units are powers of 1024 whether written K, KB or KiB."""
    if (match := _SIZE.fullmatch(text := trimmed(text, error))) is None:
        raise error(f"{text!r} is not a size; write for example 4MiB, 300M or 0")
    return _scaled(text, match[1], 1024 ** _POWER[(match[2] or "").lower()], "bytes", error)


def parse_large_size(text: str, error: Refusal = usage_error) -> int:
    """Parse a large size, such as a quota or a rate. A small number needs a unit."""
    number = trimmed(text, error)
    if re.fullmatch(r"[0-9,_]*\.?[0-9]+", number) and 0 < Fraction(re.sub("[,_]", "", number)) < _BARE_BYTES_MIN:
        raise error(f"{number} would be bytes; add a unit, as in {number}MiB, {number}GiB or {number}B")
    return parse_size(number, error)


def parse_count(text: str, error: Refusal = usage_error) -> int:
    """Parse a count: `1M` is a million, and `1Mi` is 2^20."""
    if (match := _COUNT.fullmatch(text := trimmed(text, error))) is None:
        raise error(f"{text!r} is not a count; write for example 1M, 20k or 0")
    return _scaled(text, match[1], (1024 if match[3] else 1000) ** _POWER[(match[2] or "").lower()], "items", error)


def parse_duration(text: str, error: Refusal = usage_error) -> float:
    """Parse a short duration, such as a timeout, into seconds. A bare number is seconds."""
    return float(_seconds(text, error))


def parse_long_duration(text: str, error: Refusal = usage_error) -> float:
    """Parse a duration that may well be hours or days, such as a retention, into seconds. It needs a unit, unless it is 0."""
    seconds, number = parse_duration(text, error), text.strip()
    if seconds and number[-1].isdigit():
        raise error(f"{number} would be seconds; add a unit, as in {number}d, {number}h or {number}s")
    return seconds


def parse_whole_seconds(text: str, error: Refusal = usage_error) -> int:
    """Parse a long duration for a field that counts seconds. Rounding could give 0, which often means "never"."""
    if not (seconds := parse_long_duration(text, error)).is_integer():
        raise error(f"{text.strip()!r} is not a whole number of seconds; write for example 1s or 5m")
    return int(seconds)


def parse_age(text: str, error: Refusal = usage_error) -> int:
    """Parse the age of files into seconds. `6m` is refused: whoever means months would lose all but the newest files."""
    if (match := _TERM.fullmatch(text := trimmed(text, error))) and match[2] == "m":
        raise _minutes_or_months(text, match[1], error)
    if match and not match[2]:
        raise error(f"{text!r} needs a unit; write for example 30d or 12h")
    return parse_whole_seconds(text, error)


def trimmed(text: str, error: Refusal, excess: str = "large") -> str:
    """Return a short value with its white space, such as a pasted no-break space, reduced to single spaces between words."""
    if len(text) > _TEXT_MAX:
        raise error(f"{text[:40]!r}... is too {excess}; a value has at most {_TEXT_MAX} characters")
    return " ".join(text.split())


def _seconds(text: str, error: Refusal) -> Fraction:
    malformed = f"{(text := trimmed(text, error, 'long'))!r} is not a duration; write for example 500ms, 30s, 1h30m or 2w"
    if not _TERMS.fullmatch(text):
        raise error(malformed)
    terms: list[tuple[str, str]] = _TERM.findall(text)
    total, larger = Fraction(0), None
    for digits, word in terms:
        number = _number(text, digits, error)
        if days := _CALENDAR_DAYS.get(word.lower()):
            raise error(f"{text!r}: months and years vary in length; write days, as in {round(number * days)}d")
        # M is months to systemd and rclone. Only after hours, as in 1H30M, is it surely minutes.
        if word == "M" and larger != _SECONDS["h"]:
            raise _minutes_or_months(text, digits, error)
        if (unit := _SECONDS.get(word.lower() or "s")) is None:
            raise error(malformed)
        if larger is not None and unit >= larger:
            raise error(f"{text!r} is not a duration; write each unit once, from the largest to the smallest, as in 1d12h30m")
        total, larger = total + number * unit, unit
    if total > DURATION_MAX_S:
        raise error(f"{text!r} is too long; the longest duration is {DURATION_MAX_S}s")
    return total


def _minutes_or_months(text: str, digits: str, error: Refusal) -> Exception:
    days = round(_number(text, digits, error) * 30)
    return error(f"{text!r} could mean minutes or months; write {digits}min or {days}d")


def _number(text: str, digits: str, error: Refusal) -> Fraction:
    """Return the exact value of `digits`, which are a part of `text`. Countries differ in what a point and a comma mean."""
    if re.fullmatch(r"[1-9][0-9]{0,2}[.,][0-9]{3}", digits):
        whole, decimal = re.sub("[.,]", "", digits), digits.replace(",", ".")
        decimal = decimal.rstrip("0").rstrip(".") if decimal.endswith("0") else f"{decimal}0"
        choices = " or ".join(text.replace(digits, choice, 1) for choice in (whole, decimal))
        raise error(f"{text!r} is ambiguous, because {digits[-4]!r} may separate thousands or decimals; write {choices}")
    if re.fullmatch(r"[1-9][0-9]{0,2}([.,])[0-9]{3}(\1[0-9]{3})+", digits):
        return Fraction(re.sub("[.,]", "", digits))
    if not re.fullmatch(r"[0-9_]*\.?[0-9]+", digits):
        raise error(f"{text!r} has a comma or a second point; write decimals as in 1.5, and thousands as in 1500")
    return Fraction(digits)


def _scaled(text: str, digits: str, unit: int, things: str, error: Refusal) -> int:
    """Multiply a decimal number by its unit exactly, which a float cannot do beyond 2^53."""
    if unit == 1 and re.fullmatch(r"[1-9][0-9]{0,2},[0-9]{3}", digits):
        digits = digits.replace(",", "")  # as our own messages write it; without a unit there are no decimals
    number = _number(text, digits, error) * unit
    # 0.1KiB may be rounded, but nothing may become 0, which often means "no limit".
    if 0 < number < 1 or (unit == 1 and not number.is_integer()):
        raise error(f"{text!r} is not a whole number of {things}")
    if number > NUMBER_MAX:
        raise error(f"{text[:40]!r} is too large; the largest number is {NUMBER_MAX}")
    return int(number)
