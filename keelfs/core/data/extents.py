"""The extents of one chunk, in their stored form: sorted, disjoint, 24 bytes each.

A commit writes one extent (or a hole) over the chunk, and trims the extents that it overlaps. Only those extents are decoded,
and they are found by bisection. When a slice has no extent left in the chunk, the chunk releases the slice, and slices.py
checks whether other chunks still refer to it.

The extents of a slice need not be adjacent, because small writes share a slice. They are found by searching for the slice's
number.

An extent of ZEROS is a range that is allocated but was never written. ZEROS has no reference count. Adjacent extents of ZEROS
are merged, so that a file that is allocated in small steps keeps one extent.

Consecutive chunks that consist entirely of ZEROS may form a *run*. Only the last chunk of a run has a record, and its extent
reuses `off` for the number of preceding chunks in the run. So a few records can allocate a range of any size. slices.py hides
runs from all other modules.
"""

from __future__ import annotations

import errno
import struct
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import Final, NamedTuple

from keelfs.core.errors import CorruptState, FsError
from keelfs.core.model import CHUNK_BYTES, CHUNK_SLICES_MAX, EXTENTS_MAX, ZEROS, Extent

VERSION: Final = 1
EMPTY: Final = b"\x01"

# pos, length, slice, off, size with the inline flag in its highest bit
_RECORD: Final = struct.Struct(">IIQII")
RECORD_BYTES: Final = _RECORD.size
_POS: Final = struct.Struct(">I")
_ID: Final = struct.Struct(">Q")
_ID_AND_SIZE: Final = struct.Struct(">8xQ4xI")
_ID_AT: Final = 8
_LENGTH_AT: Final = 4
_SIZE_AT: Final = 20
_INLINE: Final = 1 << 31
_NOT_INLINE: Final = bytes(range(128))  # the possible first bytes of a size without the inline flag
#: Up to this many slices are searched for one by one. For more, all slice numbers of the chunk are decoded once.
_FEW: Final = 8
#: A chunk is charged for its metadata if that exceeds its data: EXTENT_CHARGE bytes for each extent, plus 1/_INLINE_PART of its
#: inline slices, which are stored whole even if they are partly overwritten. The first chunk has an allowance, so that small
#: files are charged only for their data.
EXTENT_CHARGE: Final = 64
_INLINE_PART: Final = 4
_ALLOWANCE: Final = 4096
#: The work of deleting or copying a chunk is counted in slices. The chunk's record itself counts as this many slices.
_RECORD_WORK: Final = 3
_EXTENTS_PER_SLICE: Final = 16


class SliceRef(NamedTuple):
    """A chunk's reference to a slice: the slice's number and size, and whether its data is inline."""

    slice: int
    size: int
    inline: bool


class Spliced(NamedTuple):
    """The result of a change: the new value (EMPTY if nothing is left), and the slices it freed."""

    value: bytes
    freed: list[SliceRef]


def check(value: bytes) -> int:
    """Validate the length and version of a chunk's value, and return its number of extents. Raises CorruptState."""
    if len(value) % RECORD_BYTES != 1 or value[0] != VERSION:
        raise CorruptState(f"extents: {len(value)} bytes that start with {value[:16].hex()}")
    return len(value) // RECORD_BYTES


def encode(extents: Iterable[Extent]) -> bytes:
    return EMPTY + b"".join([_pack(extent) for extent in extents])


def decode(value: bytes) -> list[Extent]:
    check(value)
    return [Extent._make(extent_fields) for extent_fields in fields(memoryview(value)[1:])]


def fields(records: bytes | memoryview) -> list[tuple[int, int, int, int, int, bool]]:
    """Decode extents into plain tuples. `records` holds complete extents, without the version byte."""
    return [
        (pos, length, slice_id, off, size & ~_INLINE, size >= _INLINE)
        for pos, length, slice_id, off, size in _RECORD.iter_unpack(records)
    ]


def run(before: int) -> bytes:
    """Return the record of a chunk of zeros that also represents the `before` preceding chunks."""
    return EMPTY + _pack(Extent(0, CHUNK_BYTES, ZEROS, before, 0, False))


def run_before(value: bytes) -> int:
    """Return how many preceding chunks a record represents, or 0 if it is not a run."""
    if len(value) != len(EMPTY) + RECORD_BYTES:
        return 0
    extent = _extent_at(value, 0)
    return extent.off if extent.slice == ZEROS else 0


