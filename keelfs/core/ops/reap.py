"""reap: delete orphans that no session has open, and release their slices.

Result: count (the inodes deleted), first (the inodes left for another Reap, because the work of a step is limited). An inode
that has been linked, is gone, or never was an orphan is skipped, because the leader's list may be out of date.
"""

from __future__ import annotations

import errno
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.context import Context
from keelfs.core.entry import Reap, Result
from keelfs.core.errors import FsError
from keelfs.core.snapshots import preserving
from keelfs.core.tree import directory, inode_removal, orphan_mark
from keelfs.core.txn import WriteTxn

#: With at least this many inodes, one check whether any lock exists is cheaper than a lookup for each inode.
_LOCK_SCAN_THRESHOLD: Final = 16
#: The work of deleting a small file, as `extents.work` counts it. Snapshots hardly slow this part down, so the factor
#: `preserving.slowdown` applies only to the work beyond this amount.
_ONE_SLICE_WORK: Final = 4


def apply(txn: WriteTxn, ctx: Context, op: Reap) -> Result:
    if op.chunk_limit < 1:
        raise FsError(errno.EINVAL, "chunk_limit must be at least 1")
    removed = deferred = work = slowdown = 0
    may_have_locks = len(op.inodes) < _LOCK_SCAN_THRESHOLD or next(iter(txn.scan(keys.LOCKS)), None) is not None
    for ino in op.inodes:
        value = txn.get(keys.inode(ino))
        if value is None or txn.get(keys.orphan(ino)) is None:
            continue
        if work >= inode_removal.STEP_WORK:
            deferred += 1
            continue
        inode = codec.decode_inode(ino, value)
        slowdown = slowdown or preserving.slowdown(txn, inode.volume)
        remainder, _, inode_work = inode_removal.shrink(
            txn, ctx, inode, max(op.chunk_limit // slowdown, 1), locked=may_have_locks
        )
        work += max(inode_work, slowdown - 1) + max(inode_work - _ONE_SLICE_WORK, 0) * (slowdown - 1)
        if remainder is None:
            ctx.accounting.remove_inode(inode)
            removed += 1
        else:
            directory.store(txn, remainder)
            # Reset the orphan's record, so that a partly deleted O_TMPFILE file can no longer be linked.
            txn.put(keys.orphan(ino), orphan_mark.encode())
            deferred += 1
    return Result(first=deferred, count=removed)
