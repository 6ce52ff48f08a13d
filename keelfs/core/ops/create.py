"""Operations that create inodes: create, mkdir, mknod, symlink and O_TMPFILE. Result: inode, parent, first (the cookie)."""

from __future__ import annotations

import errno
import stat
from typing import Final

from keelfs.core import keys
from keelfs.core.entry import Create, MkDir, MkNod, Result, SymLink, TmpFile
from keelfs.core.errors import FsError
from keelfs.core.inode.permission import require_root
from keelfs.core.model import SYMLINK_MAX, Dentry, inode_from
from keelfs.core.naming import MAKE, OPEN, require_name
from keelfs.core.tree import directory, inode_creation, orphan_mark
from keelfs.core.tree.open_run import OpenDirectory, OpenRun, RunOfOne

_DEVICES: Final = (stat.S_IFCHR, stat.S_IFBLK)
_WHITEOUT: Final = (stat.S_IFCHR, 0)
_NON_DEVICES: Final = (stat.S_IFREG, stat.S_IFIFO, stat.S_IFSOCK)


@RunOfOne
def create(run: OpenRun, op: Create) -> Result:
    """Create a regular file, or return the existing one with `existed` set, as for open(O_CREAT).

    Raises EISDIR if the name is a directory, and ELOOP if it is a symbolic link, so callers must follow links first. An
    existing file of any other type is returned.
    """
    parent = run.enter(op.parent, op.cred)
    require_name(op.name, OPEN)
    entry = directory.find(run.txn, op.parent, op.name)
    if entry is not None:
        return _existing(run, parent, entry, op.exclusive)
    run.require_writable(parent)
    return run.make(parent, run.template(parent, 0o100000 | op.mode & 0o7777, op.umask), op.name, op.ino)


def _existing(run: OpenRun, parent: OpenDirectory, entry: Dentry, exclusive: bool) -> Result:
    if exclusive:
        raise FsError(errno.EEXIST, f"the name exists in directory {parent.inode.ino}")
    inode = run.load(entry.ino)
    if inode.is_dir:
        raise FsError(errno.EISDIR, f"inode {inode.ino} is a directory")
    if inode.is_symlink:
        raise FsError(errno.ELOOP, f"inode {inode.ino} is a symbolic link")
    return Result(inode=inode, parent=parent.inode, existed=True, first=entry.cookie)


@RunOfOne
def mkdir(run: OpenRun, op: MkDir) -> Result:
    """Create a directory. It gets the permission and sticky bits of the mode, and inherits setgid from its parent."""
    parent = run.enter(op.parent, op.cred)
    run.require_free(parent, op.name, MAKE)
    return run.make(parent, run.template(parent, 0o040000 | op.mode & 0o1777, op.umask), op.name, op.ino)


@RunOfOne
def mknod(run: OpenRun, op: MkNod) -> Result:
    """Create a regular file (also for type 0), FIFO, socket or device. Raises EPERM for a directory, EINVAL for other types.

    If permissions are checked, only root may create devices. The exception is character device 0:0, the whiteout of overlayfs,
    which any user may create, as in Linux.
    """
    kind = stat.S_IFMT(op.mode) or stat.S_IFREG
    if kind == stat.S_IFDIR:
        raise FsError(errno.EPERM, "mknod cannot create directories")
    if kind not in _DEVICES and kind not in _NON_DEVICES:
        raise FsError(errno.EINVAL, f"mknod does not support the file type of mode {op.mode:o}")
    parent = run.enter(op.parent, op.cred)
    run.require_free(parent, op.name, MAKE)
    if kind in _DEVICES and (kind, op.rdev) != _WHITEOUT:
        require_root(op.cred, "a device")
    template = run.template(parent, kind | op.mode & 0o7777, op.umask, op.rdev if kind in _DEVICES else 0)
    return run.make(parent, template, op.name, op.ino)


@RunOfOne
def symlink(run: OpenRun, op: SymLink) -> Result:
    """Create a symbolic link. The target is 1 to 4095 bytes without NUL and need not exist."""
    if not op.target:
        raise FsError(errno.ENOENT, "the target is empty")
    if len(op.target) > SYMLINK_MAX:
        raise FsError(errno.ENAMETOOLONG, f"the target has {len(op.target)} bytes")
    if b"\0" in op.target:
        raise FsError(errno.EINVAL, "the target contains a NUL byte")
    parent = run.enter(op.parent, op.cred)
    run.require_free(parent, op.name, MAKE)
    result = run.make(parent, run.template(parent, 0o120777, size=len(op.target)), op.name, op.ino)
    assert result.inode is not None
    run.txn.put(keys.symlink(result.inode.ino), op.target)
    return result


@RunOfOne
def tmp_file(run: OpenRun, op: TmpFile) -> Result:
    """Create a regular file without a name (O_TMPFILE). Result: inode. Everything is as if the file were created in the
    directory, except that it gets no entry. It is an orphan from the start, kept as long as the session has it open. This is
    the only kind of orphan that `link` can give a name."""
    txn, accounting = run.txn, run.ctx.accounting
    parent = run.enter(op.parent, op.cred)
    run.require_writable(parent)
    template = inode_creation.prepare(
        txn, run.ctx, parent.inode, 0o100000 | op.mode & 0o7777, op.cred, op.umask, is_named=False
    )
    inode = inode_from(run.new_fields(parent, template, op.ino))
    run.store(inode)
    txn.put(keys.orphan(inode.ino), orphan_mark.encode(accounting.above(op.parent), unnamed=True))
    accounting.removals.abandon(inode, op.parent)
    accounting.add_inode(inode)
    return Result(0, "", inode)
