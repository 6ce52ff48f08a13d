"""Plans a compaction: decides which extents of a chunk are worth copying into one slice. Pure arithmetic, no I/O.

If a chunk has many small extents, readers need an object for each. And as long as any part of an overwritten slice is in use,
all of its objects are kept. Copying extents into one new slice solves both. A large extent of a slice that is mostly in use is
not copied, because that would gain nothing. Neither are holes and zeros. The result of a compaction is not compacted again.

If other chunks share a pack, the rest of the pack is not wasted, so copying an extent out of it frees nothing. Such packs are
left to keelfs/admin/volume/pack_survey.py, which sees all the chunks that use them.

Slices outside the default storage class are not copied either. Their copies would be in the default class, and the store would
bill the read and the early deletion.
"""

from __future__ import annotations

import hashlib
import struct
from collections import Counter
from collections.abc import Container, Iterable, Sequence
from itertools import groupby, pairwise
from typing import Final, NamedTuple

from keelfs.objects.slices import ZEROS, SliceExtent

#: Number of extents that one CompactChunk may replace or skip.
EXTENTS_MAX: Final = 4096
#: A chunk with more extents or slices than this is *crowded*: it may have no room for another commit
#: (docs/internals/objects.md).
_CROWDED_EXTENTS: Final = 6000
_CROWDED_SLICES: Final = 1000
#: `relief` copies only extents that are shorter than this. Longer extents cannot crowd a chunk, because too few of them fit.
SMALL_BYTES: Final = 128 << 10
_RECORD: Final = struct.Struct(">IIQII")
_INLINE: Final = 1 << 31
#: Inline extents cost readers little: this many count as one extent.
_INLINE_PER_EXTENT: Final = 16
#: `merge` needs at least this many slices, each smaller than _MERGED_BYTES. Every _INLINE_SLICE_BYTES of inline data count as
#: one slice.
_MERGED_MIN: Final = 4
_MERGED_BYTES: Final = 1 << 20
_INLINE_SLICE_BYTES: Final = 8 << 10


class Thresholds(NamedTuple):
    """The thresholds at which a compaction is worthwhile. It must meet one of two conditions:

    - It removes at least `fewer` extents and slices, and copies at most `bytes_for_each` bytes for each of them.
    - It frees at least `freed_bytes`, and at least the fraction `freed_part` of the bytes that it copies.
    """

    fewer: int
    bytes_for_each: int
    freed_bytes: int
    freed_part: float
    merges: bool = False  # finish with one `merge` of small slices


#: Thresholds for compaction on request, and for a mount's background compaction.
ON_REQUEST: Final = Thresholds(1, 1 << 26, 1, 0.0)
IN_BACKGROUND: Final = Thresholds(512, 32 << 10, 4 << 20, 0.5, merges=True)


class Range(NamedTuple):
    """`length` bytes at `pos` of a chunk."""

    pos: int
    length: int


class CompactionPlan(NamedTuple):
    """A plan to copy `ranges` into a new slice.

    `seen` has all extents from the start of the first range to the end of the last. `ended_slices` counts the slices whose
    objects are no longer needed afterwards, and `freed_bytes` the dead bytes in them.
    """

    ranges: list[Range]
    seen: list[SliceExtent]
    ended_slices: int
    freed_bytes: int
    fills: bool = False  # the ranges may have holes and zeros, and the copy counts as a write

    @property
    def size(self) -> int:
        return sum(span.length for span in self.ranges)


