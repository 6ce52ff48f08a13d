"""Checks file contents: I10 to I13, and I15 for slice numbers.

Chunks are read once, in the order of their files. Their references to slices (20 bytes each) are then sorted by slice number,
so that one pass can compare them with the reference counts, the inline data and the delete queue.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from functools import partial

from keelfs.core import codec, keys
from keelfs.core.data import extents
from keelfs.core.invariants.inode_table import NOWHERE, REGULAR
from keelfs.core.invariants.numbers import check_counter
from keelfs.core.invariants.sorting import Sorted
from keelfs.core.invariants.state import ALL, InodeRange, State, Violation, ranges
from keelfs.core.model import CHUNK_BYTES, ORIGIN_SHIFT, ZEROS, Extent

# A reference from a chunk to a slice is sorted as the number `slice << 96 | ino << 32 | kind`, where `kind` is the slice's size
# with the inline flag.
_INLINE = 1 << 31
_KIND = (1 << 32) - 1
_INO = (1 << 64) - 1
_OF_SLICES = (keys.SLICE_REFS, keys.DELETE_QUEUE, keys.INLINE, keys.DIGESTS, keys.SLICE_CLASS)
_CHUNK_KEY = struct.Struct(">xQI")
_ONE_EXTENT = struct.Struct(">xIIQII")


def check(state: State) -> Iterator[Violation]:
    references = Sorted(state.workspace, 20)
    yield from state.check("checking contents", partial(_chunks, state, references), state.parts)
    yield from state.check("checking saved contents", partial(_saved, state, references), state.ranges(keys.VERSION))
    parts = ranges(record >> 96 for record in references.splits())
    yield from state.check("checking slices", partial(_slices, state, references), parts)
    yield from _counters(state, references)
    for key, _ in state.pairs(keys.CLASS_CHANGE):
        if state.txn.get(keys.slice_class(number := keys.number_at(key, 5))) is None:
            yield Violation(13, f"slice {number} has a change of its storage class, and no class")


def _saved(state: State, references: Sorted, numbers: range) -> Iterator[Violation]:
    with references.adding() as add:
        for key, value in state.saved_chunks(numbers):
            yield from _add_references(add, keys.number_at(key), keys.short_at(key, 9), extents.decode(value))


def _chunks(state: State, references: Sorted, part: InodeRange) -> Iterator[Violation]:
    table = state.inodes
    allocated = table.allocated[part.rows].tolist()
    covered = [0] * len(allocated)
    previous = (0, -1)  # the last record's file and chunk
    with references.adding() as add:
        for key, value in state.pairs(keys.CHUNK, part.numbers):
            ino, index = _CHUNK_KEY.unpack(key)
            row = table.find(ino)
            is_file = row != NOWHERE and table.mode[row] >> 12 == REGULAR
            if row != NOWHERE:
                covered[row - part.rows.start] += extents.allocated(index, value)
            if is_file and (reference := _only_slice(value, table.size[row] - index * CHUNK_BYTES)):
                add(reference | ino << 32)
            else:
                chunk = extents.decode(value)
                if not is_file or not chunk:
                    yield Violation(11, f"chunk {index} of {ino} is empty or belongs to no regular file", ino=ino)
                else:
                    yield from _within(ino, index, chunk, table.size[row])
                if (run := extents.run_before(value)) and index - run <= (previous[1] if previous[0] == ino else -1):
                    text = f"chunk {index} of {ino} stands for {run} more, and some of these have extents of their own"
                    yield Violation(11, text)
                yield from _add_references(add, ino, index, chunk)
            previous = (ino, index)
    for ino, recorded, recount in zip(table.number[part.rows], allocated, covered, strict=True):
        if recorded != recount:
            yield Violation(10, f"inode {ino} has {recorded} bytes allocated, its extents take {recount}", ino=ino)


def _only_slice(value: bytes, end_max: int) -> int:
    """Return the packed slice reference of a chunk that consists of one valid data extent, or 0 for any other chunk.

    The caller adds the inode number. This is a fast path, since most chunks have that form.
    """
    if len(value) != _ONE_EXTENT.size:
        return 0
    pos, length, number, off, kind = _ONE_EXTENT.unpack(value)
    is_within = pos + length <= end_max and pos + length <= CHUNK_BYTES and off + length <= kind & ~_INLINE <= CHUNK_BYTES
    return number << 96 | kind if is_within and length and 0 < number < ZEROS else 0


def _within(ino: int, index: int, chunk: list[Extent], size: int) -> Iterator[Violation]:
    previous_end = 0
    for extent in chunk:
        if extent.pos < previous_end or extent.length < 1 or not extent.slice or not fits(extent, size - index * CHUNK_BYTES):
            yield Violation(11, f"chunk {index} of {ino}, size {size}: {extent}", ino=ino)
        previous_end = extent.pos + extent.length


def fits(extent: Extent, end_max: int) -> bool:
    """Whether an extent stays within its slice, its chunk and its file.

    `end_max` is the end of the file, relative to the chunk. An extent of ZEROS may lie beyond it.
    """
    end = extent.pos + extent.length
    if extent.slice == ZEROS:
        is_run = not extent.off or extent.length == CHUNK_BYTES
        return end <= CHUNK_BYTES and is_run and not extent.size and not extent.inline
    return end <= min(CHUNK_BYTES, end_max) and extent.off + extent.length <= extent.size <= CHUNK_BYTES


def _add_references(add: Callable[[int], None], ino: int, index: int, chunk: list[Extent]) -> Iterator[Violation]:
    """Call `add` with one reference for each distinct slice of a chunk, and report slices whose extents disagree."""
    kinds: dict[int, int] = {}
    for extent in chunk:
        kind = extent.size | _INLINE if extent.inline else extent.size
        if extent.slice != ZEROS and kinds.setdefault(extent.slice, kind) != kind:
            yield Violation(12, f"slice {extent.slice} has two sizes or kinds in chunk {index} of {ino}", ino=ino)
    for number, kind in kinds.items():
        add(number << 96 | ino << 32 | kind)


def _uses(records: Iterator[int]) -> Iterator[tuple[int, int, bool]]:
    """Group sorted references by slice.

    Yields the slice's first reference, the number of its references, and whether they all have the same size and inline flag.
    """
    first = next(records, None)
    if first is None:
        return
    owners, is_consistent = 1, True
    for record in records:
        if record >> 96 == first >> 96:
            owners, is_consistent = owners + 1, is_consistent and record & _KIND == first & _KIND
        else:
            yield first, owners, is_consistent
            first, owners, is_consistent = record, 1, True
    yield first, owners, is_consistent


def _slices(state: State, references: Sorted, numbers: range) -> Iterator[Violation]:
    further, queued, inline, digests, classes = cursors = [_Cursor(state, prefix, numbers) for prefix in _OF_SLICES]
    for first, owners, is_consistent in _uses(references.between(numbers.start << 96, numbers.stop << 96)):
        number, ino, size, is_inline = first >> 96, first >> 32 & _INO, first & _INLINE - 1, first & _INLINE
        if min(further.number, queued.number, inline.number, digests.number, classes.number) < number:
            yield from _strays(state, cursors, number)
        if not is_consistent:
            yield Violation(12, f"slice {number} of inode {ino} has another size or kind elsewhere", ino=ino)
        stored_count = codec.decode_counter(further.take()) if further.number == number else None
        if owners != 1 + (stored_count or 0) or stored_count == 0:
            text = f"slice {number} has {owners} owners, but an invalid count of {stored_count or 0} additional owners"
            yield Violation(12, text, ino=ino)
        if queued.number == number:
            yield Violation(12, f"slice {number} is in use by inode {ino} and in the delete queue", ino=ino)
        if digests.number == number and not is_inline:  # digests of an inline slice are reported as strays later
            digests.take()
        if classes.number == number and not is_inline:
            classes.take()
        stored_size = len(inline.take()) if inline.number == number else None
        if is_inline and stored_size != size:
            amount = "none" if stored_size is None else stored_size
            yield Violation(13, f"inline slice {number} of inode {ino}: {size} bytes in use, {amount} kept", ino=ino)
        elif stored_size is not None and not is_inline:
            text = f"slice {number} of inode {ino} is in objects, and {stored_size} inline bytes are kept"
            yield Violation(13, text, ino=ino)
    yield from _strays(state, cursors, numbers.stop)


def _strays(state: State, cursors: list[_Cursor], stop: int) -> Iterator[Violation]:
    """Advance the cursors to the slice `stop`, and report the keys on the way, whose slices no chunk refers to."""
    further, queued, inline, digests, classes = cursors
    for stray, _ in further.before(stop):
        yield Violation(12, f"slice {stray} has an owner count, but no chunk refers to it")
    while queued.number < stop:
        queued.take()
    for stray, data in inline.before(stop):
        yield Violation(13, f"inline slice {stray}: {len(data)} bytes kept, none in use")
    for stray, _ in digests.before(stop):
        yield Violation(13, f"slice {stray} has digests, and no objects in use")
    for stray, _ in classes.before(stop):
        if state.txn.get(keys.pending_deletion(stray)) is None:
            yield Violation(13, f"slice {stray} has a storage class, and no objects")


def _counters(state: State, references: Sorted) -> Iterator[Violation]:
    """Check that the slice counter and the origin counter (model.ORIGIN_SHIFT) are above all values in use."""
    highest_local, highest = (references.last_below(stop << 96) >> 96 for stop in (1 << ORIGIN_SHIFT, ALL.stop))
    for key, _ in state.pairs(keys.DELETE_QUEUE):
        number = keys.number_at(key)
        if not number >> ORIGIN_SHIFT:
            highest_local = max(highest_local, number)
        highest = max(highest, number)
    yield from check_counter(state, keys.NEXT_SLICE, highest_local)
    yield from check_counter(state, keys.NEXT_ORIGIN, highest >> ORIGIN_SHIFT)


class _Cursor:
    """A cursor over the keys of one prefix, for a merge join with ascending slice numbers.

    `number` is the number in the current key. At the end, it is greater than any valid number.
    """

    def __init__(self, state: State, prefix: bytes, numbers: range) -> None:
        self._pairs = state.pairs(prefix, numbers)
        self.number, self._value = 0, b""
        self.take()

    def take(self) -> bytes:
        """Return the current value, and advance to the next key."""
        value, pair = self._value, next(self._pairs, None)
        self.number, self._value = (ALL.stop, b"") if pair is None else (int.from_bytes(pair[0][1:]), pair[1])
        return value

    def before(self, stop: int) -> Iterator[tuple[int, bytes]]:
        while self.number < stop:
            yield self.number, self.take()
