"""The extents of one chunk, in their stored form: sorted, disjoint, 24 bytes each.

A commit lays one extent (or a hole) over the chunk. Extents below it are cut. Only the extents that the new range touches are
decoded; they are found by bisection. When a slice has no extent left in the chunk, the chunk releases it, and slices.py checks
for other owners.

The extents of a slice need not be adjacent, because small writes share a slice. They are found by searching for its number. An
extent of ZEROS is a range that is allocated and was never written. It has no owners, and adjacent ones are merged, so that a
file which is allocated in small steps keeps one extent.

A record whose only extent is zeros from end to end may stand for a run of chunks: `off` is the number of equal chunks before
it, which have no records. So a few records allocate a range of any size. slices.py hides runs from all other modules.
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
_NOT_INLINE: Final = bytes(range(128))  # as the first byte of a size
#: Up to this many slices are searched for one by one.
_FEW: Final = 8
#: A chunk is charged for the state that it takes, if that is more than its data: this much for each extent, and a part of its
#: inline slices, which stay whole when they are cut. The first chunk has an allowance, so that small files pay for data only.
EXTENT_CHARGE: Final = 64
_INLINE_PART: Final = 4
_ALLOWANCE: Final = 4096
#: The work of deleting or copying a chunk is counted in slices. The record itself is as much as this many.
_RECORD_WORK: Final = 3
_EXTENTS_PER_SLICE: Final = 16


class Held(NamedTuple):
    """A slice as stored in a chunk's extents."""

    slice: int
    size: int
    inline: bool


class Spliced(NamedTuple):
    """The result of a change: the new value (EMPTY if nothing is left), and the slices it freed."""

    value: bytes
    freed: list[Held]


def check(value: bytes) -> int:
    """The number of extents; CorruptState if the bytes are not valid extents."""
    if len(value) % RECORD_BYTES != 1 or value[0] != VERSION:
        raise CorruptState(f"extents: {len(value)} bytes that start with {value[:16].hex()}")
    return len(value) // RECORD_BYTES


def encode(extents: Iterable[Extent]) -> bytes:
    return EMPTY + b"".join([_pack(extent) for extent in extents])


def decode(value: bytes) -> list[Extent]:
    check(value)
    return [Extent._make(one) for one in fields(memoryview(value)[1:])]


def fields(records: bytes | memoryview) -> list[tuple[int, int, int, int, int, bool]]:
    """The fields of extents. `records` holds complete extents, without the version byte."""
    return [
        (pos, length, slice_id, off, size & ~_INLINE, size >= _INLINE)
        for pos, length, slice_id, off, size in _RECORD.iter_unpack(records)
    ]


def run(before: int) -> bytes:
    """The record of a chunk of zeros that also stands for the `before` chunks before it."""
    return EMPTY + _pack(Extent(0, CHUNK_BYTES, ZEROS, before, 0, False))


def run_before(value: bytes) -> int:
    """The number of chunks before its own that a record stands for."""
    if len(value) != len(EMPTY) + RECORD_BYTES:
        return 0
    one = _at(value, 0)
    return one.off if one.slice == ZEROS else 0


def splice(value: bytes, *written: Extent) -> Spliced:
    """Write extents over the chunk, one after the other; slice 0 makes a hole of its range."""
    if value == EMPTY and len(written) == 1 and written[0].slice:
        return Spliced(EMPTY + _pack(written[0]), [])
    check(value)
    row = bytearray(value)
    cut = [_put(row, one.pos, one.pos + one.length, (one,) if one.slice else ()) for one in written]
    return _spliced(bytes(row), b"".join(cut))


def replace(value: bytes, start: int, end: int, laid: Sequence[Extent]) -> Spliced:
    """Replace the contents of the range by `laid` (sorted, disjoint, within the range)."""
    check(value)
    row = bytearray(value)
    cut = _put(row, start, end, laid)
    return _spliced(bytes(row), cut)


def _spliced(value: bytes, cut: bytes) -> Spliced:
    return Spliced(value, unheld(value, _held(cut)) if cut else [])


def _put(row: bytearray, start: int, end: int, laid: Sequence[Extent]) -> bytes:
    """Like `replace`, in place. Returns the records that were cut or removed."""
    count = len(row) // RECORD_BYTES
    if laid and ZEROS in (laid[0].slice, laid[-1].slice):
        start, end, laid = _joined(row, count, start, end, laid)
    low = _first_ending_after(row, count, start)
    high = low + 1 if low < count and _at(row, low).pos < end else low
    if high < count and _at(row, high).pos < end:  # seldom, so most writes need one search
        high = _first_from(row, count, end, high)
    middle = [_pack(one) for one in laid]
    if low < high:
        first, last = _at(row, low), _at(row, high - 1)
        if first.pos < start:
            middle.insert(0, _pack(clip(first, 0, start)))
        if last.pos + last.length > end:
            middle.append(_pack(clip(last, end, CHUNK_BYTES)))
    place = slice(1 + low * RECORD_BYTES, 1 + high * RECORD_BYTES)
    cut = bytes(row[place])
    row[place] = b"".join(middle)
    return cut


