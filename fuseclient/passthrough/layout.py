"""The layout of a file: the slices that hold its committed bytes.

Slices are immutable, so comparing two layouts shows which ranges may have changed.
"""

from __future__ import annotations

import hashlib
import struct
from bisect import bisect_right
from collections.abc import Iterable
from itertools import pairwise
from typing import Final, NamedTuple

from keelfs.client.attr import Attr, data_version_of, size_of
from keelfs.client.data.committed import CHUNKS_MAX
from keelfs.client.session.slice_service import MetaSliceService
from keelfs.objects.slices import CHUNK_BYTES, ZEROS

#: The first byte of a range of a file, and the byte after its last.
Range = tuple[int, int]

_PIECE: Final = struct.Struct("<QQQq")


class LayoutExtent(NamedTuple):
    """Byte n of the file, from `start` up to `end`, is byte n + `shift` of the slice."""

    start: int
    end: int
    slice: int
    shift: int


class FileLayout(NamedTuple):
    """Where a file's bytes are stored. `pieces` are sorted and disjoint. The gaps between them read as zeros."""

    size: int = 0
    pieces: tuple[LayoutExtent, ...] = ()

    def digest(self) -> bytes:
        packed = (_PIECE.pack(*piece) for piece in (LayoutExtent(0, self.size, 0, 0), *self.pieces))
        return hashlib.sha256(b"".join(packed)).digest()

    def source(self, offset: int) -> tuple[int, int] | None:
        """Return the (slice, shift) of the extent that contains this offset, or None in a gap."""
        index = bisect_right(self.pieces, offset, key=lambda piece: piece.start) - 1
        return self.pieces[index][2:] if index >= 0 and offset < self.pieces[index].end else None


def differences(old: FileLayout, new: FileLayout) -> list[Range]:
    """Return the ranges whose bytes may differ between two layouts. Bytes beyond a layout's size count as zeros."""
    boundaries = sorted({offset for piece in (*old.pieces, *new.pieces) for offset in piece[:2]})
    return merged((start, end) for start, end in pairwise(boundaries) if old.source(start) != new.source(start))


def merged(ranges: Iterable[Range]) -> list[Range]:
    """Sort the ranges, and merge those that overlap or touch."""
    disjoint: list[Range] = []
    for start, end in sorted(ranges):
        if disjoint and start <= disjoint[-1][1]:
            disjoint[-1] = (disjoint[-1][0], max(end, disjoint[-1][1]))
        elif start < end:
            disjoint.append((start, end))
    return disjoint


async def read_layout(service: MetaSliceService, ino: int) -> tuple[Attr, FileLayout | None]:
    """Fetch a file's attributes and layout. The layout is None if the file changed between two requests. Raises FsError."""
    pieces: list[LayoutExtent] = []
    first_chunk, version = 0, None
    while True:
        attr, maps = await service.read(ino, first_chunk, CHUNKS_MAX)
        if version not in (None, data_version_of(attr)):
            return attr, None
        version, size = data_version_of(attr), size_of(attr)
        for chunk in sorted(maps):
            for extent in maps[chunk].extents:
                start = chunk * CHUNK_BYTES + extent.pos
                if extent.slice != ZEROS and start < size:
                    pieces.append(LayoutExtent(start, min(start + extent.length, size), extent.slice, extent.off - start))
        first_chunk += CHUNKS_MAX
        if not maps and first_chunk * CHUNK_BYTES < size:
            first_chunk = await service.next_chunk(ino, first_chunk)
        if first_chunk * CHUNK_BYTES >= size:
            return attr, FileLayout(size, tuple(pieces))
