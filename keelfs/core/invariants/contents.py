"""File contents: I10 to I13, and I15 for the numbers of slices.

Chunks are read once, in the order of their files. The slices that they hold are sorted by number (20 bytes each), so that
owners, inline data and the delete queue can be compared in a single pass.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from functools import partial

from keelfs.core import codec, keys
from keelfs.core.data import extents
from keelfs.core.invariants.inode_table import NOWHERE, REGULAR
from keelfs.core.invariants.numbers import above
from keelfs.core.invariants.sorting import Sorted
from keelfs.core.invariants.state import ALL, InodeRange, State, Violation, ranges
from keelfs.core.model import CHUNK_BYTES, ORIGIN_SHIFT, ZEROS, Extent

_INLINE = 1 << 31
_KIND = (1 << 32) - 1
_INO = (1 << 64) - 1
_OF_SLICES = (keys.SLICE_REFS, keys.DELETE_QUEUE, keys.INLINE, keys.DIGESTS, keys.SLICE_CLASS)
_CHUNK_KEY = struct.Struct(">xQI")
_ONE_EXTENT = struct.Struct(">xIIQII")


def check(state: State) -> Iterator[Violation]:
    held = Sorted(state.workspace, 20)
    yield from state.check("checking contents", partial(_chunks, state, held), state.parts)
    yield from state.check("checking saved contents", partial(_saved, state, held), state.ranges(keys.VERSION))
    parts = ranges(record >> 96 for record in held.splits())
    yield from state.check("checking slices", partial(_slices, state, held), parts)
    yield from _counters(state, held)
    for key, _ in state.pairs(keys.CLASS_CHANGE):
        if state.txn.get(keys.slice_class(number := keys.number_at(key, 5))) is None:
            yield Violation(13, f"slice {number} has a change of its storage class, and no class")


def _saved(state: State, held: Sorted, numbers: range) -> Iterator[Violation]:
    with held.adding() as add:
        for key, value in state.saved_chunks(numbers):
            yield from _hold(add, keys.number_at(key), keys.short_at(key, 9), extents.decode(value))


def _chunks(state: State, held: Sorted, part: InodeRange) -> Iterator[Violation]:
    table = state.inodes
    allocated = table.allocated[part.rows].tolist()
    covered = [0] * len(allocated)
    before = (0, -1)  # the last record's file and chunk
    with held.adding() as add:
        for key, value in state.pairs(keys.CHUNK, part.numbers):
            ino, index = _CHUNK_KEY.unpack(key)
            row = table.find(ino)
            is_file = row != NOWHERE and table.mode[row] >> 12 == REGULAR
            if row != NOWHERE:
                covered[row - part.rows.start] += extents.allocated(index, value)
            if is_file and (only := _only_slice(value, table.size[row] - index * CHUNK_BYTES)):
                add(only | ino << 32)
            else:
                chunk = extents.decode(value)
                if not is_file or not chunk:
                    yield Violation(11, f"chunk {index} of {ino} is empty or belongs to no regular file", ino=ino)
                else:
                    yield from _within(ino, index, chunk, table.size[row])
                if (run := extents.run_before(value)) and index - run <= (before[1] if before[0] == ino else -1):
                    text = f"chunk {index} of {ino} stands for {run} more, and some of these have extents of their own"
                    yield Violation(11, text)
                yield from _hold(add, ino, index, chunk)
            before = (ino, index)
    for ino, kept, counted in zip(table.number[part.rows], allocated, covered, strict=True):
        if kept != counted:
            yield Violation(10, f"inode {ino} has {kept} bytes allocated, its extents take {counted}", ino=ino)


def _only_slice(value: bytes, end_max: int) -> int:
    """The record, without its inode, of a chunk that has one valid extent with bytes, as most have; 0 for any other."""
    if len(value) != _ONE_EXTENT.size:
        return 0
    pos, length, number, off, kind = _ONE_EXTENT.unpack(value)
    is_within = pos + length <= end_max and pos + length <= CHUNK_BYTES and off + length <= kind & ~_INLINE <= CHUNK_BYTES
    return number << 96 | kind if is_within and length and 0 < number < ZEROS else 0


def _within(ino: int, index: int, chunk: list[Extent], size: int) -> Iterator[Violation]:
    at = 0
    for one in chunk:
        if one.pos < at or one.length < 1 or not one.slice or not fits(one, size - index * CHUNK_BYTES):
            yield Violation(11, f"chunk {index} of {ino}, size {size}: {one}", ino=ino)
        at = one.pos + one.length


def fits(one: Extent, end_max: int) -> bool:
    """Whether an extent is within its slice and chunk and, if it has bytes, within the file, which ends at `end_max`."""
    end = one.pos + one.length
    if one.slice == ZEROS:
        is_run = not one.off or one.length == CHUNK_BYTES
        return end <= CHUNK_BYTES and is_run and not one.size and not one.inline
    return end <= min(CHUNK_BYTES, end_max) and one.off + one.length <= one.size <= CHUNK_BYTES


def _hold(add: Callable[[int], None], ino: int, index: int, chunk: list[Extent]) -> Iterator[Violation]:
    """Record that a chunk owns its slices, each once."""
    kinds: dict[int, int] = {}
    for one in chunk:
        kind = one.size | _INLINE if one.inline else one.size
        if one.slice != ZEROS and kinds.setdefault(one.slice, kind) != kind:
            yield Violation(12, f"slice {one.slice} has two sizes or kinds in chunk {index} of {ino}", ino=ino)
    for number, kind in kinds.items():
        add(number << 96 | ino << 32 | kind)


def _uses(records: Iterator[int]) -> Iterator[tuple[int, int, bool]]:
    """Yield each slice's first record, how many chunks own it, and whether all give it the same size and kind."""
    first = next(records, None)
    if first is None:
        return
    owners, alike = 1, True
    for record in records:
        if record >> 96 == first >> 96:
            owners, alike = owners + 1, alike and record & _KIND == first & _KIND
        else:
            yield first, owners, alike
            first, owners, alike = record, 1, True
    yield first, owners, alike


