"""The dirty data of a file: written but not committed yet. Pure bookkeeping, without I/O or time.

Data is collected in dirty extents. Each is contiguous within one chunk, and the commit makes it an extent of the chunk. Usually
its data is a slice of its own, divided into blocks from the extent's start. Small extents that are closed together share a
slice (dirty_extent.py).

There are two layers on top of the committed data:

    open     disjoint extents that still accept data, sorted by position. The full blocks of an extent are *frozen*: they are
             being uploaded and cannot change any more. The rest may be overwritten in place and appended to.
    closed   extents that accept no more data, oldest first. They are committed in this order.

Invariants
 D1  Open data is newer than closed data wherever they overlap; among closed extents the later one is newer.
 D2  Open extents of a chunk are sorted and disjoint.
 D3  A frozen block never changes: a write that overlaps one first closes its extent and then goes to a new one.
 D4  An extent's first `use` bytes will be committed: its `length`, less the part truncated after it was frozen.
 D5  The extents of a pack are closed in one step and adjacent in the list of closed extents. They leave it all together when
     they are committed or discarded, or one by one through truncation. They are frozen, and so never inline.
 D6  Appended extents cover `tail` to `end` without gaps, and nothing else is dirty there. Their position assumes a certain end
     of the file; the commit gives them their real one. They are in no pack.

Blocks to be uploaded are added to `ready`, with their carrier: the extent, or its pack. The writer takes them from there.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from operator import attrgetter, itemgetter
from typing import Final

from keelfs.client.data.dirty_extent import Carrier, DirtyExtent, Pack, pack_groups
from keelfs.objects.slices import CHUNK_BYTES, INLINE_REACH

_pos: Final = attrgetter("pos")
_WRITE_BACK_EXTENTS_MAX: Final = 64


class DirtyFile:
    """A file's dirty data. The caller checks sizes and positions."""

    def __init__(self, block_bytes: int, inline_bytes: int) -> None:
        self._block_bytes = block_bytes
        self._inline_bytes = inline_bytes
        self._open: dict[int, list[DirtyExtent]] = {}
        self._closed: dict[int, list[DirtyExtent]] = {}
        self.ready: list[tuple[Carrier, int]] = []
        self.end = 0  # offset in the file after the last dirty byte
        self.tail: int | None = None  # offset of the first appended byte; None: nothing was appended
        self.committed_end = 0  # the size of the file when the last flush began

    def __bool__(self) -> bool:
        return bool(self._open or self._closed)

    @property
    def is_inline(self) -> bool:
        """Whether commits can carry all dirty data, with nothing to upload first."""
        return all(extent.is_inline and self._may_be_inline(extent) for extent in self.all_extents())

    def touches(self, chunk: int) -> bool:
        return chunk in self._open or chunk in self._closed

    def next_chunk(self, chunk: int, otherwise: int) -> int:
        """The first chunk from `chunk` on with dirty data, or `otherwise`."""
        return min((number for layer in (self._open, self._closed) for number in layer if number >= chunk), default=otherwise)

    def write(self, chunk: int, pos: int, data: memoryview, *, append: bool = False) -> int:
        """Write within a chunk. Returns by how many bytes memory use grew. The caller ensures D6."""
        if append and self.tail is None:
            self.tail = chunk * CHUNK_BYTES + pos
        self.end = max(self.end, chunk * CHUNK_BYTES + pos + len(data))
        grown = 0
        while data:
            extents = self._open.setdefault(chunk, [])
            index = bisect_right(extents, pos, key=_pos)
            available = (extents[index].pos if index < len(extents) else CHUNK_BYTES) - pos
            extent = extents[index - 1] if index else None
            if extent is None or pos > extent.end or (append and not extent.appended):
                extent = DirtyExtent(chunk, pos, self._block_bytes, appended=append)
                extents.insert(index, extent)
            elif pos < extent.pos + extent.frozen:
                self._close_extent(extent)  # D3
                continue
            part = data[:available]
            grown += extent.put(pos - extent.pos, part)
            extent.use = extent.length
            if extent.length - extent.frozen >= self._block_bytes:
                self._freeze(extent, extent.length // self._block_bytes * self._block_bytes)
            pos += len(part)
            data = data[len(part) :]
        return grown

    def close_all(self) -> None:
        """Close all open extents, small ones last. They are disjoint (D2), so the order does not matter."""
        for extents in list(self._open.values()):
            small: list[DirtyExtent] = []
            for extent in list(extents):
                if extent.frozen or extent.appended or self._may_be_inline(extent):
                    self._close_extent(extent)
                else:
                    small.append(extent)
            for group in pack_groups(small, self._block_bytes):
                self._close_together(group)

    def close_for_write_back(self, limit: int) -> None:
        """Close all extents for write-back: their commit carries the data, and the journal uploads it later.

        This does nothing unless all data is still open, lies within the first `limit` bytes of the file, and would otherwise
        need an object.
        """
        extents = self._open.get(0, [])
        if self._closed or self.end > limit or len(extents) > _WRITE_BACK_EXTENTS_MAX:
            return
        if any(extent.frozen for extent in extents) or all(map(self._may_be_inline, extents)):
            return
        for extent in extents:
            extent.write_back = True
        self._closed[0] = self._open.pop(0)

    def closed(self) -> list[DirtyExtent]:
        """All closed extents, in commit order within each chunk."""
        return [extent for extents in self._closed.values() for extent in extents]

    def all_extents(self) -> list[DirtyExtent]:
        return [extent for layer in (self._closed, self._open) for extents in layer.values() for extent in extents]

    def remove(self, extent: DirtyExtent) -> bool:
        """Remove a closed extent. Return False if it was already removed."""
        extents = self._closed.get(extent.chunk, [])
        if extent not in extents:
            return False
        extents.remove(extent)
        extent.gone = True
        if not extents:
            del self._closed[extent.chunk]
        if extent.appended:
            after = extent.chunk * CHUNK_BYTES + extent.end
            self.tail = after if after < self.end else None
        if not self:
            self.end = 0
        return True

    def put_in_objects(self, extents: Iterable[DirtyExtent]) -> None:
        """Freeze closed inline extents, so that they are uploaded as objects instead."""
        for extent in extents:
            extent.write_back = False
            if extent.is_inline:
                self._freeze(extent, extent.length)

    def clear(self) -> None:
        for extent in self.all_extents():
            extent.gone = True
        self._open.clear()
        self._closed.clear()
        self.ready.clear()
        self.end = 0
        self.tail = None

    def ranges(self, chunk: int, pos: int, length: int) -> list[tuple[int, int, DirtyExtent | None]]:
        """Divide a range of a chunk into (pos, length, newest extent that holds it or None), in order and without gaps."""
        end = pos + length
        ranges: list[tuple[int, int, DirtyExtent | None]] = []
        gaps = _overlay(self._open.get(chunk, ()), [(pos, end)], ranges)
        for extent in reversed(self._closed.get(chunk, ())):
            if not gaps:
                break
            if extent.pos < end and extent.end > pos:
                gaps = _overlay((extent,), gaps, ranges)
        ranges.extend((start, stop - start, None) for start, stop in gaps)
        ranges.sort(key=itemgetter(0))
        return ranges

    def cut(self, size: int) -> tuple[int, list[DirtyExtent]]:
        """Drop all dirty data beyond `size` of the file. Returns the bytes of memory freed, and the extents that are now
        empty."""
        freed = 0
        emptied: list[DirtyExtent] = []
        for layer in (self._open, self._closed):
            for chunk in list(layer):
                keep = max(size - chunk * CHUNK_BYTES, 0)
                for extent in [extent for extent in layer.get(chunk, ()) if extent.end > keep]:
                    use = max(keep - extent.pos, 0)
                    freed += self._cut_extent(extent, use, is_open=layer is self._open)
                    if not use:
                        emptied.append(extent)
        self.end = min(self.end, size) if self else 0
        if self.tail is not None and size <= self.tail:
            self.tail = None
        return freed, emptied

    def _cut_extent(self, extent: DirtyExtent, use: int, *, is_open: bool) -> int:
        freed = 0
        if is_open:
            if extent.length > max(use, extent.frozen):
                freed = extent.shrink(max(use, extent.frozen))
                extent.use = extent.length
            if use < extent.frozen or not use:
                self._close_extent(extent)
        extent.use = use  # D4
        if not use:
            extent.gone = True
            extents = self._closed[extent.chunk]
            extents.remove(extent)
            if not extents:
                del self._closed[extent.chunk]
        return freed

    def _close_extent(self, extent: DirtyExtent) -> None:
        extents = self._open[extent.chunk]
        del extents[bisect_left(extents, extent.pos, key=_pos)]
        if not extents:
            del self._open[extent.chunk]
        self._closed.setdefault(extent.chunk, []).append(extent)
        if extent.frozen or not self._may_be_inline(extent):
            self._freeze(extent, extent.length)

    def _close_together(self, extents: list[DirtyExtent]) -> None:
        if len(extents) == 1:
            self._close_extent(extents[0])
            return
        pack = Pack(extents)
        for extent in extents:
            self._close_extent(extent)
        self.ready.append((pack, 0))

    def _may_be_inline(self, extent: DirtyExtent) -> bool:
        """Whether the extent is small, and is near the start of the file or continues it, like a line of a log."""
        if extent.length > self._inline_bytes:
            return False
        base = extent.chunk * CHUNK_BYTES
        # An extent at the start of a chunk is excluded, because it may be the second part of an append that crosses the chunk
        # boundary. Both parts must be committed in one request, which may lack room for both as inline data.
        continues = extent.pos > 0 and (extent.appended or base + extent.pos == self.committed_end)
        return continues or base + extent.end <= INLINE_REACH * self._inline_bytes

    def _freeze(self, extent: DirtyExtent, upto: int) -> None:
        first = -(-extent.frozen // self._block_bytes)
        extent.frozen = upto
        self.ready.extend((extent, number) for number in range(first, -(-upto // self._block_bytes)))


def _overlay(
    extents: list[DirtyExtent] | tuple[DirtyExtent, ...],
    gaps: list[tuple[int, int]],
    ranges: list[tuple[int, int, DirtyExtent | None]],
) -> list[tuple[int, int]]:
    """Add to `ranges` the parts of the gaps that disjoint, sorted `extents` cover. Returns the remaining gaps."""
    remaining: list[tuple[int, int]] = []
    for pos, end in gaps:
        index = max(bisect_right(extents, pos, key=_pos) - 1, 0)
        while index < len(extents) and extents[index].pos < end:
            extent = extents[index]
            index += 1
            if extent.end <= pos:
                continue
            if extent.pos > pos:
                remaining.append((pos, extent.pos))
                pos = extent.pos
            stop = min(extent.end, end)
            ranges.append((pos, stop - pos, extent))
            pos = stop
            if pos == end:
                break
        if pos < end:
            remaining.append((pos, end))
    return remaining
