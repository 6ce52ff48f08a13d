"""Keeps the number of directory entries that a mount prefetches in proportion to the number that its programs use.

A *use* is the first lookup or the first read of a file. It is a *hit* if prefetching has saved its request, or else a *miss*.

- In a directory, one small page is free, and each use pays for ENTRIES_PER_USE more entries. The first misses pay nothing.
  So a node that reads its few shards of a checkpoint does not list those of all other nodes.
- All directories draw on one reserve, which fits into the caches. Each use refills it a little. So a shuffled epoch over a
  larger data set fills the caches once, instead of replacing entries that nobody has used yet.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

FIRST_PAGE: Final = 32
ENTRIES_PER_USE: Final = 128
UNPAID_MISSES: Final = 24
REFILL_PER_HIT: Final = 4
_REFILL_PER_MISS: Final = 1  # without it, an empty reserve could never cause another hit
_PAGE_GROWTH: Final = 3


@dataclass(slots=True)
class DirectoryCredit:
    """How many entries of one directory may be prefetched in all, and how many have been."""

    earned: int = FIRST_PAGE
    spent: int = 0
    misses: int = 0  # since another mount last changed the directory


class PrefetchCredit:
    """The credit of one mount. All sizes are in entries."""

    def __init__(self, reserve: int, page_max: int) -> None:
        self._reserve = self._reserve_max = reserve
        self._page_max = page_max

    def earn(self, directory: DirectoryCredit, *, is_hit: bool) -> None:
        """Count a use."""
        directory.misses += not is_hit
        if is_hit or directory.misses > UNPAID_MISSES:
            directory.earned += ENTRIES_PER_USE
        self._reserve = min(self._reserve + (REFILL_PER_HIT if is_hit else _REFILL_PER_MISS), self._reserve_max)

    def next_page(self, directory: DirectoryCredit) -> int:
        """Return the size of the next page, or 0 if it is not paid for. The sizes do not depend on the credit, so that mounts
        ask for the same pages, which the servers cache."""
        size = min(max(FIRST_PAGE, _PAGE_GROWTH * directory.spent), self._page_max)
        return size if self._reserve > 0 and directory.spent + size <= directory.earned else 0

    def spend(self, directory: DirectoryCredit, entries: int) -> None:
        """Pay for entries. A negative number is a refund."""
        directory.spent += entries
        self._reserve -= entries
