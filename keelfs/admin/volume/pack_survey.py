"""Finds the slices that are worth repacking: packs with much unused space, and spilled data. Pure logic, no I/O.

The metadata counts the chunks that own a slice, but does not list them. So the survey collects the extents of a slice during a
walk through the files, and decides when it has met all owners. It leaves a slice alone if some owners are outside the walk,
because copying would free nothing.

Memory is bounded. When too many extents wait for a decision, the survey drops the slices with the higher numbers, and asks for
another walk. Files may change meanwhile: that can make a decision wasteful, but never unsafe.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from keelfs.client.data.compaction import is_mostly_used
from keelfs.core.ops.repack import CHUNKS_MAX, EXTENTS_MAX
from keelfs.objects.garbage import SliceSet
from keelfs.objects.layout import ORIGIN_SHIFT
from keelfs.objects.slices import ZEROS

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from keelfs.client.blocks.settings import DataSettings
    from keelfs.objects.slices import ChunkMap, SliceExtent

#: Extents that may wait for a decision: some 100 MB.
WAITING_MAX: Final = 200_000
#: The cost of all chunks in one Repack. A chunk costs its number of extents, and at least so much that CHUNKS_MAX fit.
#: A chunk with more extents goes alone.
COST_MAX: Final = EXTENTS_MAX
_COST_MIN: Final = COST_MAX // CHUNKS_MAX


class HoldingChunk(NamedTuple):
    """A chunk that holds a slice."""

    ino: int
    chunk: int
    cost: int


class LiveRange(NamedTuple):
    """A range of a slice that is in use, and owners that fit into one Repack. The extent's `pos` has no meaning."""

    extent: SliceExtent
    owners: set[HoldingChunk]


class PackSurvey:
    """Finds the packs to repack. With `must_move`, it finds the slices of these extents instead, however large and full."""

    def __init__(self, settings: DataSettings, must_move: Callable[[SliceExtent], bool] | None = None) -> None:
        self._must_move = must_move
        self._settings = settings
        self._waiting: dict[int, dict[HoldingChunk, list[SliceExtent]]] = {}  # by slice
        self._count = 0  # of the extents in `_waiting`
        self._decided = SliceSet()  # a walk meets a file once for each of its names
        self._first, self._end = 0, ZEROS  # the slice numbers of this walk
        self.skipped = 0  # slices with owners that no walk has met

    def add(self, ino: int, chunk: int, known: ChunkMap) -> list[list[LiveRange]]:
        """Record a chunk, whose map has `owners`. Returns the live ranges of each slice that should be repacked now."""
        owner = HoldingChunk(ino, chunk, min(max(len(known.extents), _COST_MIN), COST_MAX))
        held: dict[int, list[SliceExtent]] = {}
        for one in filter(self._is_candidate, known.extents):
            if self._must_move or one.slice not in known.classes:  # a copy would be in the default class
                held.setdefault(one.slice, []).append(one)
        found = []
        for number, extents in held.items():
            owners = self._waiting.setdefault(number, {})
            self._count += len(extents) - len(owners.get(owner, ()))
            owners[owner] = extents
            if len(owners) >= known.owners.get(number, 1):
                self._drop(number)
                self._decided.update((number,))
                live = _live_ranges(owners)
                used = sum(one.extent.length for one in live)
                if self._must_move or extents[0].inline or not is_mostly_used(used, extents[0].size):
                    found.append(live)
        if self._count > WAITING_MAX:
            self._narrow()
        return found

    def next_walk(self) -> bool:
        """End a walk. Returns whether another one is needed."""
        self.skipped += len(self._waiting)
        self._waiting, self._count = {}, 0
        self._first, self._end = self._end, ZEROS
        return self._first < ZEROS

    def _is_candidate(self, one: SliceExtent) -> bool:
        if not self._first <= one.slice < self._end or one.slice in self._decided:
            return False
        if self._must_move is not None:
            return self._must_move(one)
        if one.inline:
            return one.size > self._settings.inline_bytes
        origin = self._settings.origins.get(one.slice >> ORIGIN_SHIFT)
        if origin is not None and not origin.owned:
            return False  # its object belongs to another volume, and would stay
        return one.size <= self._settings.block_bytes and not is_mostly_used(one.length, one.size)

    def _narrow(self) -> None:
        """Leave half of the waiting slices to the next walk. A slice that exceeds the limit by itself is skipped."""
        numbers = sorted(self._waiting)
        later = numbers[len(numbers) // 2 :]
        for number in later:
            self._drop(number)
        if self._waiting:
            self._end = later[0]
        else:
            self._decided.update(later)
            self.skipped += 1

    def _drop(self, number: int) -> None:
        self._count -= sum(map(len, self._waiting.pop(number).values()))


def _live_ranges(owners: Mapping[HoldingChunk, list[SliceExtent]]) -> list[LiveRange]:
    """The used ranges of one slice, in order. Overlapping extents become one range, so that clones still share their data."""
    live: list[LiveRange] = []
    cost = end = 0  # of the last range
    for _, owner, one in sorted((one.off, owner, one) for owner, extents in owners.items() for one in extents):
        if one.off >= end or (owner not in live[-1].owners and cost + owner.cost > COST_MAX):
            live.append(LiveRange(one, set()))
            cost = end = 0
        extent, sharing = live[-1]
        cost += 0 if owner in sharing else owner.cost
        sharing.add(owner)
        end = max(end, one.off + one.length)
        live[-1] = LiveRange(extent._replace(length=end - extent.off), sharing)
    return live
