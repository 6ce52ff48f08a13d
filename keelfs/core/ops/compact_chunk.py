"""compact_chunk: replace many small extents of a chunk by ranges of one new slice. Result: count: the reduction in extents.

The contents of the file do not change, and neither do size, times or version. So readers are not notified: the extents
they know stay valid until the old objects are deleted, and then they ask again.

The client has read the extents of a range and copied their bytes, and it identifies those extents by a digest. If the range has
changed since, the operation is refused (EAGAIN) and changes nothing. Comparing the extents is enough: slices are immutable, so
equal extents mean equal bytes, whatever happened to the file in between. Each replaced range must consist entirely of data, so
that holes stay holes. The same operation releases the old slices.

With `fills`, holes and zeros within a range become data, because that is the only way to simplify a chunk of tiny scattered
extents. This counts as a write: it is charged, changes times and versions, clears privileges, and its result has the inode.
"""

from __future__ import annotations

import errno
import hashlib
from typing import Final

from keelfs.core.context import Context, load_for
from keelfs.core.data import digests, extents, slice_allocations
from keelfs.core.data.slice_uses import SliceUse
from keelfs.core.data.slices import chunk_at, put_chunk, release
from keelfs.core.entry import CompactChunk, Result
from keelfs.core.errors import FsError
from keelfs.core.inode.inode_flags import require_mutable
from keelfs.core.model import CHUNK_BYTES, ZEROS, Extent
from keelfs.core.tree import contents
from keelfs.core.txn import WriteTxn

#: The most extents that one operation may replace or skip. They take about 10 ms of the server's time.
EXTENTS_MAX: Final = 1 << 12


def apply(txn: WriteTxn, ctx: Context, op: CompactChunk) -> Result:
    inode = load_for(txn, ctx, op.ino)
    contents.require_regular(inode)
    start, end = require_ranges(op)
    value = chunk_at(txn, inode, op.chunk) if op.chunk < 1 << 32 else extents.EMPTY
    old = require_unchanged(value, op, start, end)
    if op.fills and op.chunk * CHUNK_BYTES + end > inode.size:
        raise FsError(errno.EINVAL, f"byte {end} of chunk {op.chunk} is beyond the end of the file")
    new_extents = _compacted_extents(old, op)
    slice_allocations.require_in_store(ctx.accounting.settings(inode.volume), op.slice)
    pages = slice_allocations.prepare(txn, ctx.session, [SliceUse(op.slice)])
    after = extents.replace(value, start, end, new_extents)
    if len(after.value) > len(value):
        raise FsError(errno.EINVAL, f"chunk {op.chunk} of inode {op.ino} would have more extents than before")
    extents.require_capacity(op.chunk, value, after.value)
    growth = extents.growth(op.chunk, value, after.value)
    update = None
    if op.fills:
        require_mutable(inode)
        update = contents.prepare(txn, ctx, inode, size=inode.size, more=growth, kill_priv=True)
        contents.write(txn, ctx, update)
    else:
        contents.credit(txn, ctx, inode, growth)
    slice_allocations.write(txn, pages)
    digests.record(txn, inode.volume, op.slice, sum(length for _, length in op.ranges), op.digests)
    release(txn, ctx, inode.volume, after.freed)
    put_chunk(txn, inode, op.chunk, after.value)
    return Result(inode=update and update.inode, count=(len(value) - len(after.value)) // extents.RECORD_BYTES)


def require_unchanged(value: bytes, op: CompactChunk, start: int, end: int) -> list[Extent]:
    """Return the extents in a range of the chunk. Raises EAGAIN if they have changed since the client copied them."""
    if (count := len(extents.indexes(value, start, end))) > EXTENTS_MAX:
        raise FsError(errno.E2BIG, f"{count} extents at a time; the limit is {EXTENTS_MAX}")
    old = extents.within(value, start, end)
    if digest(old) != op.digest:
        raise FsError(errno.EAGAIN, f"chunk {op.chunk} of inode {op.ino} has changed")
    return old


def digest(range_extents: list[Extent]) -> bytes:
    """A digest of the extents of a range: SHA-256 of their records, as defined in protos/meta.proto."""
    return hashlib.sha256(extents.encode(range_extents)[1:]).digest()


def require_ranges(op: CompactChunk) -> tuple[int, int]:
    """Return the start of the first range and the end of the last. Raises EINVAL unless they are sorted and within a chunk."""
    end = size = 0
    for pos, length in op.ranges:
        if pos < end or length < 1:
            raise FsError(errno.EINVAL, f"the range of {length} bytes at {pos} is empty or overlaps the previous one")
        end = pos + length
        size += length
    if not size or end > CHUNK_BYTES:
        raise FsError(errno.EINVAL, f"{size} bytes up to {end} are not in a chunk")
    return op.ranges[0][0], end


def _compacted_extents(old: list[Extent], op: CompactChunk) -> list[Extent]:
    """Return the extents after compaction: one from the new slice for each replaced range, and the old extents in between."""
    size = sum(length for _, length in op.ranges)
    new_extents: list[Extent] = []
    index = off = 0
    for pos, length in op.ranges:
        while index < len(old) and old[index].pos < pos:
            new_extents.append(old[index])
            index += 1
        end = pos
        while end < pos + length:
            extent = old[index] if index < len(old) else None
            if (
                extent is None
                or extent.pos + extent.length > pos + length
                or not (op.fills or (extent.pos == end and extent.slice != ZEROS))
            ):
                raise FsError(errno.EINVAL, f"{length} bytes at {pos} do not consist of whole extents")
            end = extent.pos + extent.length
            index += 1
        new_extents.append(Extent(pos, length, op.slice, off, size, False))
        off += length
    return new_extents