def splice(value: bytes, *new_extents: Extent) -> Spliced:
    """Write extents over the chunk, one after the other; slice 0 makes a hole of its range."""
    if value == EMPTY and len(new_extents) == 1 and new_extents[0].slice:
        return Spliced(EMPTY + _pack(new_extents[0]), [])
    check(value)
    buffer = bytearray(value)
    cut = [_put(buffer, extent.pos, extent.pos + extent.length, (extent,) if extent.slice else ()) for extent in new_extents]
    return _spliced(bytes(buffer), b"".join(cut))


def replace(value: bytes, start: int, end: int, new_extents: Sequence[Extent]) -> Spliced:
    """Replace the contents of a range with `new_extents`, which must be sorted, disjoint and within the range."""
    check(value)
    buffer = bytearray(value)
    cut = _put(buffer, start, end, new_extents)
    return _spliced(bytes(buffer), cut)


def _spliced(value: bytes, cut: bytes) -> Spliced:
    return Spliced(value, unreferenced(value, _slices_in(cut)) if cut else [])


def _put(buffer: bytearray, start: int, end: int, new_extents: Sequence[Extent]) -> bytes:
    """Like `replace`, in place. Returns the records that were cut or removed."""
    count = len(buffer) // RECORD_BYTES
    if new_extents and ZEROS in (new_extents[0].slice, new_extents[-1].slice):
        start, end, new_extents = _merge_zeros(buffer, count, start, end, new_extents)
    low = _first_ending_after(buffer, count, start)
    high = low + 1 if low < count and _extent_at(buffer, low).pos < end else low
    if high < count and _extent_at(buffer, high).pos < end:  # this is rare, so most writes need only one search
        high = _first_from(buffer, count, end, high)
    middle = [_pack(extent) for extent in new_extents]
    if low < high:
        first, last = _extent_at(buffer, low), _extent_at(buffer, high - 1)
        if first.pos < start:
            middle.insert(0, _pack(clip(first, 0, start)))
        if last.pos + last.length > end:
            middle.append(_pack(clip(last, end, CHUNK_BYTES)))
    span = slice(1 + low * RECORD_BYTES, 1 + high * RECORD_BYTES)
    cut = bytes(buffer[span])
    buffer[span] = b"".join(middle)
    return cut


def fill(value: bytes, start: int, end: int) -> Spliced:
    """Fill the holes of a range with zeros."""
    new_extents: list[Extent] = []
    pos = start
    for extent in within(value, start, end):
        if extent.pos > pos:
            append(new_extents, zeros(pos, extent.pos - pos))
        append(new_extents, extent)
        pos = extent.pos + extent.length
    if pos < end:
        append(new_extents, zeros(pos, end - pos))
    return replace(value, start, end, new_extents)


def zeros(pos: int, length: int) -> Extent:
    """Return an extent that is allocated and was never written."""
    return Extent(pos, length, ZEROS, 0, 0, False)


def within(value: bytes, start: int, end: int) -> list[Extent]:
    """Return the extents in a range, clipped to it."""
    index_range = indexes(value, start, end)
    extents = decode(EMPTY + value[1 + index_range.start * RECORD_BYTES : 1 + index_range.stop * RECORD_BYTES])
    if extents:
        extents[0] = clip(extents[0], start, end)
        extents[-1] = clip(extents[-1], start, end)
    return extents


def indexes(value: bytes, start: int, end: int) -> range:
    """Return the indexes of the extents that overlap a range, without decoding them all."""
    count = check(value)
    return range(_first_ending_after(value, count, start), _first_from(value, count, end))


def position(value: bytes, index: int) -> int:
    """Return the offset in the chunk at which the extent with this index starts."""
    return _extent_at(value, index).pos


def covering(value: bytes, pos: int) -> Extent | None:
    """Return the unclipped extent that covers byte `pos`, or None if that byte is in a hole."""
    count = check(value)
    index = _first_ending_after(value, count, pos)
    return extent if index < count and (extent := _extent_at(value, index)).pos <= pos else None


def used_ranges(value: bytes, slice_id: int) -> Iterator[tuple[int, int]]:
    """Yield (start, end) within the slice for each extent that refers to it."""
    check(value)
    needle, offset = _ID.pack(slice_id), 0
    while (offset := value.find(needle, offset + 1)) >= 0:
        if (offset - 1) % RECORD_BYTES == _ID_AT:
            _, length, _, off, _ = _RECORD.unpack_from(value, offset - _ID_AT)
            yield off, off + length


