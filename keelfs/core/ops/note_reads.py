"""note_reads: update access times and the use map after reads. Result: count (the inodes whose access time changed).

This needs no permission, and noatime is the only inode flag that prevents it. Inodes that are gone or not in the session's
volume are skipped. The access time only moves forward, at most to the entry's time, except that an access time in the future is
replaced. Nothing else changes, not even `version`: the caches of other mounts stay correct except for the access time, which is
not worth an invalidation.

The use map records every read, whatever the inode's flags. The entry's day replaces the recorded day even if the recorded day
is later, because only a wrong clock can cause that.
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
    updated_count = 0
    for inode in _existing_inodes(txn, ctx, op.inodes):
        if not inode.flags & NOATIME and not atime_ns <= inode.atime_ns <= ctx.now_ns:
            directory.store(txn, inode._replace(atime_ns=atime_ns))
            updated_count += 1
    today = use_pages.day_at(ctx.wall_ns)
    for inode in _existing_inodes(txn, ctx, op.used):
        use_pages.set_day(txn, inode.volume, inode.ino, today)
    return Result(count=updated_count)


def _existing_inodes(txn: WriteTxn, ctx: Context, inodes: tuple[Ino, ...]) -> Iterator[Inode]:
    for ino in dict.fromkeys(inodes):
        value = txn.get(keys.inode(ino))
        if value is None:
            continue
        inode = codec.decode_inode(ino, value)
        if not ctx.volume or inode.volume == ctx.volume:
            yield inode
