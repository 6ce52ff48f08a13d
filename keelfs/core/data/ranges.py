"""Operations on ranges of a file: fallocate and copy_range, as changes of its chunk records.

A plan is a list of changes, at most one per record. Planning decides and may refuse; `write` writes. Data never moves: extents
are cut, shifted and shared. Ranges are exact to the byte; only operations that shift the file need multiples of UNIT.

Copying, allocating, zeroing and punching accept ranges of any length, but do only as much at a time as `reach` says, at most
STEP_RECORDS records and STEP_EXTENTS extents, so that other requests are not delayed. The caller continues from there.

A shift cannot be split. Beyond SHIFTED_CHUNKS_MAX chunks or SHIFTED_EXTENTS_MAX extents it is refused with EFBIG, like any
change that takes a chunk beyond its limits (extents.require_capacity). The inline bytes of a record are sent in one answer, so
there are at most INLINE_CHUNK_MAX.
"""

from __future__ import annotations

import errno
from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import Final, NamedTuple

from keelfs.core.context import Context
from keelfs.core.data import extents
from keelfs.core.data.extents import EMPTY, Held, Spliced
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
    """The new contents of chunks `first` to `last`. `gained` and `freed` are the slices that it now holds in addition,
    and those that it no longer holds."""

    first: int
    last: int
    value: bytes
    gained: list[Held]
    freed: list[Held]
    allocated: int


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
    for change in changes:
        share(txn, change.gained)
    for change in changes:
        release(txn, ctx, inode.volume, change.freed)
        put_run(txn, inode, ChunkRun(change.first, change.last, change.value))