def clip(extent: Extent, start: int, end: int) -> Extent:
    """Return the part of an extent that is in the range. Its length is 0 or less if there is none."""
    pos, length, slice_id, off, size, inline = extent
    skip = max(start - pos, 0)
    length = min(pos + length, end) - pos - skip
    return Extent(pos + skip, length, slice_id, off + skip if slice_id != ZEROS else 0, size, inline)


def append(extents: list[Extent], extent: Extent) -> None:
    """Append an extent that lies after all others in the list, merging it with the last one if they are contiguous."""
    if extents:
        last = extents[-1]
        following = 0 if extent.slice == ZEROS else last.off + last.length
        if last.slice == extent.slice and last.pos + last.length == extent.pos and extent.off == following:
            extents[-1] = last._replace(length=last.length + extent.length)
            return
    extents.append(extent)


def truncate(value: bytes, length: int) -> Spliced:
    """Cut off everything from byte `length` of the chunk."""
    return splice(value, Extent(length, CHUNK_BYTES - length, 0, 0, 0, False))


def slices(value: bytes) -> list[SliceRef]:
    """Return the distinct slices of a chunk, in the order of their first extents."""
    check(value)
    return _slices_in(value[1:])


def _slices_in(records: bytes) -> list[SliceRef]:
    pairs = dict.fromkeys(_ID_AND_SIZE.iter_unpack(records))
    return [SliceRef(number, size & ~_INLINE, size >= _INLINE) for number, size in pairs if number != ZEROS]


def in_objects(value: bytes) -> list[tuple[int, int]]:
    """Return the number and size of each slice that is not inline."""
    pairs = (_ID_AND_SIZE.unpack_from(value, 1),) if check(value) == 1 else dict.fromkeys(_ID_AND_SIZE.iter_unpack(value[1:]))
    return [pair for pair in pairs if pair[1] < _INLINE and pair[0] != ZEROS]


def numbers(value: bytes) -> set[int]:
    """Return the numbers of the chunk's slices."""
    check(value)
    return dict(_ID_AND_SIZE.iter_unpack(value[1:])).keys() - {ZEROS}


