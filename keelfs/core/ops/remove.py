"""unlink, rmdir and remove_tree: remove a name. Result: inode as left (nlink 0 = now an orphan; in the trash it has one name),
parent.

An orphan and its data stay until Reap, because the file may be open.
"""

from __future__ import annotations

import errno

from keelfs.core import keys
from keelfs.core.entry import Cred, RemoveTree, Result, RmDir, Unlink
from keelfs.core.errors import FsError
from keelfs.core.inode.inode_flags import TRASH
from keelfs.core.inode.protection import names_of
from keelfs.core.model import DIRECTORY_TYPE, Dentry, Inode
from keelfs.core.naming import RMDIR, UNLINK, require_name
from keelfs.core.tree import barriers, directory, trash, tree_removal
from keelfs.core.tree.open_run import OpenDirectory, OpenRun, RunOfOne


@RunOfOne
def unlink(run: OpenRun, op: Unlink) -> Result:
    """Remove a name of anything except a directory."""
    place, entry, inode = _find(run, op, UNLINK)
    if inode.is_dir:
        raise FsError(errno.EISDIR, f"inode {inode.ino} is a directory")
    return _removed(run, place, op.name, entry, trash.lose_name(run, inode, place, op.name))


@RunOfOne
def rmdir(run: OpenRun, op: RmDir) -> Result:
    """Remove an empty directory. With a mark, only one that is still as it was created: by the caller, or by the user
    whose " UID:GID" ends the mark."""
    place, entry, inode = _find(run, op, RMDIR)
    if not inode.is_dir:
        raise FsError(errno.ENOTDIR, f"inode {inode.ino} is not a directory")
    if not directory.is_empty(run.txn, inode.ino):
        raise FsError(errno.ENOTEMPTY, f"directory {inode.ino} is not empty")
    if op.mark:
        if run.txn.get(keys.xattr(inode.ino, op.mark)) != op.mark_value:
            raise FsError(errno.ENODATA, f"directory {inode.ino} does not have the mark")
        names_owners = op.mark_value.endswith(b" %d:%d" % (inode.uid, inode.gid))
        creator = Cred(inode.uid, inode.gid, skip_checks=True) if names_owners else op.cred
        if losses := barriers.own_protection(run.txn, place.inode, inode, creator):
            raise FsError(errno.EPERM, f"directory {inode.ino} has its own {names_of(losses)}")
    return _removed(run, place, op.name, entry, trash.lose_name(run, inode, place, op.name))


def _find(run: OpenRun, op: Unlink | RmDir | RemoveTree, dots: tuple[int, int]) -> tuple[OpenDirectory, Dentry, Inode]:
    """The directory, the entry and its inode, if the caller may remove it."""
    place = run.enter(op.parent, op.cred)
    require_name(op.name, dots)
    entry = directory.find_existing(run.txn, op.parent, op.name)
    if not isinstance(op, RemoveTree) and op.in_trash and not run.is_removed(place):
        raise FsError(errno.EBUSY, f"directory {op.parent} has been restored from the trash")
    inode = run.load(entry.ino)
    run.require_removal(place, inode)
    return place, entry, inode


def _removed(run: OpenRun, place: OpenDirectory, name: bytes, entry: Dentry, lost: trash.Lost) -> Result:
    """Delete the entry of an inode that has lost this name, and store the inode."""
    directory.delete_entry(run.txn, place.inode.ino, name, entry.cookie)
    run.store(lost.inode)
    return Result(0, "", lost.inode, run.touch(place, -(entry.type == DIRECTORY_TYPE)), arrivals=lost.arrivals)


@RunOfOne
def remove_tree(run: OpenRun, op: RemoveTree) -> Result:
    """Remove a directory with everything in it. It disappears at once; the trash takes it, or Sweep deletes it step by step
    (`count` of the result is 1). A file is removed as by unlink.

    Only root may delete permanently, because ownership is not checked below the directory. Other users delete their files
    themselves. They may move a directory of their own into the trash, as they may rename it.
    """
    if op.split:
        return _split(run, op)
    place, entry, inode = _find(run, op, RMDIR)
    if inode.is_dir:
        _require_right(run, op, place, inode)
    has_others = inode.nlink > 1 and not inode.is_dir
    taken = None if op.skip_trash or has_others or not trash.takes(run, place) else trash.keep(run, inode, place, op.name)
    if taken is None and inode.is_dir:
        return _removed(run, place, op.name, entry, trash.Lost(tree_removal.detach(run.txn, run.ctx, inode)))._replace(count=1)
    return _removed(run, place, op.name, entry, taken or trash.Lost(directory.lose_name(run.txn, run.ctx, inode, op.parent)))


def _split(run: OpenRun, op: RemoveTree) -> Result:
    """Make a part of a tree in the trash an entry of its own, which frees its owner's quota. What does not fit into the owner's
    budget is deleted. ENOENT unless it is such a part with one name."""
    txn, ctx, place = run.txn, run.ctx, run.enter(op.parent, op.cred)
    entry = directory.find_existing(txn, op.parent, op.name)
    inode, kept = run.load(entry.ino), trash.of_volume(txn, place.inode.volume)
    if kept is None or kept.ino != ctx.accounting.above(op.parent)[-1] or place.inode.flags & TRASH or not inode.parent:
        raise FsError(errno.ENOENT, f"inode {inode.ino} is no part of a tree in the trash, or has other names")
    taken = trash.keep(run, inode, place, op.name)
    if taken is None and inode.is_dir:
        raise FsError(errno.EDQUOT, f"directory {inode.ino} does not fit into its owner's budget")  # it may hold others' files
    return _removed(run, place, op.name, entry, taken or trash.Lost(directory.lose_name(txn, ctx, inode, op.parent)))


def _require_right(run: OpenRun, op: RemoveTree, place: OpenDirectory, inode: Inode) -> None:
    cred = op.cred
    if cred.skip_checks or cred.uid == 0:
        return
    if inode.uid != cred.uid:
        raise FsError(errno.EPERM, f"directory {inode.ino} belongs to uid {inode.uid}, not {cred.uid}")
    if op.skip_trash or not trash.takes(run, place):
        raise FsError(errno.EPERM, "only root may remove a tree for good this way; rm -r does it for its owner")
