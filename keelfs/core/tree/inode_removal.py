"""Deletes inodes with everything that belongs to them, and releases their slices. Only for inodes without names: orphans, and
inodes that lost their last name in the same operation."""

from __future__ import annotations

from typing import Final, NamedTuple

from keelfs.core import keys
from keelfs.core.context import Context
from keelfs.core.data import extents
from keelfs.core.data.slices import release
from keelfs.core.inode import acl_store, junctions, use_pages, xattrs
from keelfs.core.inode.inode_flags import JUNCTION
from keelfs.core.lock import lock_table
from keelfs.core.model import Inode
from keelfs.core.txn import WriteTxn

#: The work limit of one step, counted in slices (extents.work). A step may exceed the limit by its last chunk, and by the
#: attributes and locks of its last inode.
STEP_WORK: Final = 768


class Step(NamedTuple):
    """The result of one step of deleting an inode.

    `left` is the remaining inode, or None once it is deleted. `queued` counts the slices put into the delete queue. `work` is
    measured in slices.
    """

    left: Inode | None
    queued: int
    work: int


def remove(txn: WriteTxn, ctx: Context, inode: Inode) -> None:
    """Delete the inode and everything that belongs to it, at once. The servers do this only with directories."""
    ctx.accounting.remove_inode(inode)
    _drop_chunks(txn, ctx, inode, list(txn.scan(keys.chunks(inode.ino))) if inode.allocated else [])
    _remove(txn, inode, locked=True)


def shrink(txn: WriteTxn, ctx: Context, inode: Inode, chunk_limit: int, *, locked: bool = True) -> Step:
    """Delete up to `chunk_limit` chunks of an inode, and the inode itself if everything fits into one step.

    If the inode is deleted, the caller must update the accounts, which it can do for many inodes at once. Pass `locked=False`
    if no file has locks, to skip looking for them.
    """
    chunks, work, is_final = _next_chunks(txn, inode, chunk_limit) if inode.allocated else ([], 0, True)
    queued = _drop_chunks(txn, ctx, inode, chunks)
    if is_final:
        return Step(None, queued, work + _remove(txn, inode, locked=locked))
    allocated = inode.allocated - sum([extents.allocated(keys.short_at(key, 9), value) for key, value in chunks])
    remainder = inode._replace(allocated=allocated, version=ctx.version, data_version=ctx.version)
    ctx.accounting.change_inode(inode, remainder)
    return Step(remainder, queued, work)


def _next_chunks(txn: WriteTxn, inode: Inode, chunk_limit: int) -> tuple[list[tuple[bytes, bytes]], int, bool]:
    """Return the chunks to delete in this step, their work, and whether the step can also delete the inode."""
    chunks: list[tuple[bytes, bytes]] = []
    work = 0
    for key, value in txn.scan(keys.chunks(inode.ino)):
        if len(chunks) >= chunk_limit or work >= STEP_WORK:
            return chunks, work, False
        chunks.append((key, value))
        work += extents.work(value)
    return chunks, work, work < STEP_WORK


def _drop_chunks(txn: WriteTxn, ctx: Context, inode: Inode, pairs: list[tuple[bytes, bytes]]) -> int:
    queued = 0
    for key, value in pairs:
        queued += release(txn, ctx, inode.volume, extents.slices(value))
        txn.delete(key)
    return queued


def _remove(txn: WriteTxn, inode: Inode, *, locked: bool) -> int:
    """Delete an inode that has no chunks. Returns the work for its attributes and locks."""
    work = 0
    if inode.xattr_list:
        if inode.flags & JUNCTION:
            junctions.unlist(txn, inode)
        for key in [key for key, _ in txn.scan(keys.xattrs(inode.ino))]:
            txn.delete(key)
            if key[9:] == xattrs.POLICY:
                txn.delete(keys.policy(inode.volume, inode.ino))
            work += 1
        acl_store.release_all(txn, inode)
    if inode.is_symlink:
        txn.delete(keys.symlink(inode.ino))
    if locked and inode.is_reg:
        work += lock_table.drop_inode(txn, inode.ino)
    if not inode.nlink:
        txn.delete(keys.orphan(inode.ino))
    use_pages.set_day(txn, inode.volume, inode.ino, 0)
    txn.delete(keys.inode(inode.ino))
    return work