def work(value: bytes) -> int:
    """Estimate the work of deleting or copying a chunk, counted in slices."""
    count = check(value)
    return _RECORD_WORK + (count if count <= _FEW else len(numbers(value)) + count // _EXTENTS_PER_SLICE)


def require_capacity(index: int, old: bytes, new: bytes) -> None:
    """Raise EFBIG if a chunk grows beyond its limits. A chunk loaded from a dump may be beyond them already."""
    count = len(new) // RECORD_BYTES
    if count > EXTENTS_MAX and len(new) > len(old):
        raise FsError(errno.EFBIG, f"chunk {index} would have more than {EXTENTS_MAX} extents; compact the file")
    if count > CHUNK_SLICES_MAX and CHUNK_SLICES_MAX < len(numbers(new)) > len(numbers(old)):
        raise FsError(errno.EFBIG, f"chunk {index} would have more than {CHUNK_SLICES_MAX} slices; compact the file")


def distinct(extents: Iterable[Extent]) -> list[SliceRef]:
    """Return the distinct slices of these extents."""
    return list(
        dict.fromkeys(SliceRef(extent.slice, extent.size, extent.inline) for extent in extents if extent.slice != ZEROS)
    )


def inline_bytes(value: bytes) -> int:
    """Return the total size of a chunk's inline slices."""
    count = len(value[1 + _SIZE_AT :: RECORD_BYTES].rstrip(_NOT_INLINE))  # up to the last inline extent
    if not count:
        return 0
    check(value)
    sizes = dict(_ID_AND_SIZE.iter_unpack(value[1 : 1 + count * RECORD_BYTES]))
    return sum([size - _INLINE for size in sizes.values() if size >= _INLINE])


def allocated(index: int, value: bytes) -> int:
    """Return the bytes that are charged for the record of chunk `index`.

    The charge is the number of bytes that the extents cover, including all chunks of a run. If the charge for the metadata
    (EXTENT_CHARGE) is higher, that applies instead. Removing extents never increases the result.
    """
    count = check(value)
    covered: int
    inline: int
    if count == 1:
        _, covered, slice_id, off, size = _RECORD.unpack_from(value, 1)
        if slice_id == ZEROS:
            covered += off * CHUNK_BYTES
        inline = size - _INLINE if size >= _INLINE else 0
    elif count:  # sum the lengths one byte column at a time, which avoids creating an object for each extent
        covered = sum([sum(value[1 + _LENGTH_AT + byte :: RECORD_BYTES]) << 24 - 8 * byte for byte in range(4)])
        inline = inline_bytes(value)
    else:
        return 0
    return max(covered, count * EXTENT_CHARGE + inline // _INLINE_PART - (0 if index else _ALLOWANCE))


def of_small_file(length: int, slice_id: int, off: int, size: int, inline: bool) -> tuple[bytes, int]:
    """Compute `encode` and `allocated` quickly for a chunk 0 that has one extent of data, at its start."""
    value = EMPTY + _RECORD.pack(0, length, slice_id, off, size | _INLINE if inline else size)
    return value, max(length, EXTENT_CHARGE + (size if inline else 0) // _INLINE_PART - _ALLOWANCE)


def growth(index: int, old: bytes, new: bytes) -> int:
    """Return the change in `allocated` from the old record to the new one."""
    return allocated(index, new) - allocated(index, old)


def _pack(extent: Extent) -> bytes:
    pos, length, slice_id, off, size, inline = extent
    return _RECORD.pack(pos, length, slice_id, off, size | _INLINE if inline else size)


def _extent_at(value: bytes | bytearray, index: int) -> Extent:
    pos, length, slice_id, off, size = _RECORD.unpack_from(value, 1 + index * RECORD_BYTES)
    return Extent(pos, length, slice_id, off, size & ~_INLINE, size >= _INLINE)


def _first_from(value: bytes | bytearray, count: int, pos: int, low: int = 0) -> int:
    """Return the index of the first extent that starts at or after `pos`."""
    return bisect_left(range(1, count * RECORD_BYTES, RECORD_BYTES), (pos,), low, key=partial(_POS.unpack_from, value))


def _first_ending_after(value: bytes | bytearray, count: int, pos: int) -> int:
    """Return the index of the first extent that ends after `pos`."""
    index = _first_from(value, count, pos)
    if index:
        before = _extent_at(value, index - 1)
        if before.pos + before.length > pos:
            return index - 1
    return index


def _merge_zeros(
    value: bytearray, count: int, start: int, end: int, new_extents: Sequence[Extent]
) -> tuple[int, int, Sequence[Extent]]:
    """Extend a range and its new extents over adjacent extents of zeros. Returns the new start, end and extents."""
    extended = list(new_extents)
    first, last = new_extents[0], new_extents[-1]
    if first.slice == ZEROS and first.pos == start and start:
        index = _first_ending_after(value, count, start - 1)
        neighbor = _extent_at(value, index) if index < count else first
        if neighbor.slice == ZEROS and neighbor.pos < start:
            extended[0] = first._replace(pos=neighbor.pos, length=first.length + start - neighbor.pos)
            start = neighbor.pos
    if last.slice == ZEROS and last.pos + last.length == end:
        index = _first_ending_after(value, count, end)
        neighbor = _extent_at(value, index) if index < count else last
        if neighbor.slice == ZEROS and neighbor.pos <= end < neighbor.pos + neighbor.length:
            extra = neighbor.pos + neighbor.length - end
            extended[-1] = extended[-1]._replace(length=extended[-1].length + extra)
            end += extra
    return start, end, extended


def unreferenced(value: bytes, slices: Iterable[SliceRef]) -> list[SliceRef]:
    """Return the distinct slices in `slices` that have no extent in the chunk, in their original order."""
    candidates = list(dict.fromkeys(slices))
    if len(candidates) > _FEW:
        in_chunk = numbers(value)
        return [ref for ref in candidates if ref.slice not in in_chunk]
    return [ref for ref in candidates if not holds(value, ref.slice)]


def holds(value: bytes, slice_id: int) -> bool:
    """Whether the chunk has an extent of the slice."""
    needle = _ID.pack(slice_id)
    offset = value.find(needle)
    while offset >= 0:
        if (offset - 1) % RECORD_BYTES == _ID_AT:
            return True
        offset = value.find(needle, offset + 1)
    return False
