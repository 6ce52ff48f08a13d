"""Encoding of times that do not fit into 64-bit nanoseconds: before 1677 and after 2262.

The kernel has 64-bit seconds. Messages have a pair of fields for such a time, `x_s` and `x_ns`. Usually `x_s` is 0 and `x_ns`
counts nanoseconds since the epoch. For a time out of that range, `x_s` has the seconds and `x_ns` the fraction, 0 to
999,999,999. Every pair of values is valid.
"""

from __future__ import annotations

from typing import Final

_NS: Final = 1_000_000_000
_FIRST: Final = -(1 << 63)
_LAST: Final = (1 << 63) - 1


def split(time_ns: int) -> tuple[int, int]:
    """Split nanoseconds since the epoch into the fields `x_s` and `x_ns`."""
    if _FIRST <= time_ns <= _LAST:
        return 0, time_ns
    return divmod(time_ns, _NS)


def join(seconds: int, nanoseconds: int) -> int:
    """Combine the fields `x_s` and `x_ns` into nanoseconds since the epoch."""
    return seconds * _NS + nanoseconds % _NS if seconds else nanoseconds
