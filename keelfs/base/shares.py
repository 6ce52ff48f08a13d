"""Fair sharing of a limited resource.

Any owner may take free units, but the last units form a reserve for owners that hold only a few.
"""

from __future__ import annotations

from typing import Final

RESERVE_MAX: Final = 2048
#: An owner may take from the reserve only while the free units exceed this multiple of the units that it holds.
_FREE_PER_OWN: Final = 8


def reserve_of(limit: int) -> int:
    """Return the size of the reserve for a limit."""
    return min(limit // 4, RESERVE_MAX)


def leaves_reserve(own: int, free: int, reserve: int) -> bool:
    """Return whether an owner that holds `own` units may take another, given the `free` units and the `reserve`."""
    return free > reserve or not own or own * _FREE_PER_OWN < free
