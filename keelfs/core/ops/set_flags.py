"""set_flags: set the flags of a regular file or directory, as ioctl_iflags(2). Result: inode.

The result is EOPNOTSUPP for a flag that KeelFS does not support (inode_flags.KNOWN), and for other file types. It is EPERM if
the caller is not the owner, or changes the immutable or append-only flag without being root. The flags of an immutable or
append-only inode can still be changed.
"""

from __future__ import annotations

import errno

from keelfs.core.context import Context, load_for
from keelfs.core.entry import Result, SetFlags
from keelfs.core.errors import FsError
from keelfs.core.inode.inode_flags import (
    KNOWN,
    NODUMP,
    PAST,
    PRIVILEGED,
    TRASH,
    TRASHED,
    require_no_junction,
    require_unprotected,
)
from keelfs.core.inode.permission import require_owner, require_root
from keelfs.core.snapshots import catalog
from keelfs.core.tree import directory
from keelfs.core.txn import WriteTxn


def apply(txn: WriteTxn, ctx: Context, op: SetFlags) -> Result:
    inode = load_for(txn, ctx, op.ino)
    if op.flags & ~KNOWN:
        raise FsError(errno.EOPNOTSUPP, f"inode flags {op.flags & ~KNOWN:#x} are not known")
    if not (inode.is_reg or inode.is_dir):
        raise FsError(errno.EOPNOTSUPP, "only regular files and directories have flags")
    if inode.flags & TRASH:
        require_unprotected(inode)
    require_no_junction(inode)
    require_owner(inode, op.cred)
    if (op.flags ^ inode.flags) & PRIVILEGED:
        require_root(op.cred, "changing the immutable or append-only flag")
    # Backup snapshots exclude a directory with NODUMP, so they do not track its changes. Without this, clearing the flag would
    # not cause a new backup.
    if catalog.marks(inode) & ~op.flags & NODUMP:
        catalog.note_untracked(txn, inode.volume, ctx.version)
    inode = inode._replace(flags=op.flags | inode.flags & (TRASHED | PAST), ctime_ns=ctx.ctime_ns(), version=ctx.version)
    directory.store(txn, inode)
    return Result(0, "", inode)
