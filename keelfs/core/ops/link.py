"""link: add a name to a file of any type except a directory. Result: inode, parent, former_parent.

Errors are checked in this order: ENOENT for the inode, the errors of the directory lookup, EEXIST, EXDEV, EACCES, EPERM for a
directory, ENOENT for a file that was deleted or is in the trash, and EMLINK. A file that never had a name (O_TMPFILE) can be
linked. Immutable and append-only files cannot.
"""

from __future__ import annotations

import errno

from keelfs.core import keys
from keelfs.core.context import Context, load_for
from keelfs.core.entry import Link, Result
from keelfs.core.errors import FsError
from keelfs.core.inode.inode_flags import TRASHED, require_unprotected
from keelfs.core.model import NAMES_MAX, Inode
from keelfs.core.naming import MAKE, require_name
from keelfs.core.space.links import Shift
from keelfs.core.tree import directory, orphan_mark
from keelfs.core.txn import ReadTxn, WriteTxn


def apply(txn: WriteTxn, ctx: Context, op: Link) -> Result:
    inode = load_for(txn, ctx, op.ino)
    parent = directory.enter(txn, ctx, op.parent, op.cred)
    require_name(op.name, MAKE)
    if txn.get(keys.dentry(op.parent, op.name)) is not None:
        raise FsError(errno.EEXIST, f"the name exists in directory {op.parent}")
    if inode.volume != parent.volume:
        raise FsError(errno.EXDEV, f"inode {op.ino} belongs to another volume")
    directory.require_writable(txn, ctx.accounting.above, parent, op.cred)
    require_unprotected(inode)
    if inode.is_dir:
        raise FsError(errno.EPERM, "cannot create a hard link to a directory")
    if inode.nlink == 1 and not inode.parent:
        raise FsError(errno.ENOENT, f"inode {op.ino} is a copy that has no name yet")
    if not inode.nlink and not orphan_mark.decode(txn.get(keys.orphan(op.ino)) or orphan_mark.encode()).unnamed:
        raise FsError(errno.ENOENT, f"inode {op.ino} has no name any more")
    if _is_removed(txn, ctx, inode):
        raise FsError(errno.ENOENT, f"inode {op.ino} was removed; restore it from the trash")
    if inode.nlink >= NAMES_MAX:
        raise FsError(errno.EMLINK, f"inode {op.ino} has {inode.nlink} names, which is the limit")
    if inode.nlink:
        ctx.accounting.require_further_name(inode.volume)
    cost = directory.cost_to_gain(txn, ctx, inode, op.parent)
    ctx.accounting.require_shifts([(op.parent, cost)], [Shift(op.parent, inode, 1)], orphans=bool(inode.nlink))
    cookie, former_parent = parent.next_cookie, inode.parent
    parent = directory.touched(parent, ctx, next_cookie=cookie + 1)
    inode = directory.gain_name(txn, ctx, inode, op.parent)
    directory.put_entry(txn, op.parent, op.name, inode.ino, inode.mode >> 12, cookie)
    directory.store(txn, inode)
    directory.store(txn, parent)
    return Result(0, "", inode, parent, first=cookie, former_parent=former_parent)


def _is_removed(txn: ReadTxn, ctx: Context, inode: Inode) -> bool:
    if inode.flags & TRASHED:  # also if the trash was switched off, and has gone before its last files
        return True
    if not inode.parent or txn.get(keys.trash(inode.volume)) is None:
        return False
    return directory.is_removed(txn, inode.volume, ctx.accounting.above(inode.parent))
