"""note_reads: update access times after reads. Result: count, the inodes whose access time changed.

This needs no permission, and of the inode flags only noatime prevents it. Inodes that are gone or not in the session's volume
are skipped. The access time only moves forward, at most to the entry's time; one in the future is replaced. Nothing else
changes, not even `version`: what other mounts have cached stays correct except for this one time, which is not worth an
invalidation.
"""

from __future__ import annotations

from keelfs.core import codec, keys
from keelfs.core.context import Context
from keelfs.core.entry import NoteReads, Result
from keelfs.core.inode.inode_flags import NOATIME
from keelfs.core.tree import directory
from keelfs.core.txn import WriteTxn


def apply(txn: WriteTxn, ctx: Context, op: NoteReads) -> Result:
    atime_ns = min(op.atime_ns, ctx.now_ns)
    moved = 0
    for ino in dict.fromkeys(op.inodes):
        value = txn.get(keys.inode(ino))
        if value is None:
            continue
        inode = codec.decode_inode(ino, value)
        if inode.flags & NOATIME:
            continue
        if not atime_ns <= inode.atime_ns <= ctx.now_ns and inode.volume == (ctx.volume or inode.volume):
            directory.store(txn, inode._replace(atime_ns=atime_ns))
            moved += 1
    return Result(count=moved)
