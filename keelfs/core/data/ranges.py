"""Operations on ranges of a file: fallocate and copy_range, as changes of its chunk records.

Each operation first builds a plan, which is a list with at most one change per record. Only planning can fail, and `write` then
applies the plan. No data is copied: extents are cut, shifted and shared. Ranges are exact to the byte, except that collapsing
and inserting need multiples of UNIT.

Copying, allocating, zeroing and punching accept ranges of any length, but handle only `step_length` bytes at a time: at most
STEP_RECORDS records and STEP_EXTENTS extents, so that other requests are not delayed. The caller continues from there.

Collapsing and inserting shift the rest of the file, which cannot be done in steps. A shift of more than SHIFTED_CHUNKS_MAX
chunks or SHIFTED_EXTENTS_MAX extents is refused with EFBIG, like any change that takes a chunk beyond its limits
(extents.require_capacity). These operations fill a chunk with at most INLINE_CHUNK_MAX inline bytes, because those bytes must
fit into one answer.
"""

from __future__ import annotations

import errno
from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import Final, NamedTuple

from keelfs.core.context import Context
from keelfs.core.data import extents
from keelfs.core.data.extents import EMPTY, SliceRef, Spliced
from keelfs.core.data.slices import ChunkRun, chunk_runs, put_run, release, share
from keelfs.core.errors import FsError
from keelfs.core.model import CHUNK_BYTES, FILE_SIZE_MAX, Extent, Inode
from keelfs.core.txn import ReadTxn, WriteTxn

UNIT: Final = 4096
STEP_RECORDS: Final = 128
STEP_EXTENTS: Final = 1024
SHIFTED_CHUNKS_MAX: Final = 256  # 16 GiB
SHIFTED_EXTENTS_MAX: Final = 1024
INLINE_CHUNK_MAX: Final = 1 << 20
LAST_CHUNK: Final = FILE_SIZE_MAX // CHUNK_BYTES - 1


class ChunkChange(NamedTuple):
    """The new contents of chunks `first` to `last`.

    `gained` lists the slices that the record newly refers to, and `freed` the slices that it no longer refers to. `allocated`
    is the change in the file's allocated bytes.
    """

    first: int
    last: int
    value: bytes
    gained: list[SliceRef]
    freed: list[SliceRef]
    allocated: int


class Plan(NamedTuple):
    """The changes for `length` bytes of an operation's range, after which the file has `size` bytes."""

    changes: list[ChunkChange]
    length: int
    size: int

    @property
    def growth(self) -> int:
        return sum(change.allocated for change in self.changes)


class ChunkSpan(NamedTuple):
    """Bytes `start` to `end` of each of the chunks `first` to `last`, which all have the extents in `value`."""

    first: int
    last: int
    value: bytes
    start: int
    end: int


class FileExtent(NamedTuple):
    """An extent at byte `offset` of a file; its own `pos` is ignored."""

    offset: int
    extent: Extent


def write(txn: WriteTxn, ctx: Context, inode: Inode, changes: Sequence[ChunkChange]) -> None:
    """Apply planned changes to a file's chunks, and update the reference counts of their slices."""
    for change in changes:
        share(txn, change.gained)
    for change in changes:
        release(txn, ctx, inode.volume, change.freed)
        put_run(txn, inode, ChunkRun(change.first, change.last, change.value))