def fill(value: bytes, start: int, end: int) -> Spliced:
    """Fill the holes of a range with zeros."""
    laid: list[Extent] = []
    at = start
    for one in within(value, start, end):
        if one.pos > at:
            append(laid, zeros(at, one.pos - at))
        append(laid, one)
        at = one.pos + one.length
    if at < end:
        append(laid, zeros(at, end - at))
    return replace(value, start, end, laid)


def zeros(pos: int, length: int) -> Extent:
    """An extent that is allocated and was never written."""
    return Extent(pos, length, ZEROS, 0, 0, False)


def within(value: bytes, start: int, end: int) -> list[Extent]:
    """The extents in a range, clipped to it."""
    found = indexes(value, start, end)
    row = decode(EMPTY + value[1 + found.start * RECORD_BYTES : 1 + found.stop * RECORD_BYTES])
    if row:
        row[0] = clip(row[0], start, end)
        row[-1] = clip(row[-1], start, end)
    return row


def indexes(value: bytes, start: int, end: int) -> range:
    """The indexes of the extents in a range. None of them is decoded."""
    count = check(value)
    return range(_first_ending_after(value, count, start), _first_from(value, count, end))


def position(value: bytes, index: int) -> int:
    """Where an extent starts in the chunk."""
    return _at(value, index).pos


def covering(value: bytes, pos: int) -> Extent | None:
    """The whole extent that holds this byte."""
    count = check(value)
    index = _first_ending_after(value, count, pos)
    return one if index < count and (one := _at(value, index)).pos <= pos else None


def used_ranges(value: bytes, slice_id: int) -> Iterator[tuple[int, int]]:
    """Start and end, within the slice, of each of its extents."""
    check(value)
    wanted, at = _ID.pack(slice_id), 0
    while (at := value.find(wanted, at + 1)) >= 0:
        if (at - 1) % RECORD_BYTES == _ID_AT:
            _, length, _, off, _ = _RECORD.unpack_from(value, at - _ID_AT)
            yield off, off + length


def clip(one: Extent, start: int, end: int) -> Extent:
    """The part of an extent that is in the range. Its length is 0 or less if there is none."""
    pos, length, slice_id, off, size, inline = one
    skip = max(start - pos, 0)
    length = min(pos + length, end) - pos - skip
    return Extent(pos + skip, length, slice_id, off + skip if slice_id != ZEROS else 0, size, inline)


def append(row: list[Extent], one: Extent) -> None:
    """Append an extent that lies after all others in the row, merging it with the last one if it continues that."""
    if row:
        last = row[-1]
        following = 0 if one.slice == ZEROS else last.off + last.length
        if last.slice == one.slice and last.pos + last.length == one.pos and one.off == following:
            row[-1] = last._replace(length=last.length + one.length)
            return
    row.append(one)


def truncate(value: bytes, length: int) -> Spliced:
    """Cut off everything from byte `length` of the chunk."""
    return splice(value, Extent(length, CHUNK_BYTES - length, 0, 0, 0, False))


def slices(value: bytes) -> list[Held]:
    """Every slice of the chunk once, in the order of its first extent."""
    check(value)
    return _held(value[1:])


def _held(records: bytes) -> list[Held]:
    found = dict.fromkeys(_ID_AND_SIZE.iter_unpack(records))
    return [Held(number, size & ~_INLINE, size >= _INLINE) for number, size in found if number != ZEROS]


def in_objects(value: bytes) -> list[tuple[int, int]]:
    """The number and size of each slice that is not inline."""
    found = (_ID_AND_SIZE.unpack_from(value, 1),) if check(value) == 1 else dict.fromkeys(_ID_AND_SIZE.iter_unpack(value[1:]))
    return [one for one in found if one[1] < _INLINE and one[0] != ZEROS]


def numbers(value: bytes) -> set[int]:
    """The numbers of the chunk's slices."""
    check(value)
    return dict(_ID_AND_SIZE.iter_unpack(value[1:])).keys() - {ZEROS}


