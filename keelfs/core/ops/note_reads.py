"""note_reads: update access times and the use map after reads. Result: count, the inodes whose access time changed.

This needs no permission, and of the inode flags only noatime prevents it. Inodes that are gone or not in the session's volume
are skipped. The access time only moves forward, at most to the entry's time; one in the future is replaced. Nothing else
changes, not even `version`: what other mounts have cached stays correct except for this one time, which is not worth an
invalidation.

No flag keeps a read out of the use map. The entry's day replaces a later one too, which only a wrong clock can have written.
"""

from __future__ import annotations

from collections.abc import Iterator

from keelfs.core import codec, keys
from keelfs.core.context import Context
from keelfs.core.entry import NoteReads, Result
from keelfs.core.inode import use_pages
from keelfs.core.inode.inode_flags import NOATIME
from keelfs.core.model import Ino, Inode
from keelfs.core.tree import directory
from keelfs.core.txn import WriteTxn


def apply(txn: WriteTxn, ctx: Context, op: NoteReads) -> Result:
    atime_ns = min(op.atime_ns, ctx.now_ns)
    moved = 0
    for inode in _found(txn, ctx, op.inodes):
        if not inode.flags & NOATIME and not atime_ns <= inode.atime_ns <= ctx.now_ns:
            directory.store(txn, inode._replace(atime_ns=atime_ns))
            moved += 1
    today = use_pages.day_at(ctx.wall_ns)
    for inode in _found(txn, ctx, op.used):
        use_pages.set_day(txn, inode.volume, inode.ino, today)
    return Result(count=moved)


def _found(txn: WriteTxn, ctx: Context, inodes: tuple[Ino, ...]) -> Iterator[Inode]:
    for ino in dict.fromkeys(inodes):
        value = txn.get(keys.inode(ino))
        if value is not None and (inode := codec.decode_inode(ino, value)).volume == (ctx.volume or inode.volume):
            yield inode
