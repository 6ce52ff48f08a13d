"""Decides whether to fetch a whole pack for one small file, although the other files may never be read. Pure logic: no I/O.

A program that reads a tree stays in a few packs, and soon needs their other files. A program that reads shuffled samples is
*scattered* over many packs, and returns to one only by chance.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from keelfs.base.credit import Credit
from keelfs.client.blocks.memory import BlockRef
from keelfs.client.blocks.tier import BlockSpan

_RECENT_FETCHES: Final = 32
#: Reads count as scattered if more than this many packs were recently fetched only in part.
_INCOMPLETE_MAX: Final = 8
#: Unless reads are scattered, a pack is fetched whole after this many recent fetches of its files.
_RANGED_MAX: Final = 3
#: A program that reads two files of one pack in a row is probably reading a tree. This many further packs are then fetched
#: whole.
PACKS_PREFETCHED: Final = 8


class PackReads:
    """The recent fetches from packs. Without `prefetch`, no pack is fetched whole."""

    def __init__(self, *, prefetch: bool) -> None:
        self._recent: deque[tuple[BlockRef, BlockSpan]] = deque(maxlen=_RECENT_FETCHES)
        self._prefetches = prefetch
        self._credit = Credit(PACKS_PREFETCHED)

    def span_for(self, ref: BlockRef, segments: BlockSpan) -> BlockSpan:
        """Choose and record what to fetch for a file that lies in `segments` of a pack."""
        span = BlockSpan(0, ref.size) if self._prefetches and self._takes_whole(ref, segments) else segments
        self._recent.append((ref, span))
        return span

    def _takes_whole(self, ref: BlockRef, segments: BlockSpan) -> bool:
        recent = self._recent
        earlier = [span for pack, span in recent if pack == ref]
        if sum(span != (0, pack.size) for pack, span in dict(recent).items()) > _INCOMPLETE_MAX:
            return len(earlier) > 1 and _are_adjacent(*sorted((*earlier[-2:], segments)))
        if recent and recent[-1][0] == ref:
            self._credit.earn(PACKS_PREFETCHED)
        elif self._credit:
            self._credit.spend(1)
        else:
            return len(earlier) >= _RANGED_MAX
        return True


def _are_adjacent(first: BlockSpan, second: BlockSpan, third: BlockSpan) -> bool:
    return second.start <= first.end and third.start <= second.end