def work(value: bytes) -> int:
    """What it takes to delete or copy a chunk, in slices."""
    count = check(value)
    return _RECORD_WORK + (count if count <= _FEW else len(numbers(value)) + count // _EXTENTS_PER_SLICE)


def require_capacity(index: int, old: bytes, new: bytes) -> None:
    """Raise EFBIG if a chunk grows beyond its limits. A chunk loaded from a dump may be beyond them already."""
    count = len(new) // RECORD_BYTES
    if count > EXTENTS_MAX and len(new) > len(old):
        raise FsError(errno.EFBIG, f"chunk {index} would have more than {EXTENTS_MAX} extents; compact the file")
    if count > CHUNK_SLICES_MAX and CHUNK_SLICES_MAX < len(numbers(new)) > len(numbers(old)):
        raise FsError(errno.EFBIG, f"chunk {index} would have more than {CHUNK_SLICES_MAX} slices; compact the file")


def distinct(row: Iterable[Extent]) -> list[Held]:
    """Every slice of these extents once."""
    return list(dict.fromkeys(Held(one.slice, one.size, one.inline) for one in row if one.slice != ZEROS))


def inline_bytes(value: bytes) -> int:
    """The size of all inline slices of a record."""
    count = len(value[1 + _SIZE_AT :: RECORD_BYTES].rstrip(_NOT_INLINE))  # up to the last inline extent
    if not count:
        return 0
    check(value)
    sizes = dict(_ID_AND_SIZE.iter_unpack(value[1 : 1 + count * RECORD_BYTES]))
    return sum([size - _INLINE for size in sizes.values() if size >= _INLINE])


def allocated(index: int, value: bytes) -> int:
    """The bytes that are charged for the record of chunk `index`: those that its extents cover, in all chunks that it stands
    for, or more if it takes much state (EXTENT_CHARGE). Removing extents never raises this."""
    count = check(value)
    covered: int
    inline: int
    if count == 1:
        _, covered, slice_id, off, size = _RECORD.unpack_from(value, 1)
        if slice_id == ZEROS:
            covered += off * CHUNK_BYTES
        inline = size - _INLINE if size >= _INLINE else 0
    elif count:  # byte by byte, which needs no object for each extent
        covered = sum([sum(value[1 + _LENGTH_AT + at :: RECORD_BYTES]) << 24 - 8 * at for at in range(4)])
        inline = inline_bytes(value)
    else:
        return 0
    return max(covered, count * EXTENT_CHARGE + inline // _INLINE_PART - (0 if index else _ALLOWANCE))


def of_small_file(length: int, slice_id: int, off: int, size: int, inline: bool) -> tuple[bytes, int]:
    """Compute `encode` and `allocated` quickly for a chunk 0 that has one extent of data, at its start."""
    value = EMPTY + _RECORD.pack(0, length, slice_id, off, size | _INLINE if inline else size)
    return value, max(length, EXTENT_CHARGE + (size if inline else 0) // _INLINE_PART - _ALLOWANCE)


def growth(index: int, old: bytes, new: bytes) -> int:
    """The change in `allocated` from the old record to the new one."""
    return allocated(index, new) - allocated(index, old)


def _pack(extent: Extent) -> bytes:
    pos, length, slice_id, off, size, inline = extent
    return _RECORD.pack(pos, length, slice_id, off, size | _INLINE if inline else size)


def _at(value: bytes | bytearray, index: int) -> Extent:
    pos, length, slice_id, off, size = _RECORD.unpack_from(value, 1 + index * RECORD_BYTES)
    return Extent(pos, length, slice_id, off, size & ~_INLINE, size >= _INLINE)


def _first_from(value: bytes | bytearray, count: int, pos: int, low: int = 0) -> int:
    """The index of the first extent that starts at or after `pos`."""
    return bisect_left(range(1, count * RECORD_BYTES, RECORD_BYTES), (pos,), low, key=partial(_POS.unpack_from, value))


def _first_ending_after(value: bytes | bytearray, count: int, pos: int) -> int:
    """The index of the first extent that ends after `pos`."""
    index = _first_from(value, count, pos)
    if index:
        before = _at(value, index - 1)
        if before.pos + before.length > pos:
            return index - 1
    return index


def _joined(value: bytearray, count: int, start: int, end: int, laid: Sequence[Extent]) -> tuple[int, int, Sequence[Extent]]:
    """The range and its new extents, extended by the zeros that adjoin it."""
    grown = list(laid)
    first, last = laid[0], laid[-1]
    if first.slice == ZEROS and first.pos == start and start:
        index = _first_ending_after(value, count, start - 1)
        near = _at(value, index) if index < count else first
        if near.slice == ZEROS and near.pos < start:
            grown[0] = first._replace(pos=near.pos, length=first.length + start - near.pos)
            start = near.pos
    if last.slice == ZEROS and last.pos + last.length == end:
        index = _first_ending_after(value, count, end)
        near = _at(value, index) if index < count else last
        if near.slice == ZEROS and near.pos <= end < near.pos + near.length:
            more = near.pos + near.length - end
            grown[-1] = grown[-1]._replace(length=grown[-1].length + more)
            end += more
    return start, end, grown


def unheld(value: bytes, slices: Iterable[Held]) -> list[Held]:
    """Those of `slices` that have no extent in the chunk, each once, in their order."""
    asked = list(dict.fromkeys(slices))
    if len(asked) > _FEW:
        there = numbers(value)
        return [one for one in asked if one.slice not in there]
    return [one for one in asked if not holds(value, one.slice)]


def holds(value: bytes, slice_id: int) -> bool:
    """Whether the chunk has an extent of the slice."""
    wanted = _ID.pack(slice_id)
    at = value.find(wanted)
    while at >= 0:
        if (at - 1) % RECORD_BYTES == _ID_AT:
            return True
        at = value.find(wanted, at + 1)
    return False