def plan(
    extents: Sequence[SliceExtent],
    block_bytes: int,
    thresholds: Thresholds,
    extents_max: int = EXTENTS_MAX,
    shared: Container[int] = (),
    fixed: Container[int] = (),
) -> CompactionPlan | None:
    """Plan the first part of a chunk that is worth copying, or return None. A part has at most `extents_max` extents.

    `shared` are the slices that other chunks also use. The slices in `fixed` must not be copied.
    """
    thresholds = thresholds._replace(fewer=min(thresholds.fewer, max(extents_max // 4, 1)))
    live: Counter[int] = Counter()
    for extent in extents:
        live[extent.slice] += extent.length
    packs = {extent.slice for extent in extents if extent.slice in shared and extent.size <= block_bytes}
    retained = packs | {extent.slice for extent in extents if _stays(extent, live, block_bytes)}
    for start in range(0, len(extents), extents_max):
        part_plan = _plan_part(extents[start : start + extents_max], live, retained, packs, fixed, block_bytes, thresholds)
        if part_plan is not None:
            return part_plan
    return None


def merge(extents: Sequence[SliceExtent], extents_max: int, fixed: Container[int] = ()) -> CompactionPlan | None:
    """Plan to merge the smallest slices of a chunk's last `extents_max` extents. Return None if there are too few.

    A slice is included only if all smaller slices together have at least half its size. So each copy moves a byte to a slice
    that is at least 1.5 times as large. As a result, a byte is copied only a logarithmic number of times, and only a
    logarithmic number of small slices remain.
    """
    part = extents[-extents_max:]
    elsewhere = {extent.slice for extent in extents[:-extents_max]} | {ZEROS}
    live: Counter[int] = Counter()
    for extent in part:
        if extent.slice not in elsewhere and extent.slice not in fixed:
            live[extent.slice] += extent.length
    smaller_bytes = largest = 0
    for size in sorted(live.values()):
        if size <= 2 * smaller_bytes and size < _MERGED_BYTES:
            largest = size
        smaller_bytes += size
    moved = [extent for extent in part if 0 < live[extent.slice] <= largest]
    stored = {extent.slice for extent in moved if not extent.inline}
    inline = [extent.length for extent in moved if extent.inline]
    if len(stored) + len(inline) // _INLINE_PER_EXTENT + sum(inline) // _INLINE_SLICE_BYTES < _MERGED_MIN:
        return None
    spanned = [extent for extent in part if moved[0].pos <= extent.pos <= moved[-1].pos]
    return CompactionPlan(_ranges(moved, 0), spanned, len(stored), 0)


def relief(extents: Sequence[SliceExtent], extents_max: int, fixed: Container[int] = ()) -> CompactionPlan | None:
    """Plan to make room in a crowded chunk at any cost, by copying the small extents of its most crowded part.

    If that would leave too many extents, the shortest holes between them are filled with zeros. The slices in `fixed` must not
    be copied. Returns None if the chunk is not crowded, or if nothing can be copied.
    """

    def may_copy(extent: SliceExtent) -> bool:
        return extent.length < SMALL_BYTES and extent.slice not in fixed

    too_many_extents = len(extents) > _CROWDED_EXTENTS
    if not too_many_extents and len({extent.slice for extent in extents}) <= _CROWDED_SLICES:
        return None
    while extents and extents[-1].slice == ZEROS:  # ignore trailing zeros, which may lie beyond the end of the file
        extents = extents[:-1]

    def crowding(candidate: Sequence[SliceExtent]) -> int:
        return len({extent if too_many_extents else extent.slice for extent in candidate if may_copy(extent)})

    parts = [extents[start : start + extents_max] for start in range(0, len(extents), extents_max)]
    part = max(parts, key=crowding, default=())
    ranges = _ranges([extent for extent in part if may_copy(extent) and (too_many_extents or extent.slice != ZEROS)], 0)
    if too_many_extents and len(ranges) > len(part) // 2:
        holes = sorted(
            right.pos - left.pos - left.length for left, right in pairwise(part) if may_copy(left) and may_copy(right)
        )
        longest = holes[min(len(part) // 2, len(holes) - 1)] if holes else 0
        ranges = [span for is_copied, group in groupby(part, may_copy) if is_copied for span in _ranges(group, longest)]
    if not ranges:
        return None
    return CompactionPlan(
        ranges, [extent for extent in part if ranges[0].pos <= extent.pos < sum(ranges[-1])], 0, 0, fills=True
    )


def _ranges(extents: Iterable[SliceExtent], hole_bytes: int) -> list[Range]:
    """The ranges that the extents cover, joined across holes of at most `hole_bytes`."""
    ranges: list[Range] = []
    for extent in extents:
        if ranges and extent.pos - sum(ranges[-1]) <= hole_bytes:
            ranges[-1] = Range(ranges[-1].pos, extent.pos + extent.length - ranges[-1].pos)
        else:
            ranges.append(Range(extent.pos, extent.length))
    return ranges


def is_mostly_used(live_bytes: int, size: int) -> bool:
    """Return whether so much of a slice is in use that copying it would free too little space."""
    return 4 * live_bytes >= 3 * size


def _stays(extent: SliceExtent, live: Counter[int], block_bytes: int) -> bool:
    return extent.slice == ZEROS or (extent.length >= block_bytes and is_mostly_used(live[extent.slice], extent.size))


def _plan_part(
    part: Sequence[SliceExtent],
    live: Counter[int],
    retained: set[int],
    packs: set[int],
    fixed: Container[int],
    block_bytes: int,
    thresholds: Thresholds,
) -> CompactionPlan | None:
    """Plan the compaction of one part of a chunk. Return None if it gains too little.

    `retained` are the slices that remain in use, so that copying their extents frees nothing. All extents in one of the shared
    `packs` count as a single read.
    """
    moved = [extent for extent in part if extent.slice not in fixed and not _stays(extent, live, block_bytes)]
    if not moved:
        return None
    ranges = _ranges(moved, 0)
    moved_bytes: Counter[int] = Counter()
    for extent in moved:
        moved_bytes[extent.slice] += extent.length
    stored = [extent for extent in moved if not extent.inline]
    emptied = {
        extent.slice: extent
        for extent in stored
        if extent.slice not in retained and moved_bytes[extent.slice] == live[extent.slice]
    }
    reads = len({extent.slice if extent.slice in packs else extent for extent in stored})
    before = reads + len(emptied) + (len(moved) - len(stored)) // _INLINE_PER_EXTENT
    fewer = before - len(ranges) - 1
    freed = sum(extent.size - live[extent.slice] for extent in emptied.values())
    copied = sum(span.length for span in ranges)
    is_simpler = fewer >= thresholds.fewer and copied <= fewer * thresholds.bytes_for_each
    if not is_simpler and (freed < thresholds.freed_bytes or freed < thresholds.freed_part * copied):
        return None
    first, end = ranges[0].pos, sum(ranges[-1])
    return CompactionPlan(ranges, [extent for extent in part if first <= extent.pos < end], len(emptied), freed)


def digest(extents: Sequence[SliceExtent]) -> bytes:
    """The digest of these extents, as defined in protos/meta.proto."""
    pack = _RECORD.pack
    records = [
        pack(extent.pos, extent.length, extent.slice, extent.off, extent.size | _INLINE if extent.inline else extent.size)
        for extent in extents
    ]
    return hashlib.sha256(b"".join(records)).digest()
