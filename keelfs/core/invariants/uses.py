"""Checks the use map: I62."""

from __future__ import annotations

from collections.abc import Iterator

from keelfs.core import keys
from keelfs.core.inode import use_pages
from keelfs.core.invariants.inode_table import NOWHERE
from keelfs.core.invariants.state import State, Violation


def check(state: State) -> Iterator[Violation]:
    for key, _ in wrong_pages(state):
        volume, page = keys.short_at(key, 1), keys.number_at(key, 5)
        yield Violation(62, f"page {page} of the use map has days of inodes that volume {volume} lacks", volume=volume)


def wrong_pages(state: State) -> Iterator[tuple[bytes, list[int]]]:
    """Yield (key, corrected days) for each page that records a day for a missing inode."""
    for key, value in state.pairs(keys.USE_PAGE):
        volume = keys.short_at(key, 1)
        first = keys.number_at(key, 5) * use_pages.PAGE_INODES
        days = use_pages.decode(value)
        correct_days = [day if day and _exists(state, volume, ino) else 0 for ino, day in enumerate(days, first)]
        if correct_days != days:
            yield key, correct_days


def _exists(state: State, volume: int, ino: int) -> bool:
    row = state.inodes.find(ino)
    return row != NOWHERE and state.inodes.volume[row] == volume
