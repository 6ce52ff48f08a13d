"""The sizes and ages in the stored text of a policy.

This grammar is part of the state's format: a replayed entry must be accepted or refused as it was at first, and mean the same.
So it does not follow base/quantity.py, which reads what people type.
"""

from __future__ import annotations

import errno
import re
from fractions import Fraction
from typing import Final

from keelfs.core.errors import FsError

AGE_UNITS_S: Final = {"d": 86400, "h": 3600, "s": 1}
_SIZE: Final = re.compile(r"(\d+(?:\.\d+)?)([kmgtp]?)i?b?", re.IGNORECASE)
_SIZE_MAX: Final = (1 << 63) - 1
_DIGITS_MAX: Final = 100
_BARE_BYTES_MIN: Final = 1_000_000
_AGE_MAX_S: Final = (1 << 32) - 1


def size(text: str) -> int:
    """Return the bytes of smaller=. Raises FsError (EINVAL)."""
    if (match := _SIZE.fullmatch(text)) and len(match[1]) <= _DIGITS_MAX:
        count = int(Fraction(match[1]) * 1024 ** " kmgtp".index(match[2].lower() or " "))
        if count <= _SIZE_MAX:
            return count
    raise FsError(errno.EINVAL, f"{text!r} is not a size; write for example 4MiB, 300M or 0")


def large_size(text: str) -> int:
    """Return the bytes of larger=. Raises FsError (EINVAL)."""
    count = size(text)
    if text[-1].isdigit() and 0 < Fraction(text) < _BARE_BYTES_MIN:
        raise FsError(errno.EINVAL, f"{text} would be bytes; add a unit, as in {text}MiB")
    return count


def age_s(text: str) -> int:
    """Return the seconds of unused= or unmodified=. Raises FsError (EINVAL)."""
    if not re.fullmatch(r"[0-9]+[dhs]", text):
        raise FsError(errno.EINVAL, f"{text!r} needs whole days, hours or seconds; write for example 30d or 12h")
    if (seconds := int(text[:-1]) * AGE_UNITS_S[text[-1]]) > _AGE_MAX_S:
        raise FsError(errno.EINVAL, f"{text[:40]!r} is too long; the longest age is {_AGE_MAX_S}s")
    return seconds
