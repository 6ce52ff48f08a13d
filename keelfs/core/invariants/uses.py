"""The use map: I62."""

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
    """The keys of the pages that have days of missing inodes, each with the days that it should have."""
    for key, value in state.pairs(keys.USE_PAGE):
        volume, first, days = keys.short_at(key, 1), keys.number_at(key, 5) * use_pages.PAGE_INODES, use_pages.decode(value)
        right = [day if day and _exists(state, volume, ino) else 0 for ino, day in enumerate(days, first)]
        if right != days:
            yield key, right


def _exists(state: State, volume: int, ino: int) -> bool:
    row = state.inodes.find(ino)
    return row != NOWHERE and state.inodes.volume[row] == volume
