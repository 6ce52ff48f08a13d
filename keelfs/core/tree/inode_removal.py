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

#: The work of one step, in slices (extents.work). Its last chunk, and the attributes and locks of its last inode, may add more.
STEP_WORK: Final = 768


class Step(NamedTuple):
    """What a step leaves of an inode, how many slices went to the delete queue, and its work, in slices."""

    left: Inode | None
    queued: int
    work: int


def remove(txn: WriteTxn, ctx: Context, inode: Inode) -> None:
    """Delete the inode and everything that belongs to it, at once. The servers do this only with directories."""
    ctx.accounting.remove_inode(inode)
    _drop(txn, ctx, inode, list(txn.scan(keys.chunks(inode.ino))) if inode.allocated else [])
    _remove(txn, inode, locked=True)


def shrink(txn: WriteTxn, ctx: Context, inode: Inode, chunk_limit: int, *, locked: bool = True) -> Step:
    """Delete one step of the inode's chunks, and the inode if the step has not ended. `locked` False: no file has locks. If
    nothing is left, the caller updates the accounts, which it can do for many inodes at once."""
    taken, work, is_all = _step(txn, inode, chunk_limit) if inode.allocated else ([], 0, True)
    queued = _drop(txn, ctx, inode, taken)
    if is_all:
        return Step(None, queued, work + _remove(txn, inode, locked=locked))
    allocated = inode.allocated - sum([extents.allocated(keys.short_at(key, 9), value) for key, value in taken])
    left = inode._replace(allocated=allocated, version=ctx.version, data_version=ctx.version)
    ctx.accounting.change_inode(inode, left)
    return Step(left, queued, work)


def _step(txn: WriteTxn, inode: Inode, chunk_limit: int) -> tuple[list[tuple[bytes, bytes]], int, bool]:
    """The first `chunk_limit` chunks, or fewer if they are much work; their work; and whether the inode can go too."""
    taken: list[tuple[bytes, bytes]] = []
    work = 0
    for key, value in txn.scan(keys.chunks(inode.ino)):
        if len(taken) >= chunk_limit or work >= STEP_WORK:
            return taken, work, False
        taken.append((key, value))
        work += extents.work(value)
    return taken, work, work < STEP_WORK


def _drop(txn: WriteTxn, ctx: Context, inode: Inode, pairs: list[tuple[bytes, bytes]]) -> int:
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
        acl_store.disuse_all(txn, inode)
    if inode.is_symlink:
        txn.delete(keys.symlink(inode.ino))
    if locked and inode.is_reg:
        work += lock_table.drop_inode(txn, inode.ino)
    if not inode.nlink:
        txn.delete(keys.orphan(inode.ino))
    use_pages.set_day(txn, inode.volume, inode.ino, 0)
    txn.delete(keys.inode(inode.ino))
    return work
