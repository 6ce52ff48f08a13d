"""Deletes inodes with everything that belongs to them, and releases their slices. Only for inodes without names: orphans, and
inodes that lost their last name in the same operation."""

from __future__ import annotations

from typing import TYPE_CHECKING

from metaserver.core import keys
from metaserver.core.data import extents, ranges
from metaserver.core.data.slices import release
from metaserver.core.inode import acl_store
from metaserver.core.lock import lock_table

if TYPE_CHECKING:
    from metaserver.core.context import Context
    from metaserver.core.model import Inode
    from metaserver.core.txn import WriteTxn


def remove(txn: WriteTxn, ctx: Context, inode: Inode) -> int:
    """Delete the inode and everything that belongs to it. Returns how many slices went to the delete queue."""
    ctx.accounting.remove_inode(inode)
    return _remove(txn, ctx, inode, list(txn.scan(keys.chunks(inode.ino))) if inode.allocated else [])


def _remove(txn: WriteTxn, ctx: Context, inode: Inode, chunks: list[tuple[bytes, bytes]], *, locked: bool = True) -> int:
    queued = _drop(txn, ctx, inode, chunks)
    if inode.xattr_bytes:
        for key in [key for key, _ in txn.scan(keys.xattrs(inode.ino))]:
            txn.delete(key)
        acl_store.disuse_all(txn, inode)
    if inode.is_symlink:
        txn.delete(keys.symlink(inode.ino))
    if locked and inode.is_reg:
        lock_table.drop_inode(txn, inode.ino)
    if not inode.nlink:
        txn.delete(keys.orphan(inode.ino))
    txn.delete(keys.inode(inode.ino))
    return queued


def shrink(txn: WriteTxn, ctx: Context, inode: Inode, chunk_limit: int, *, locked: bool = True) -> tuple[Inode | None, int]:
    """Delete one step of the inode's chunks, and the inode if none is left. Returns the remaining inode or None, and how many
    slices went to the delete queue. `locked` False: no file has locks. If the result is None, the caller updates the accounts,
    which it can do for many inodes at once."""
    taken, is_all = _step(txn, inode, chunk_limit) if inode.allocated else ([], True)
    if is_all:
        return None, _remove(txn, ctx, inode, taken, locked=locked)
    queued = _drop(txn, ctx, inode, taken)
    allocated = inode.allocated - sum(extents.allocated(value) for _, value in taken)
    left = inode._replace(allocated=allocated, version=ctx.version, data_version=ctx.version)
    ctx.accounting.change_inode(inode, left)
    return left, queued


def _step(txn: WriteTxn, inode: Inode, chunk_limit: int) -> tuple[list[tuple[bytes, bytes]], bool]:
    """The first `chunk_limit` chunks, or fewer if they have many extents; and whether these are all."""
    taken: list[tuple[bytes, bytes]] = []
    count = 0
    for key, value in txn.scan(keys.chunks(inode.ino)):
        if len(taken) >= chunk_limit or count >= ranges.STEP_EXTENTS:
            return taken, False
        taken.append((key, value))
        count += extents.check(value)
    return taken, True


def _drop(txn: WriteTxn, ctx: Context, inode: Inode, pairs: list[tuple[bytes, bytes]]) -> int:
    queued = 0
    for key, value in pairs:
        queued += release(txn, ctx, inode.volume, extents.slices(value))
        txn.delete(key)
    return queued
