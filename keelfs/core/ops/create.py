"""Operations that create inodes: create, mkdir, mknod, symlink and O_TMPFILE. Result: inode, parent, first (the cookie)."""

from __future__ import annotations

import errno
import stat
from typing import Final

from keelfs.core import keys
from keelfs.core.context import Context, load_known
from keelfs.core.entry import Create, MkDir, MkNod, Result, SymLink, TmpFile
from keelfs.core.errors import FsError
from keelfs.core.inode.permission import require_root
from keelfs.core.model import SYMLINK_MAX, Dentry, Inode
from keelfs.core.naming import MAKE, OPEN, require_name
from keelfs.core.tree import directory, inode_creation
from keelfs.core.txn import ReadTxn, WriteTxn

_DEVICES: Final = (stat.S_IFCHR, stat.S_IFBLK)
_WHITEOUT: Final = (stat.S_IFCHR, 0)
_OTHERS: Final = (stat.S_IFREG, stat.S_IFIFO, stat.S_IFSOCK)


def create(txn: WriteTxn, ctx: Context, op: Create) -> Result:
    """Create a regular file, or return the existing one for open(O_CREAT) (`existed`). An existing directory is EISDIR, an
    existing symbolic link ELOOP (callers that follow links do so before). An existing file of any other type is the result."""
    cred, name = op.cred, op.name
    parent = directory.enter(txn, ctx, op.parent, cred)
    require_name(name, OPEN)
    entry = directory.find(txn, op.parent, name)
    if entry is not None:
        return _existing(txn, parent, entry, op.exclusive)
    directory.require_writable(txn, ctx.accounting.above, parent, cred)
    created = inode_creation.prepare(txn, ctx, parent, name, 0o100000 | op.mode & 0o7777, cred, op.ino, umask=op.umask)
    return inode_creation.write(txn, ctx, created)


def _existing(txn: ReadTxn, parent: Inode, entry: Dentry, exclusive: bool) -> Result:
    if exclusive:
        raise FsError(errno.EEXIST, f"the name exists in directory {parent.ino}")
    inode = load_known(txn, entry.ino)
    if inode.is_dir:
        raise FsError(errno.EISDIR, f"inode {inode.ino} is a directory")
    if inode.is_symlink:
        raise FsError(errno.ELOOP, f"inode {inode.ino} is a symbolic link")
    return Result(inode=inode, parent=parent, existed=True, first=entry.cookie)


def mkdir(txn: WriteTxn, ctx: Context, op: MkDir) -> Result:
    """Only the permission and sticky bits of the mode are used; setgid is inherited from the parent."""
    parent = _enter_free(txn, ctx, op)
    created = inode_creation.prepare(txn, ctx, parent, op.name, 0o040000 | op.mode & 0o1777, op.cred, op.ino, umask=op.umask)
    return inode_creation.write(txn, ctx, created)


def mknod(txn: WriteTxn, ctx: Context, op: MkNod) -> Result:
    """Create a regular file (type 0 as well), FIFO, socket or device. A directory is EPERM, any other type EINVAL. With
    enforce, only root creates devices. The exception is character device 0:0: it is not a device but overlayfs's mark for a
    removed name, and any user may create it, as in Linux."""
    kind = stat.S_IFMT(op.mode) or stat.S_IFREG
    if kind == stat.S_IFDIR:
        raise FsError(errno.EPERM, "mknod makes no directories")
    if kind not in _DEVICES and kind not in _OTHERS:
        raise FsError(errno.EINVAL, f"mode {op.mode:o} names no type that mknod makes")
    parent = _enter_free(txn, ctx, op)
    if kind in _DEVICES and (kind, op.rdev) != _WHITEOUT:
        require_root(op.cred, "a device")
    mode = kind | op.mode & 0o7777
    rdev = op.rdev if kind in _DEVICES else 0
    created = inode_creation.prepare(txn, ctx, parent, op.name, mode, op.cred, op.ino, umask=op.umask, rdev=rdev)
    return inode_creation.write(txn, ctx, created)


def symlink(txn: WriteTxn, ctx: Context, op: SymLink) -> Result:
    """The target is 1 to 4095 bytes without NUL and need not exist."""
    if not op.target:
        raise FsError(errno.ENOENT, "the target is empty")
    if len(op.target) > SYMLINK_MAX:
        raise FsError(errno.ENAMETOOLONG, f"the target has {len(op.target)} bytes")
    if b"\0" in op.target:
        raise FsError(errno.EINVAL, "a target holds no NUL")
    parent = _enter_free(txn, ctx, op)
    created = inode_creation.prepare(txn, ctx, parent, op.name, 0o120777, op.cred, op.ino, size=len(op.target))
    result = inode_creation.write(txn, ctx, created)
    txn.put(keys.symlink(created.inode.ino), op.target)
    return result


def _enter_free(txn: ReadTxn, ctx: Context, op: MkDir | MkNod | SymLink) -> Inode:
    """The directory in which the operation creates a name that is free."""
    parent = directory.enter(txn, ctx, op.parent, op.cred)
    directory.require_free(txn, ctx.accounting.above, parent, op.name, MAKE, op.cred)
    return parent


def tmp_file(txn: WriteTxn, ctx: Context, op: TmpFile) -> Result:
    """Create a regular file without a name (O_TMPFILE). Result: inode. Everything is as if the file were created in the
    directory, except that it gets no entry. It is an orphan from the start, kept as long as the session has it open. This is
    the only kind of orphan that `link` can give a name."""
    parent = directory.enter(txn, ctx, op.parent, op.cred)
    directory.require_writable(txn, ctx.accounting.above, parent, op.cred)
    created = inode_creation.prepare(txn, ctx, parent, b"", 0o100000 | op.mode & 0o7777, op.cred, op.ino, umask=op.umask)
    created = inode_creation.unnamed(created)
    inode_creation.write(txn, ctx, created)
    return Result(0, "", created.inode)
