"""set_junction: attach a volume at a directory, or detach it (inode/junctions.py). Result: inode, parent.

Attaching creates the directory if it is missing, and changes nothing if the junction exists. It is refused with ENOTDIR,
ENOTEMPTY, EBUSY for a junction to another volume, ELOOP for the volume itself, and EEXIST for a second junction to a volume.
Detaching leaves an empty directory, and is refused with EINVAL if the directory is not a junction.

Both give the directory a new generation (`data_version`). So the kernel treats it as a different inode, and drops the cached
names below it.
"""

from __future__ import annotations

import errno

from keelfs.core.context import Context, load_known, load_volume
from keelfs.core.entry import ROOT, MkDir, Result, SetJunction
from keelfs.core.errors import FsError
from keelfs.core.inode import junctions, xattrs
from keelfs.core.inode.inode_flags import JUNCTION, require_unprotected
from keelfs.core.model import Inode
from keelfs.core.naming import MAKE, require_name
from keelfs.core.ops import create
from keelfs.core.tree import directory
from keelfs.core.txn import WriteTxn


def apply(txn: WriteTxn, ctx: Context, op: SetJunction) -> Result:
    parent = directory.enter(txn, ctx, op.parent, ROOT)
    require_name(op.name, MAKE)
    return _attach(txn, ctx, op, parent) if op.target else _detach(txn, ctx, op, parent)


def _attach(txn: WriteTxn, ctx: Context, op: SetJunction, parent: Inode) -> Result:
    entry = directory.find(txn, op.parent, op.name)
    inode = None if entry is None else load_known(txn, entry.ino)
    if inode is not None and inode.flags & JUNCTION:
        if (current_target := junctions.target(txn, inode.ino)) != op.target:
            raise FsError(errno.EBUSY, f"volume {current_target!r} is attached there; detach it first")
        return Result(0, "", inode, parent)
    if load_volume(txn, parent.volume).name == op.target:
        raise FsError(errno.ELOOP, "a volume cannot be attached to itself")
    junctions.require_unlisted(txn, parent.volume, op.target)
    if inode is None:
        creation = create.mkdir(txn, ctx, MkDir(parent=op.parent, name=op.name, mode=0o755, umask=0, cred=ROOT))
        assert creation.inode is not None
        assert creation.parent is not None
        inode, parent = creation.inode, creation.parent
    elif not inode.is_dir:
        raise FsError(errno.ENOTDIR, "a volume can be attached only at a directory")
    elif not directory.is_empty(txn, inode.ino):
        raise FsError(errno.ENOTEMPTY, "the directory is not empty; choose an empty or a new one")
    else:
        require_unprotected(inode)
        directory.require_open(txn, ctx.accounting.above, inode, restoring=False)
    junctions.enlist(txn, inode.volume, inode.ino, op.target)
    marked = xattrs.changed(inode, junctions.TARGET, None, op.target.encode())
    return _store_change(txn, ctx, inode, marked._replace(flags=inode.flags | junctions.FLAGS), parent)


def _detach(txn: WriteTxn, ctx: Context, op: SetJunction, parent: Inode) -> Result:
    inode = load_known(txn, directory.find_existing(txn, op.parent, op.name).ino)
    if not inode.flags & JUNCTION:
        raise FsError(errno.EINVAL, "it is not a junction; `keelfs volume junctions` lists them")
    plain = xattrs.changed(inode, junctions.TARGET, junctions.target(txn, inode.ino).encode(), None)
    junctions.unlist(txn, inode)
    return _store_change(txn, ctx, inode, plain._replace(flags=inode.flags & ~junctions.FLAGS), parent)


def _store_change(txn: WriteTxn, ctx: Context, before: Inode, after: Inode, parent: Inode) -> Result:
    after = after._replace(ctime_ns=ctx.now_ns, version=ctx.version, data_version=ctx.version)
    ctx.accounting.change_inode(before, after)
    directory.store(txn, after)
    return Result(0, "", after, parent)
