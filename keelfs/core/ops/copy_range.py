"""copy_range: copy a range of one file into another, or into the same one, by sharing its slices.

Result: inode (the target), other (the source), count (the bytes copied).

Fewer bytes than requested are copied if the source ends, the target cannot grow further, or one operation's limit is reached.
At or beyond the source's end, nothing is copied or changed. Holes are copied as holes. Ranges in the same file must not overlap
(EINVAL). Every copy is charged in full to its volume.

If a chunk would hold too much inline data, the result is EOPNOTSUPP, and the caller reads and writes the bytes instead. Data in
an archive class gives EOPNOTSUPP too, because sharing it would silently create a copy that cannot be read.
"""

from __future__ import annotations

import errno
from typing import Final

from keelfs.core.context import Context, load_for
from keelfs.core.data import ranges
from keelfs.core.entry import CopyRange, Result
from keelfs.core.errors import FsError
from keelfs.core.inode.inode_flags import require_mutable
from keelfs.core.lifecycle import slice_classes
from keelfs.core.model import CHUNK_BYTES, FILE_SIZE_MAX, Inode
from keelfs.core.tree import contents
from keelfs.core.txn import ReadTxn, WriteTxn

BYTES_MAX: Final = ranges.STEP_RECORDS * CHUNK_BYTES


def apply(txn: WriteTxn, ctx: Context, op: CopyRange) -> Result:
    source, target = load_for(txn, ctx, op.ino), load_for(txn, ctx, op.ino2)
    contents.require_regular(source)
    contents.require_regular(target)
    if target.flags:
        require_mutable(target)
    if source.volume != target.volume:
        raise FsError(errno.EXDEV, f"inode {op.ino2} belongs to another volume")
    planned = plan(txn, source, target, op)
    if not planned.length:
        return Result(0, "", target, other=source)
    update = contents.prepare(txn, ctx, target, size=planned.size, more=planned.growth, kill_priv=op.kill_priv)
    ranges.write(txn, ctx, target, planned.changes)
    contents.write(txn, ctx, update)
    return Result(0, "", update.inode, other=update.inode if op.ino == op.ino2 else source, count=planned.length)


def plan(txn: ReadTxn, source: Inode, target: Inode, op: CopyRange) -> ranges.Plan:
    """Return what the operation would do to its target. Both files are regular. Raises FsError."""
    if op.offset2 >= FILE_SIZE_MAX and op.length:
        raise FsError(errno.EFBIG, f"a file has at most {FILE_SIZE_MAX} bytes")
    length = min(op.length, source.size - op.offset, FILE_SIZE_MAX - op.offset2)
    if length < 1:
        return ranges.Plan([], 0, target.size)
    if op.ino == op.ino2 and abs(op.offset - op.offset2) < length:
        raise FsError(errno.EINVAL, "the ranges overlap")
    # Bound the work of one entry by the extents on both sides. A short copy is allowed: the caller continues after `count`.
    length = ranges.step_length(txn, source, op.offset, min(length, BYTES_MAX))
    length = ranges.step_length(txn, target, op.offset2, length)
    # Read before anything is replaced: source and target may be the same file.
    parts = ranges.read(txn, source, op.offset, length) if source.allocated else []
    if any(slice_classes.is_archived(txn, number) for number in {part.extent.slice for part in parts}):
        raise FsError(errno.EOPNOTSUPP, "archived data cannot be shared")
    shift = op.offset2 - op.offset
    changes = ranges.replace(txn, target, op.offset2, length, [part._replace(offset=part.offset + shift) for part in parts])
    return ranges.Plan(changes, length, max(target.size, op.offset2 + length))
