"""File contents: I10 to I13, and I15 for the numbers of slices.

Chunks are read once, in the order of their files. The slices that they hold are sorted by number (20 bytes each), so that
owners, inline data and the delete queue can be compared in a single pass.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby
from typing import NamedTuple

from keelfs.core import codec, keys
from keelfs.core.data import extents
from keelfs.core.invariants.inode_table import REGULAR
from keelfs.core.invariants.numbers import above
from keelfs.core.invariants.sorting import Sorted
from keelfs.core.invariants.state import State, Violation
from keelfs.core.model import CHUNK_BYTES, ORIGIN_SHIFT, ZEROS, Extent

_INLINE = 1 << 31
_KIND = (1 << 32) - 1
_INO = (1 << 64) - 1


class Use(NamedTuple):
    """A slice in use: `owners` chunks hold it, the first of them in file `ino`."""

    slice: int
    ino: int
    size: int
    inline: bool
    owners: int
    alike: bool  # all of them have the same size and kind for it


def check(state: State) -> Iterator[Violation]:
    held = Sorted(20)
    yield from _chunks(state, held)
    yield from _hold_all(held, state.saved_chunks())
    yield from _slices(state, held)


def uses(held: Sorted) -> Iterator[Use]:
    """Every slice once, in order."""
    for number, group in groupby(held, lambda record: record >> 96):
        records = list(group)
        first = records[0]
        kind = first & _KIND
        alike = len(records) == 1 or all(record & _KIND == kind for record in records)
        yield Use(number, first >> 32 & _INO, kind & ~_INLINE, kind >= _INLINE, len(records), alike)


def held_slices(state: State) -> Sorted:
    """Which chunks hold which slices, for `uses`."""
    held = Sorted(20)
    for _ in _hold_all(held, state.all_chunks()):
        pass  # `check` reports the violations
    return held


def _hold_all(held: Sorted, chunks: Iterator[tuple[bytes, bytes]]) -> Iterator[Violation]:
    for key, value in chunks:
        yield from _hold(held, keys.number_at(key), keys.short_at(key, 9), extents.decode(value))


def _chunks(state: State, held: Sorted) -> Iterator[Violation]:
    table = state.inodes
    row = 0  # the allocation of all files before this one was checked
    covered = 0
    before = (0, -1)  # the last record's file and chunk
    for key, value in state.pairs(keys.CHUNK):
        ino, index = keys.number_at(key), keys.short_at(key, 9)
        while row < len(table) and table.number[row] < ino:
            yield from _allocation(state, row, covered)
            row, covered = row + 1, 0
        known = row < len(table) and table.number[row] == ino
        chunk = extents.decode(value)
        if known:
            covered += extents.allocated(index, value)
        if not known or table.mode[row] >> 12 != REGULAR or not chunk:
            yield Violation(11, f"chunk {index} of {ino} is empty or belongs to no regular file", ino=ino)
        else:
            yield from _within(ino, index, chunk, table.size[row])
        if (run := extents.run_before(value)) and index - run <= (before[1] if before[0] == ino else -1):
            yield Violation(11, f"chunk {index} of {ino} stands for {run} more, and some of these have extents of their own")
        before = (ino, index)
        yield from _hold(held, ino, index, chunk)
    while row < len(table):
        yield from _allocation(state, row, covered)
        row, covered = row + 1, 0


def _allocation(state: State, row: int, covered: int) -> Iterator[Violation]:
    allocated = state.inodes.allocated[row]
    if allocated != covered:
        ino = state.inodes.number[row]
        yield Violation(10, f"inode {ino} has {allocated} bytes allocated, its extents take {covered}", ino=ino)


def _within(ino: int, index: int, chunk: list[Extent], size: int) -> Iterator[Violation]:
    at = 0
    for one in chunk:
        if one.pos < at or one.length < 1 or not one.slice or not fits(one, size - index * CHUNK_BYTES):
            yield Violation(11, f"chunk {index} of {ino}, size {size}: {one}", ino=ino)
        at = one.pos + one.length


def fits(one: Extent, room: int) -> bool:
    """Whether an extent is within its slice and chunk, and the `room` up to the end of the file if it has bytes."""
    end = one.pos + one.length
    if one.slice == ZEROS:
        is_run = not one.off or one.length == CHUNK_BYTES
        return end <= CHUNK_BYTES and is_run and not one.size and not one.inline
    return end <= min(CHUNK_BYTES, room) and one.off + one.length <= one.size <= CHUNK_BYTES


def _hold(held: Sorted, ino: int, index: int, chunk: list[Extent]) -> Iterator[Violation]:
    """Record that a chunk owns its slices, each once."""
    kinds: dict[int, int] = {}
    for one in chunk:
        kind = one.size | _INLINE if one.inline else one.size
        if one.slice != ZEROS and kinds.setdefault(one.slice, kind) != kind:
            yield Violation(12, f"slice {one.slice} has two sizes or kinds in chunk {index} of {ino}", ino=ino)
    for number, kind in kinds.items():
        held.add(number << 96 | ino << 32 | kind)


def _slices(state: State, held: Sorted) -> Iterator[Violation]:
    further = _Numbers(state, keys.SLICE_REFS)
    doomed = _Numbers(state, keys.DOOMED)
    inline = _Numbers(state, keys.INLINE)
    digests = _Numbers(state, keys.DIGESTS)
    given = _Given()
    for key, _ in state.pairs(keys.DOOMED):
        given.see(keys.number_at(key))
    for use in uses(held):
        number = use.slice
        given.see(number)
        if not use.alike:
            yield Violation(12, f"slice {number} of inode {use.ino} has another size or kind elsewhere", ino=use.ino)
        for stray, _ in further.before(number):
            yield Violation(12, f"slice {stray} has further owners and none at all")
        value = further.at(number)
        counted = 0 if value is None else codec.decode_counter(value)
        if use.owners != 1 + counted or (value is not None and not counted):
            yield Violation(
                12, f"slice {number} has {use.owners} owners, and beside the first {counted} are counted", ino=use.ino
            )
        doomed.skip(number)
        if doomed.at(number) is not None:
            yield Violation(12, f"slice {number} is in use by inode {use.ino} and in the delete queue", ino=use.ino)
        for stray, data in inline.before(number):
            yield Violation(13, f"inline slice {stray}: {len(data)} bytes kept, none in use")
        yield from _stray_digests(digests.before(number + use.inline))
        digests.at(number)
        kept = inline.at(number)
        if use.inline and (kept is None or len(kept) != use.size):
            there = "none" if kept is None else len(kept)
            yield Violation(13, f"inline slice {number} of inode {use.ino}: {use.size} bytes in use, {there} kept", ino=use.ino)
        elif kept is not None and not use.inline:
            yield Violation(
                13, f"slice {number} of inode {use.ino} is in objects, and {len(kept)} inline bytes are kept", ino=use.ino
            )
    for stray, _ in further.before(ZEROS + 1):
        yield Violation(12, f"slice {stray} has further owners and none at all")
    for stray, data in inline.before(ZEROS + 1):
        yield Violation(13, f"inline slice {stray}: {len(data)} bytes kept, none in use")
    yield from _stray_digests(digests.before(ZEROS + 1))
    yield from above(state, keys.NEXT_SLICE, given.number)
    yield from above(state, keys.NEXT_ORIGIN, given.origin)


def _stray_digests(found: Iterator[tuple[int, bytes]]) -> Iterator[Violation]:
    return (Violation(13, f"slice {stray} has digests, and no objects in use") for stray, _ in found)


class _Given:
    """The highest slice number that this cluster assigned, and the highest origin of a slice."""

    def __init__(self) -> None:
        self.number = self.origin = 0

    def see(self, slice_id: int) -> None:
        origin = slice_id >> ORIGIN_SHIFT
        if origin:
            self.origin = max(self.origin, origin)
        else:
            self.number = max(self.number, slice_id)


class _Numbers:
    """The pairs of a prefix by their number, read in parallel with another ascending sequence of numbers."""

    def __init__(self, state: State, prefix: bytes) -> None:
        self._pairs = state.pairs(prefix)
        self._next: tuple[int, bytes] | None = None
        self._advance()

    def before(self, number: int) -> Iterator[tuple[int, bytes]]:
        """The pairs below `number` that were not read yet."""
        while self._next is not None and self._next[0] < number:
            yield self._next
            self._advance()

    def skip(self, number: int) -> None:
        while self._next is not None and self._next[0] < number:
            self._advance()

    def at(self, number: int) -> bytes | None:
        """The value of this number. Call `before` or `skip` first."""
        if self._next is None or self._next[0] != number:
            return None
        value = self._next[1]
        self._advance()
        return value

    def _advance(self) -> None:
        pair = next(self._pairs, None)
        self._next = None if pair is None else (keys.number_at(pair[0]), pair[1])