def step_length(txn: ReadTxn, inode: Inode, offset: int, length: int) -> int:
    """Return how many bytes of a range one operation may copy or replace. This is at least one.

    A chunk with many extents always starts a new operation, so that a client knows which chunk has reached its limits.
    """
    end = offset + length
    budget = STEP_EXTENTS
    runs = chunk_runs(txn, inode, offset // CHUNK_BYTES, (end - 1) // CHUNK_BYTES) if inode.allocated else ()
    for count, run in enumerate(runs, 1):
        if extents.check(run.value) > STEP_EXTENTS and run.first * CHUNK_BYTES > offset:
            return run.first * CHUNK_BYTES - offset
        indexes = extents.indexes(run.value, *_clip(run.first, offset, end))
        if len(indexes) > budget:
            return run.first * CHUNK_BYTES + extents.position(run.value, indexes[budget]) - offset
        if count == STEP_RECORDS:
            return min(length, (run.last + 1) * CHUNK_BYTES - offset)
        budget -= len(indexes)
    return length


def shrink_to(txn: ReadTxn, inode: Inode, size: int) -> int:
    """Return the size to which one operation may truncate a file on its way to `size`. A chunk is never split across steps."""
    first, last = size // CHUNK_BYTES, (inode.size - 1) // CHUNK_BYTES
    if last <= first or not _exceeds_step(txn, inode, first, last):
        return size
    count = STEP_RECORDS
    while count > 1 and _exceeds_step(txn, inode, last + 1 - count, last):
        count //= 2
    # This loop terminates, because the chunks from `first` on exceed one step.
    while not _exceeds_step(txn, inode, last + 1 - 2 * count, last):
        count *= 2
    return (last + 1 - count) * CHUNK_BYTES


def batch_beyond_end(txn: ReadTxn, inode: Inode) -> list[ChunkRun]:
    """Return the first batch of chunk records beyond a file's end, or [] if one operation can handle them all."""
    batch: list[ChunkRun] = []
    total = 0
    for run in chunk_runs(txn, inode, max(inode.size - 1, 0) // CHUNK_BYTES + 1, LAST_CHUNK):
        if len(batch) >= STEP_RECORDS or total >= STEP_EXTENTS:
            return batch
        batch.append(run)
        total += extents.check(run.value)
    return []


def _exceeds_step(txn: ReadTxn, inode: Inode, first: int, last: int) -> bool:
    totals = accumulate(extents.check(run.value) for run in chunk_runs(txn, inode, max(first, 0), last))
    return any(count > STEP_RECORDS or total > STEP_EXTENTS for count, total in enumerate(totals, 1))


def allocate(txn: ReadTxn, inode: Inode, offset: int, length: int) -> list[ChunkChange]:
    """Fill the holes in the range with zeros."""
    return [_change(span, extents.fill(span.value, span.start, span.end)) for span in _chunk_ranges(txn, inode, offset, length)]


def zero(txn: ReadTxn, inode: Inode, offset: int, length: int) -> list[ChunkChange]:
    """Replace the whole range by zeros."""
    return [
        _change(span, extents.splice(span.value, extents.zeros(span.start, span.end - span.start)))
        for span in _chunk_ranges(txn, inode, offset, length)
    ]


def punch(txn: ReadTxn, inode: Inode, offset: int, length: int) -> list[ChunkChange]:
    """Make the whole range a hole."""
    return [
        _change(span, extents.replace(span.value, span.start, span.end, ()))
        for span in _chunk_ranges(txn, inode, offset, length)
        if span.value != EMPTY
    ]


def collapse(txn: ReadTxn, inode: Inode, offset: int, length: int) -> list[ChunkChange]:
    """Remove the range; the data after it moves towards the start."""
    return _shift(txn, inode, offset, offset + length, -length)


def insert(txn: ReadTxn, inode: Inode, offset: int, length: int) -> list[ChunkChange]:
    """Insert a hole; the data from `offset` on moves towards the end."""
    return _shift(txn, inode, offset, offset, length)


def read(txn: ReadTxn, inode: Inode, offset: int, length: int) -> list[FileExtent]:
    """Return the extents of a range, in order."""
    return [
        FileExtent(span.last * CHUNK_BYTES + extent.pos, extent)
        for span in _by_chunk(txn, inode, offset, length)
        for extent in extents.within(span.value, span.start, span.end)
    ]


def replace(txn: ReadTxn, inode: Inode, offset: int, length: int, new: Sequence[FileExtent]) -> list[ChunkChange]:
    """Replace the contents of the range by the extents in `new`, leaving holes between them.

    `new` must be sorted, and some chunk must already refer to each of its slices.
    """
    by_chunk: dict[int, list[Extent]] = {}
    for extent in new:
        _append(by_chunk, *extent)
    changes = []
    for span in _by_chunk(txn, inode, offset, length):
        chunk_extents = by_chunk.get(span.last, [])
        if chunk_extents or span.value != EMPTY:
            change = _change(
                span, extents.replace(span.value, span.start, span.end, chunk_extents), extents.distinct(chunk_extents)
            )
            changes.append(_require_inline_capacity(change, errno.EOPNOTSUPP))
    return changes


def _shift(txn: ReadTxn, inode: Inode, keep: int, start: int, distance: int) -> list[ChunkChange]:
    """Keep the data before `keep`, shift the data from `start` on by `distance`, and remove the data in between."""
    records = _records(txn, inode, keep // CHUNK_BYTES)
    by_chunk: dict[int, list[Extent]] = {index: [] for index in records}
    for index, value in records.items():
        base = index * CHUNK_BYTES
        for extent in extents.decode(value):
            head, tail = extents.clip(extent, 0, keep - base), extents.clip(extent, start - base, CHUNK_BYTES)
            if head.length > 0:
                _append(by_chunk, base + head.pos, head)
            if tail.length > 0:
                _append(by_chunk, base + tail.pos + distance, tail)
    if len(by_chunk) > SHIFTED_CHUNKS_MAX or max(by_chunk, default=0) > LAST_CHUNK:
        raise FsError(errno.EFBIG, f"more than {SHIFTED_CHUNKS_MAX} chunks would change, or the file would be too long")
    changes = []
    for index, chunk_extents in by_chunk.items():
        old, new = records.get(index, EMPTY), extents.encode(chunk_extents)
        if old != new:
            freed = extents.unreferenced(new, extents.slices(old))
            change = _change(ChunkSpan(index, index, old, 0, 0), Spliced(new, freed), extents.distinct(chunk_extents))
            changes.append(_require_inline_capacity(change, errno.EFBIG))
    return changes


def _append(by_chunk: dict[int, list[Extent]], offset: int, extent: Extent) -> None:
    """Append an extent at byte `offset` of the file to the extent lists of the chunks that it touches."""
    rest = extent
    while rest.length:
        index, pos = divmod(offset, CHUNK_BYTES)
        take = min(rest.length, CHUNK_BYTES - pos)
        extents.append(by_chunk.setdefault(index, []), Extent(pos, take, *rest[2:]))
        if take == rest.length:
            return
        offset += take
        rest = extents.clip(rest, rest.pos + take, rest.pos + rest.length)


def _records(txn: ReadTxn, inode: Inode, first: int) -> dict[int, bytes]:
    """Return the encoded extents of each non-empty chunk from `first` on. Raises EFBIG if there are too many to shift."""
    records: dict[int, bytes] = {}
    count = 0
    for run in chunk_runs(txn, inode, first, LAST_CHUNK) if inode.allocated else ():
        if len(records) + run.last - run.first >= SHIFTED_CHUNKS_MAX:
            raise FsError(errno.EFBIG, f"more than {SHIFTED_CHUNKS_MAX} chunks would change")
        count += extents.check(run.value) * (run.last - run.first + 1)
        if count > SHIFTED_EXTENTS_MAX:
            raise FsError(errno.EFBIG, f"more than {SHIFTED_EXTENTS_MAX} extents would have to be moved; copy the file")
        records.update(dict.fromkeys(range(run.first, run.last + 1), run.value))
    return records


def _chunk_ranges(txn: ReadTxn, inode: Inode, offset: int, length: int) -> Iterator[ChunkSpan]:
    """Split a range of a file into spans of chunks, including the holes."""
    index, last = offset // CHUNK_BYTES, (offset + length - 1) // CHUNK_BYTES
    for run in chunk_runs(txn, inode, index, last) if inode.allocated else ():
        if run.first > index:
            yield from _within(ChunkRun(index, run.first - 1, EMPTY), offset, offset + length)
        yield from _within(run, offset, offset + length)
        index = run.last + 1
    if index <= last:
        yield from _within(ChunkRun(index, last, EMPTY), offset, offset + length)


def _within(run: ChunkRun, offset: int, end: int) -> Iterator[ChunkSpan]:
    """Yield the spans of a run that lie in a range. A chunk that is only partly in the range gets its own span."""
    first, last, value = run
    if first < last and first * CHUNK_BYTES < offset:
        yield ChunkSpan(first, first, value, *_clip(first, offset, end))
        first += 1
    cut = first < last and end < (last + 1) * CHUNK_BYTES
    yield ChunkSpan(first, last - cut, value, *_clip(first, offset, end))
    if cut:
        yield ChunkSpan(last, last, value, *_clip(last, offset, end))


def _by_chunk(txn: ReadTxn, inode: Inode, offset: int, length: int) -> Iterator[ChunkSpan]:
    """Like `_chunk_ranges`, but each span is a single chunk."""
    for span in _chunk_ranges(txn, inode, offset, length):
        for index in range(span.first, span.last + 1):
            yield span._replace(first=index, last=index)


def _clip(index: int, offset: int, end: int) -> tuple[int, int]:
    """Return the start and end of a file's range relative to chunk `index`, clipped to that chunk."""
    base = index * CHUNK_BYTES
    return max(offset - base, 0), min(end - base, CHUNK_BYTES)


def _change(before: ChunkSpan, after: Spliced, slices: Sequence[SliceRef] = ()) -> ChunkChange:
    """Build the change of a span of chunks, and check their limits. The new contents refer to `slices`."""
    old = before.value
    extents.require_capacity(before.last, old, after.value)
    allocated = extents.growth(before.last, old, after.value) * (before.last - before.first + 1)
    return ChunkChange(before.first, before.last, after.value, extents.unreferenced(old, slices), after.freed, allocated)


def _require_inline_capacity(change: ChunkChange, code: int) -> ChunkChange:
    """Return `change`, or raise the errno `code` if the record would hold more inline data than fits in one answer."""
    gains_inline = any(ref.inline for ref in change.gained)
    if gains_inline and extents.inline_bytes(change.value) > INLINE_CHUNK_MAX:
        raise FsError(code, f"chunk {change.last} would hold more than {INLINE_CHUNK_MAX} bytes in the metadata")
    return change
