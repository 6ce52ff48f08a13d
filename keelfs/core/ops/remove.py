"""unlink, rmdir and remove_tree: remove a name. Result: inode as left (nlink 0 = now an orphan; in the trash it has one name),
parent.

An orphan and its data stay until Reap, because the file may be open.
"""

from __future__ import annotations

import errno

from keelfs.core import keys
from keelfs.core.context import Context, load_known
from keelfs.core.entry import RemoveTree, Result, RmDir, Unlink
from keelfs.core.errors import FsError
from keelfs.core.inode.inode_flags import TRASH
from keelfs.core.inode.permission import require_removal
from keelfs.core.model import Dentry, Inode
from keelfs.core.naming import RMDIR, UNLINK, require_name
from keelfs.core.tree import directory, trash, tree_removal
from keelfs.core.txn import ReadTxn, WriteTxn


def unlink(txn: WriteTxn, ctx: Context, op: Unlink) -> Result:
    """Remove a name of anything except a directory."""
    parent, entry, inode = _find(txn, ctx, op, UNLINK)
    if inode.is_dir:
        raise FsError(errno.EISDIR, f"inode {inode.ino} is a directory")
    return _remove(txn, ctx, op, parent, entry, inode)


def rmdir(txn: WriteTxn, ctx: Context, op: RmDir) -> Result:
    """Remove an empty directory."""
    parent, entry, inode = _find(txn, ctx, op, RMDIR)
    if not inode.is_dir:
        raise FsError(errno.ENOTDIR, f"inode {inode.ino} is not a directory")
    if not directory.is_empty(txn, inode.ino):
        raise FsError(errno.ENOTEMPTY, f"directory {inode.ino} is not empty")
    if op.mark and txn.get(keys.xattr(inode.ino, op.mark)) != op.mark_value:
        raise FsError(errno.ENODATA, f"directory {inode.ino} does not have the mark")
    return _remove(txn, ctx, op, parent, entry, inode)


def _find(txn: ReadTxn, ctx: Context, op: Unlink | RmDir | RemoveTree, dots: tuple[int, int]) -> tuple[Inode, Dentry, Inode]:
    """The directory, the entry and its inode, if the caller may remove it."""
    parent = directory.enter(txn, ctx, op.parent, op.cred)
    require_name(op.name, dots)
    entry = directory.find_existing(txn, op.parent, op.name)
    inode = load_known(txn, entry.ino)
    require_removal(txn, parent, inode, op.cred)
    return parent, entry, inode


def _remove(txn: WriteTxn, ctx: Context, op: Unlink | RmDir, parent: Inode, entry: Dentry, inode: Inode) -> Result:
    directory.delete_entry(txn, op.parent, op.name, entry.cookie)
    left, arrivals = trash.lose_name(txn, ctx, inode, op.parent, op.name)
    parent = directory.touched(parent, ctx, subdirs=-int(inode.is_dir))
    directory.store(txn, left)
    directory.store(txn, parent)
    return Result(0, "", left, parent, arrivals=arrivals)


def remove_tree(txn: WriteTxn, ctx: Context, op: RemoveTree) -> Result:
    """Remove a directory with everything in it. It disappears at once; the trash takes it, or Sweep deletes it step by step
    (`count` of the result is 1). A file is removed as by unlink.

    Only root may delete permanently, because ownership is not checked below the directory. Other users delete their files
    themselves. They may move a directory of their own into the trash, as they may rename it.
    """
    if op.split:
        return _split(txn, ctx, op)
    parent, entry, inode = _find(txn, ctx, op, RMDIR)
    if inode.is_dir:
        _require_right(txn, ctx, op, inode)
    directory.delete_entry(txn, op.parent, op.name, entry.cookie)
    has_others = inode.nlink > 1 and not inode.is_dir
    taken = None if op.for_good or has_others else trash.take(txn, ctx, inode, op.parent, op.name)
    if taken is not None:
        left = taken.inode
    elif inode.is_dir:
        left = tree_removal.detach(txn, ctx, inode)
    else:
        left = directory.lose_name(txn, ctx, inode, op.parent)
    parent = directory.touched(parent, ctx, subdirs=-int(inode.is_dir))
    directory.store(txn, left)
    directory.store(txn, parent)
    swept = int(inode.is_dir and taken is None)
    return Result(0, "", left, parent, count=swept, arrivals=() if taken is None else taken.arrivals)


def _split(txn: WriteTxn, ctx: Context, op: RemoveTree) -> Result:
    """Make a part of a tree in the trash an entry of its own, which frees its owner's quota. What does not fit into the owner's
    budget is deleted. ENOENT unless it is such a part with one name."""
    parent = directory.enter(txn, ctx, op.parent, op.cred)
    entry = directory.find_existing(txn, op.parent, op.name)
    inode, kept = load_known(txn, entry.ino), trash.of_volume(txn, parent.volume)
    if kept is None or kept.ino != ctx.accounting.above(op.parent)[-1] or parent.flags & TRASH or not inode.parent:
        raise FsError(errno.ENOENT, f"inode {inode.ino} is no part of a tree in the trash, or has other names")
    taken = trash.keep(txn, ctx, inode, op.parent, op.name)
    if taken is None and inode.is_dir:
        raise FsError(errno.EDQUOT, f"directory {inode.ino} does not fit into its owner's budget")  # it may hold others' files
    directory.delete_entry(txn, op.parent, op.name, entry.cookie)
    left, arrivals = taken or trash.Lost(directory.lose_name(txn, ctx, inode, op.parent))
    parent = directory.touched(parent, ctx, subdirs=-int(inode.is_dir))
    directory.store(txn, left)
    directory.store(txn, parent)
    return Result(0, "", left, parent, arrivals=arrivals)


def _require_right(txn: ReadTxn, ctx: Context, op: RemoveTree, inode: Inode) -> None:
    cred = op.cred
    if not cred.enforce or cred.uid == 0:
        return
    if inode.uid != cred.uid:
        raise FsError(errno.EPERM, f"directory {inode.ino} belongs to uid {inode.uid}, not {cred.uid}")
    if op.for_good or not trash.takes(txn, ctx, inode.volume, op.parent):
        raise FsError(errno.EPERM, "only root may remove a tree for good this way; rm -r does it for its owner")
