"""Plans a compaction: decides which extents of a chunk are worth copying into one slice. Pure arithmetic, no I/O.

If a chunk has many small extents, readers need an object for each. And as long as any part of an overwritten slice is in use,
all of its objects are kept. Copying extents into one new slice solves both. A large extent of a slice that is mostly in use
stays where it is, because copying it would gain nothing. So do holes and zeros. A compaction that was executed is not
planned again.

The rest of a pack that other chunks hold is not waste, and copying an extent out of it frees nothing. Such packs are left to
keelfs/admin/volume/pack_survey.py, which sees all their owners.

Slices outside the default storage class stay too. Their copies would be in the default class, and the store would bill the read
and the early deletion.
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
#: With more extents or slices, a chunk may have no room for another commit (docs/internals/objects.md).
_CROWDED_EXTENTS: Final = 6000
_CROWDED_SLICES: Final = 1000
#: `relief` leaves longer extents where they are. A chunk has too few of them to be crowded.
SMALL_BYTES: Final = 128 << 10
_RECORD: Final = struct.Struct(">IIQII")
_INLINE: Final = 1 << 31
#: Inline extents cost readers little: this many count as one extent.
_INLINE_PER_EXTENT: Final = 16
#: `merge` needs this many slices, each smaller than _MERGED_BYTES. Inline data counts as one for each _INLINE_SLICE_BYTES.
_MERGED_MIN: Final = 4
_MERGED_BYTES: Final = 1 << 20
_INLINE_SLICE_BYTES: Final = 8 << 10


class Worth(NamedTuple):
    """When copying is worthwhile. Either it removes at least `fewer` extents and slices and copies at most `bytes_for_each` for
    each; or it frees at least `freed_bytes`, and at least the fraction `freed_part` of the bytes copied."""

    fewer: int
    bytes_for_each: int
    freed_bytes: int
    freed_part: float
    merges: bool = False  # finish with one `merge` of small slices


#: Thresholds for compaction on request, and for a mount's background compaction.
ASKED: Final = Worth(1, 1 << 26, 1, 0.0)
BY_ITSELF: Final = Worth(512, 32 << 10, 4 << 20, 0.5, merges=True)


class Range(NamedTuple):
    """`length` bytes at `pos` of a chunk."""

    pos: int
    length: int


class CompactionPlan(NamedTuple):
    """Copy `ranges` into a new slice. `seen`: all extents from the first range to the end of the last. `ended_slices`: slices
    with objects that are no longer needed afterwards. `freed_bytes`: the bytes in them that were already unused."""

    ranges: list[Range]
    seen: list[SliceExtent]
    ended_slices: int
    freed_bytes: int
    fills: bool = False  # the ranges may have holes and zeros, and the copy counts as a write

    @property
    def size(self) -> int:
        return sum(one.length for one in self.ranges)


def plan(
    extents: Sequence[SliceExtent],
    block_bytes: int,
    worth: Worth,
    extents_max: int = EXTENTS_MAX,
    shared: Container[int] = (),
    fixed: Container[int] = (),
) -> CompactionPlan | None:
    """Plan the first part of a chunk, of at most `extents_max` extents, that is worth copying. None: there is none.
    `shared`: slices that other chunks hold too. `fixed`: slices that must not be copied."""
    worth = worth._replace(fewer=min(worth.fewer, max(extents_max // 4, 1)))
    live: Counter[int] = Counter()
    for one in extents:
        live[one.slice] += one.length
    packs = {one.slice for one in extents if one.slice in shared and one.size <= block_bytes}
    stay = packs | {one.slice for one in extents if _stays(one, live, block_bytes)}
    for start in range(0, len(extents), extents_max):
        found = _part(extents[start : start + extents_max], live, stay, packs, fixed, block_bytes, worth)
        if found is not None:
            return found
    return None


def merge(extents: Sequence[SliceExtent], extents_max: int, fixed: Container[int] = ()) -> CompactionPlan | None:
    """Plan to merge the smallest slices of a chunk's last `extents_max` extents. None: they are too few.

    A slice takes part only if the smaller ones together have half its size. So each copy takes a byte to a slice that is at
    least 1.5 times as large, and both the copies of a byte and the small slices that remain are logarithmic in number."""
    part, elsewhere = extents[-extents_max:], {extent.slice for extent in extents[:-extents_max]} | {ZEROS}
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
    seen = [extent for extent in part if moved[0].pos <= extent.pos <= moved[-1].pos]
    return CompactionPlan(_ranges(moved, 0), seen, len(stored), 0)


def relief(extents: Sequence[SliceExtent], extents_max: int, fixed: Container[int] = ()) -> CompactionPlan | None:
    """Plan to make room in a crowded chunk, whatever it costs: copy the small extents of its most crowded part. If that leaves
    too many extents, the shortest holes between them are filled with zeros. None: the chunk is not crowded, or nothing can be
    done. `fixed`: slices that must not be copied."""

    def may_copy(one: SliceExtent) -> bool:
        return one.length < SMALL_BYTES and one.slice not in fixed

    is_long = len(extents) > _CROWDED_EXTENTS
    if not is_long and len({one.slice for one in extents}) <= _CROWDED_SLICES:
        return None
    while extents and extents[-1].slice == ZEROS:  # they may lie beyond the end of the file
        extents = extents[:-1]
    parts = [extents[start : start + extents_max] for start in range(0, len(extents), extents_max)]
    part = max(parts, key=lambda some: len({one if is_long else one.slice for one in some if may_copy(one)}), default=())
    ranges = _ranges([one for one in part if may_copy(one) and (is_long or one.slice != ZEROS)], 0)
    if is_long and len(ranges) > len(part) // 2:
        holes = sorted(two.pos - one.pos - one.length for one, two in pairwise(part) if may_copy(one) and may_copy(two))
        longest = holes[min(len(part) // 2, len(holes) - 1)] if holes else 0
        ranges = [one for is_copied, some in groupby(part, may_copy) if is_copied for one in _ranges(some, longest)]
    if not ranges:
        return None
    return CompactionPlan(ranges, [one for one in part if ranges[0].pos <= one.pos < sum(ranges[-1])], 0, 0, fills=True)


def _ranges(extents: Iterable[SliceExtent], hole_bytes: int) -> list[Range]:
    """The ranges that the extents cover, joined across holes of at most `hole_bytes`."""
    ranges: list[Range] = []
    for one in extents:
        if ranges and one.pos - sum(ranges[-1]) <= hole_bytes:
            ranges[-1] = Range(ranges[-1].pos, one.pos + one.length - ranges[-1].pos)
        else:
            ranges.append(Range(one.pos, one.length))
    return ranges


def is_mostly_used(live_bytes: int, size: int) -> bool:
    """Whether so much of a slice is in use that copying it is not worth the space."""
    return 4 * live_bytes >= 3 * size


def _stays(one: SliceExtent, live: Counter[int], block_bytes: int) -> bool:
    return one.slice == ZEROS or (one.length >= block_bytes and is_mostly_used(live[one.slice], one.size))


def _part(
    part: Sequence[SliceExtent],
    live: Counter[int],
    stay: set[int],
    packs: set[int],
    fixed: Container[int],
    block_bytes: int,
    worth: Worth,
) -> CompactionPlan | None:
    """Plan the compaction of one part of a chunk; None if it gains too little. `stay`: slices of which an extent stays, so that
    copying the rest frees nothing. All extents in one of the shared `packs` count as one."""
    moved = [one for one in part if one.slice not in fixed and not _stays(one, live, block_bytes)]
    if not moved:
        return None
    ranges = _ranges(moved, 0)
    here: Counter[int] = Counter()
    for one in moved:
        here[one.slice] += one.length
    stored = [one for one in moved if not one.inline]
    ended = {one.slice: one for one in stored if one.slice not in stay and here[one.slice] == live[one.slice]}
    reads = len({one.slice if one.slice in packs else one for one in stored})
    before = reads + len(ended) + (len(moved) - len(stored)) // _INLINE_PER_EXTENT
    fewer = before - len(ranges) - 1
    freed = sum(one.size - live[one.slice] for one in ended.values())
    copied = sum(one.length for one in ranges)
    is_simpler = fewer >= worth.fewer and copied <= fewer * worth.bytes_for_each
    if not is_simpler and (freed < worth.freed_bytes or freed < worth.freed_part * copied):
        return None
    first, end = ranges[0].pos, sum(ranges[-1])
    return CompactionPlan(ranges, [one for one in part if first <= one.pos < end], len(ended), freed)


def digest(seen: Sequence[SliceExtent]) -> bytes:
    """The digest of these extents, as defined in protos/meta.proto."""
    pack = _RECORD.pack
    records = [pack(one.pos, one.length, one.slice, one.off, one.size | _INLINE if one.inline else one.size) for one in seen]
    return hashlib.sha256(b"".join(records)).digest()
