"""The rule by which owners share a limit: each may take what is free, except for a reserve for those that have little."""

from __future__ import annotations

from typing import Final

RESERVE_MAX: Final = 2048
#: Once only the reserve is left, an owner may take one more only if this many times its own are still free.
_FREE_PER_OWN: Final = 8


def reserve_of(most: int) -> int:
    """How much of a limit one owner leaves to the others."""
    return min(most // 4, RESERVE_MAX)


def leaves_reserve(own: int, free: int, reserve: int) -> bool:
    """Whether an owner may take one more. The reserve is for owners that have few."""
    return free > reserve or not own or own * _FREE_PER_OWN < free