def _slices(state: State, held: Sorted, numbers: range) -> Iterator[Violation]:
    further, queued, inline, digests, classes = kept = [_Numbers(state, prefix, numbers) for prefix in _OF_SLICES]
    for first, owners, alike in _uses(held.between(numbers.start << 96, numbers.stop << 96)):
        number, ino, size, is_inline = first >> 96, first >> 32 & _INO, first & _INLINE - 1, first & _INLINE
        if min(further.number, queued.number, inline.number, digests.number, classes.number) < number:
            yield from _strays(state, kept, number)
        if not alike:
            yield Violation(12, f"slice {number} of inode {ino} has another size or kind elsewhere", ino=ino)
        counted = codec.decode_counter(further.take()) if further.number == number else None
        if owners != 1 + (counted or 0) or counted == 0:
            yield Violation(12, f"slice {number} has {owners} owners, and beside the first {counted or 0} are counted", ino=ino)
        if queued.number == number:
            yield Violation(12, f"slice {number} is in use by inode {ino} and in the delete queue", ino=ino)
        if digests.number == number and not is_inline:  # those of an inline slice are strays
            digests.take()
        if classes.number == number and not is_inline:
            classes.take()
        there = len(inline.take()) if inline.number == number else None
        if is_inline and there != size:
            text = f"inline slice {number} of inode {ino}: {size} bytes in use, {'none' if there is None else there} kept"
            yield Violation(13, text, ino=ino)
        elif there is not None and not is_inline:
            yield Violation(13, f"slice {number} of inode {ino} is in objects, and {there} inline bytes are kept", ino=ino)
    yield from _strays(state, kept, numbers.stop)


def _strays(state: State, kept: list[_Numbers], stop: int) -> Iterator[Violation]:
    """Pass over the keys of slices below `stop`, which no chunk holds."""
    further, queued, inline, digests, classes = kept
    for stray, _ in further.before(stop):
        yield Violation(12, f"slice {stray} has further owners and none at all")
    while queued.number < stop:
        queued.take()
    for stray, data in inline.before(stop):
        yield Violation(13, f"inline slice {stray}: {len(data)} bytes kept, none in use")
    for stray, _ in digests.before(stop):
        yield Violation(13, f"slice {stray} has digests, and no objects in use")
    for stray, _ in classes.before(stop):
        if state.txn.get(keys.pending_deletion(stray)) is None:
            yield Violation(13, f"slice {stray} has a storage class, and no objects")


def _counters(state: State, held: Sorted) -> Iterator[Violation]:
    """Compare with the highest slice number that this cluster assigned, and with the highest origin of a slice."""
    own, highest = (held.last_below(stop << 96) >> 96 for stop in (1 << ORIGIN_SHIFT, ALL.stop))
    for key, _ in state.pairs(keys.DELETE_QUEUE):
        number = keys.number_at(key)
        own, highest = own if number >> ORIGIN_SHIFT else max(own, number), max(highest, number)
    yield from above(state, keys.NEXT_SLICE, own)
    yield from above(state, keys.NEXT_ORIGIN, highest >> ORIGIN_SHIFT)


class _Numbers:
    """The pairs of a prefix, read in parallel with an ascending sequence of numbers. `number` is that of the next pair; after
    the last one, it is greater than all."""

    def __init__(self, state: State, prefix: bytes, numbers: range) -> None:
        self._pairs = state.pairs(prefix, numbers)
        self.number, self._value = 0, b""
        self.take()

    def take(self) -> bytes:
        """The value of `number`. Goes on to the next pair."""
        value, pair = self._value, next(self._pairs, None)
        self.number, self._value = (ALL.stop, b"") if pair is None else (int.from_bytes(pair[0][1:]), pair[1])
        return value

    def before(self, stop: int) -> Iterator[tuple[int, bytes]]:
        while self.number < stop:
            yield self.number, self.take()
