"""repack: point extents of many files at copies of their bytes in one new slice. Result: count: the chunks that changed.

The client has copied ranges of old slices into the new slice. In the chunks that it names, every extent within such a range now
refers to the copy. Slices are immutable, so this is correct whatever happened to the files since the client read them: files
that are gone and extents that were overwritten are skipped. Files that shared bytes still share them. ENOENT if nothing is left
to change; the client then removes the new objects.

As with compact_chunk, contents, times and versions stay the same, and readers are not notified.
"""

from __future__ import annotations

import errno
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from typing import Final

from keelfs.core.context import Context, load_for
from keelfs.core.data import digests, extents, slice_allocations
from keelfs.core.data.extents import SliceRef
from keelfs.core.data.slice_uses import SliceUse
from keelfs.core.data.slices import chunk_at, put_chunk, release, share
from keelfs.core.entry import Repack, Result
from keelfs.core.errors import FsError
from keelfs.core.model import CHUNK_BYTES, ZEROS, CopiedRange, Extent, Inode
from keelfs.core.tree import contents
from keelfs.core.txn import ReadTxn, WriteTxn

#: These limits keep one operation from blocking others for more than about 20 ms. EXTENTS_MAX limits the number of copied
#: ranges. If the operation has several chunks, it also limits their total number of extents.
CHUNKS_MAX: Final = 256
EXTENTS_MAX: Final = 2048


def apply(txn: WriteTxn, ctx: Context, op: Repack) -> Result:
    copies = sorted(op.copies)
    for copy in copies:
        if copy.slice in (op.slice, ZEROS) or not copy.to < copy.to + copy.length <= op.size <= CHUNK_BYTES:
            raise FsError(errno.EINVAL, f"slice {op.slice} of {op.size} bytes cannot hold {copy}")
    source_ids = {copy.slice for copy in copies}
    changes = []
    for inode, index, old in _chunks(txn, ctx, op):
        remapped = [_remapped(extent, copies, op) if extent.slice in source_ids else extent for extent in extents.decode(old)]
        new = extents.encode(remapped)
        if new != old:
            extents.require_capacity(index, old, new)
            changes.append((inode, index, old, new))
    if not changes:
        raise FsError(errno.ENOENT, "none of the files uses the copied data any more")
    slice_allocations.require_in_store(ctx.accounting.settings(changes[0][0].volume), op.slice)
    slice_allocations.write(txn, slice_allocations.prepare(txn, ctx.session, [SliceUse(op.slice)]))
    digests.record(txn, changes[0][0].volume, op.slice, op.size, op.digests)
    share(txn, [SliceRef(op.slice, op.size, False)] * (len(changes) - 1))
    for inode, index, old, new in changes:
        release(txn, ctx, inode.volume, extents.unreferenced(new, extents.slices(old)))
        if growth := extents.growth(index, old, new):  # can only be negative, when inline slices were replaced
            contents.credit(txn, ctx, load_for(txn, ctx, inode.ino), growth)
        put_chunk(txn, inode, index, new)
    return Result(count=len(changes))


def _chunks(txn: ReadTxn, ctx: Context, op: Repack) -> Iterator[tuple[Inode, int, bytes]]:
    """Yield (inode, index, encoded extents) once for each requested chunk whose file exists. E2BIG beyond EXTENTS_MAX."""
    count = 0
    for ino, index in dict.fromkeys(op.chunks):
        try:
            inode = load_for(txn, ctx, ino)
        except FsError:
            continue
        value = chunk_at(txn, inode, index)
        count += extents.check(value)
        if count > EXTENTS_MAX and len(op.chunks) > 1:
            raise FsError(errno.E2BIG, f"the chunks have more than {EXTENTS_MAX} extents")
        if extents.holds(value, op.slice):
            raise FsError(errno.EINVAL, f"slice {op.slice} is in use")
        yield inode, index, value


def _remapped(extent: Extent, copies: Sequence[CopiedRange], op: Repack) -> Extent:
    """Return the extent remapped to the new slice if one of the sorted `copies` contains it, and otherwise unchanged."""
    pos, length, number, off, _, _ = extent
    after = bisect_right(copies, (number, off + 1))
    if not after:
        return extent
    source, start, copy_length, new_start = copies[after - 1]
    if source != number or off + length > start + copy_length:
        return extent
    return Extent(pos, length, op.slice, new_start + off - start, op.size, False)
