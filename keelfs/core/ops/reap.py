"""reap: delete orphans that no session has open, and release their slices.

Result: count = inodes deleted, first = inodes that wait for another Reap, because one step has its limits. An inode that got a
name, is gone, or never was an orphan is skipped, because the leader's knowledge may be older than the state.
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

#: From this many inodes on, looking for any lock at all costs less than looking for the locks of each.
_MANY: Final = 16
#: extents.work of a small file. Snapshots add little to that, so their slowdown counts only for the rest.
_ONE_SLICE_WORK: Final = 4


def apply(txn: WriteTxn, ctx: Context, op: Reap) -> Result:
    if op.chunk_limit < 1:
        raise FsError(errno.EINVAL, "chunk_limit is at least 1")
    removed = waiting = work = slowdown = 0
    locked = len(op.inodes) < _MANY or next(iter(txn.scan(keys.LOCKS)), None) is not None
    for ino in op.inodes:
        value = txn.get(keys.inode(ino))
        if value is None or txn.get(keys.orphan(ino)) is None:
            continue
        if work >= inode_removal.STEP_WORK:
            waiting += 1
            continue
        inode = codec.decode_inode(ino, value)
        slowdown = slowdown or preserving.slowdown(txn, inode.volume)
        left, _, more = inode_removal.shrink(txn, ctx, inode, max(op.chunk_limit // slowdown, 1), locked=locked)
        work += max(more, slowdown - 1) + max(more - _ONE_SLICE_WORK, 0) * (slowdown - 1)
        if left is None:
            ctx.accounting.remove_inode(inode)
            removed += 1
        else:
            directory.store(txn, left)
            txn.put(keys.orphan(ino), orphan_mark.encode())  # a partly deleted file cannot get a name
            waiting += 1
    return Result(first=waiting, count=removed)