def reach(txn: ReadTxn, inode: Inode, offset: int, length: int) -> int:
    """How many bytes of a range one operation may copy or replace: at least one. A chunk with many extents is the first of its
    operation, so that a client knows which chunk has reached its limits."""
    end, left = offset + length, STEP_EXTENTS
    runs = chunk_runs(txn, inode, offset // CHUNK_BYTES, (end - 1) // CHUNK_BYTES) if inode.allocated else ()
    for count, one in enumerate(runs, 1):
        if extents.check(one.value) > STEP_EXTENTS and one.first * CHUNK_BYTES > offset:
            return one.first * CHUNK_BYTES - offset
        found = extents.indexes(one.value, *_clip(one.first, offset, end))
        if len(found) > left:
            return one.first * CHUNK_BYTES + extents.position(one.value, found[left]) - offset
        if count == STEP_RECORDS:
            return min(length, (one.last + 1) * CHUNK_BYTES - offset)
        left -= len(found)
    return length


def shrink_to(txn: ReadTxn, inode: Inode, size: int) -> int:
    """The size to which one operation may truncate a file whose final size is to be `size`. It never splits a chunk's work."""
    first, last = size // CHUNK_BYTES, (inode.size - 1) // CHUNK_BYTES
    if last <= first or not _has_many(txn, inode, first, last):
        return size
    count = STEP_RECORDS
    while count > 1 and _has_many(txn, inode, last + 1 - count, last):
        count //= 2
    while not _has_many(txn, inode, last + 1 - 2 * count, last):  # this ends, because from `first` on there are many
        count *= 2
    return (last + 1 - count) * CHUNK_BYTES


def many_beyond_end(txn: ReadTxn, inode: Inode) -> list[ChunkRun]:
    """If a file has more runs beyond its end than one operation may remove, the first ones that it may. Otherwise empty."""
    taken: list[ChunkRun] = []
    total = 0
    for one in chunk_runs(txn, inode, max(inode.size - 1, 0) // CHUNK_BYTES + 1, LAST_CHUNK):
        if len(taken) >= STEP_RECORDS or total >= STEP_EXTENTS:
            return taken
        taken.append(one)
        total += extents.check(one.value)
    return []


def _has_many(txn: ReadTxn, inode: Inode, first: int, last: int) -> bool:
    totals = accumulate(extents.check(one.value) for one in chunk_runs(txn, inode, max(first, 0), last))
    return any(count > STEP_RECORDS or total > STEP_EXTENTS for count, total in enumerate(totals, 1))


def allocate(txn: ReadTxn, inode: Inode, offset: int, length: int) -> list[ChunkChange]:
    """Fill the holes in the range with zeros."""
    return [_change(one, extents.fill(one.value, one.start, one.end)) for one in _chunk_ranges(txn, inode, offset, length)]


def zero(txn: ReadTxn, inode: Inode, offset: int, length: int) -> list[ChunkChange]:
    """Replace the whole range by zeros."""
    return [
        _change(one, extents.splice(one.value, extents.zeros(one.start, one.end - one.start)))
        for one in _chunk_ranges(txn, inode, offset, length)
    ]


def punch(txn: ReadTxn, inode: Inode, offset: int, length: int) -> list[ChunkChange]:
    """Make the whole range a hole."""
    return [
        _change(one, extents.replace(one.value, one.start, one.end, ()))
        for one in _chunk_ranges(txn, inode, offset, length)
        if one.value != EMPTY
    ]


def collapse(txn: ReadTxn, inode: Inode, offset: int, length: int) -> list[ChunkChange]:
    """Remove the range; the data after it moves towards the start."""
    return _shift(txn, inode, offset, offset + length, -length)


def insert(txn: ReadTxn, inode: Inode, offset: int, length: int) -> list[ChunkChange]:
    """Insert a hole; the data from `offset` on moves towards the end."""
    return _shift(txn, inode, offset, offset, length)


def read(txn: ReadTxn, inode: Inode, offset: int, length: int) -> list[FileExtent]:
    """The extents of a range, in order."""
    return [
        FileExtent(one.last * CHUNK_BYTES + extent.pos, extent)
        for one in _by_chunk(txn, inode, offset, length)
        for extent in extents.within(one.value, one.start, one.end)
    ]


def replace(txn: ReadTxn, inode: Inode, offset: int, length: int, new: Sequence[FileExtent]) -> list[ChunkChange]:
    """Replace the contents of the range by `new`, with holes between. `new` is in order, and its slices already have an
    owner."""
    rows: dict[int, list[Extent]] = {}
    for extent in new:
        _append(rows, *extent)
    changes = []
    for one in _by_chunk(txn, inode, offset, length):
        row = rows.get(one.last, [])
        if row or one.value != EMPTY:
            change = _change(one, extents.replace(one.value, one.start, one.end, row), extents.distinct(row))
            changes.append(_require_inline_capacity(change, errno.EOPNOTSUPP))
    return changes


def _shift(txn: ReadTxn, inode: Inode, keep: int, start: int, by: int) -> list[ChunkChange]:
    """Keep the data before `keep`, move the data from `start` on by `by`, and remove what is between."""
    records = _records(txn, inode, keep // CHUNK_BYTES)
    rows: dict[int, list[Extent]] = {index: [] for index in records}
    for index, value in records.items():
        base = index * CHUNK_BYTES
        for one in extents.decode(value):
            stays, moves = extents.clip(one, 0, keep - base), extents.clip(one, start - base, CHUNK_BYTES)
            if stays.length > 0:
                _append(rows, base + stays.pos, stays)
            if moves.length > 0:
                _append(rows, base + moves.pos + by, moves)
    if len(rows) > SHIFTED_CHUNKS_MAX or max(rows, default=0) > LAST_CHUNK:
        raise FsError(errno.EFBIG, f"more than {SHIFTED_CHUNKS_MAX} chunks would change, or the file would be too long")
    changes = []
    for index, row in rows.items():
        old, new = records.get(index, EMPTY), extents.encode(row)
        if old != new:
            freed = extents.unheld(new, extents.slices(old))
            change = _change(ChunkSpan(index, index, old, 0, 0), Spliced(new, freed), extents.distinct(row))
            changes.append(_require_inline_capacity(change, errno.EFBIG))
    return changes


def _append(rows: dict[int, list[Extent]], offset: int, extent: Extent) -> None:
    """Append an extent at byte `offset` of the file to the rows of the chunks that it touches."""
    left = extent
    while left.length:
        index, pos = divmod(offset, CHUNK_BYTES)
        take = min(left.length, CHUNK_BYTES - pos)
        extents.append(rows.setdefault(index, []), Extent(pos, take, *left[2:]))
        if take == left.length:
            return
        offset += take
        left = extents.clip(left, left.pos + take, left.pos + left.length)


def _records(txn: ReadTxn, inode: Inode, first: int) -> dict[int, bytes]:
    """The extents of each non-empty chunk from `first` on; EFBIG if there are too many."""
    found: dict[int, bytes] = {}
    count = 0
    for one in chunk_runs(txn, inode, first, LAST_CHUNK) if inode.allocated else ():
        if len(found) + one.last - one.first >= SHIFTED_CHUNKS_MAX:
            raise FsError(errno.EFBIG, f"more than {SHIFTED_CHUNKS_MAX} chunks would change")
        count += extents.check(one.value) * (one.last - one.first + 1)
        if count > SHIFTED_EXTENTS_MAX:
            raise FsError(errno.EFBIG, f"more than {SHIFTED_EXTENTS_MAX} extents would have to be moved; copy the file")
        found.update(dict.fromkeys(range(one.first, one.last + 1), one.value))
    return found


def _chunk_ranges(txn: ReadTxn, inode: Inode, offset: int, length: int) -> Iterator[ChunkSpan]:
    """Divide a range of a file by chunks, with holes."""
    at, last = offset // CHUNK_BYTES, (offset + length - 1) // CHUNK_BYTES
    for one in chunk_runs(txn, inode, at, last) if inode.allocated else ():
        if one.first > at:
            yield from _within(ChunkRun(at, one.first - 1, EMPTY), offset, offset + length)
        yield from _within(one, offset, offset + length)
        at = one.last + 1
    if at <= last:
        yield from _within(ChunkRun(at, last, EMPTY), offset, offset + length)


def _within(one: ChunkRun, offset: int, end: int) -> Iterator[ChunkSpan]:
    """The range within a run of chunks. Chunks that are only partly in the range are separate."""
    first, last, value = one
    if first < last and first * CHUNK_BYTES < offset:
        yield ChunkSpan(first, first, value, *_clip(first, offset, end))
        first += 1
    cut = first < last and end < (last + 1) * CHUNK_BYTES
    yield ChunkSpan(first, last - cut, value, *_clip(first, offset, end))
    if cut:
        yield ChunkSpan(last, last, value, *_clip(last, offset, end))


def _by_chunk(txn: ReadTxn, inode: Inode, offset: int, length: int) -> Iterator[ChunkSpan]:
    """Like `_chunk_ranges`, with a single chunk in each."""
    for one in _chunk_ranges(txn, inode, offset, length):
        for index in range(one.first, one.last + 1):
            yield one._replace(first=index, last=index)


def _clip(index: int, offset: int, end: int) -> tuple[int, int]:
    """Start and end of a file's range in one of its chunks."""
    base = index * CHUNK_BYTES
    return max(offset - base, 0), min(end - base, CHUNK_BYTES)


def _change(before: ChunkSpan, after: Spliced, slices: Sequence[Held] = ()) -> ChunkChange:
    """Build the change of a span of chunks, and check their limits. The new contents refer to `slices`."""
    old = before.value
    extents.require_capacity(before.last, old, after.value)
    allocated = extents.growth(before.last, old, after.value) * (before.last - before.first + 1)
    return ChunkChange(before.first, before.last, after.value, extents.unheld(old, slices), after.freed, allocated)


def _require_inline_capacity(change: ChunkChange, refusal: int) -> ChunkChange:
    """The change, refused if the record would hold more inline data than fits in one answer."""
    gained = any(one.inline for one in change.gained)
    if gained and extents.inline_bytes(change.value) > INLINE_CHUNK_MAX:
        raise FsError(refusal, f"chunk {change.last} would hold more than {INLINE_CHUNK_MAX} bytes in the metadata")
    return change
