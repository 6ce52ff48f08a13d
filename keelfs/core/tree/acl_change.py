"""Sets and removes an inode's ACLs: checks permission, updates the mode, and writes.

Setting an access ACL also sets the permission bits, and an ACL that the bits express completely is not stored. Removing an ACL
leaves the bits unchanged, as on local file systems (`setfacl -b` sets a minimal ACL instead). Removing a missing ACL is not an
error. A default ACL is stored as given. An empty ACL means none. The flags CREATE and REPLACE are ignored, as in Linux.

Errors are checked in the order of Linux: malformed bytes, the inode's flags, no ACL support, a default ACL for a non-directory,
not the owner, an invalid ACL.
"""

from __future__ import annotations

import errno

from keelfs.core.context import Context
from keelfs.core.entry import RemoveXattr, SetXattr
from keelfs.core.errors import FsError
from keelfs.core.inode import acl, acl_store, usage, xattrs
from keelfs.core.inode.acl import Acl
from keelfs.core.inode.inode_flags import require_unprotected
from keelfs.core.inode.permission import S_ISGID, may_set_setgid, require_as_checked, require_owner
from keelfs.core.model import Inode
from keelfs.core.tree import directory
from keelfs.core.txn import ReadTxn, WriteTxn


def require_support(txn: ReadTxn, inode: Inode) -> None:
    """Raise EOPNOTSUPP if the inode cannot have ACLs."""
    if inode.is_symlink:
        raise FsError(errno.EOPNOTSUPP, "a symbolic link has no ACL")
    if not usage.ledger(txn, inode.volume).settings.acl:
        raise FsError(errno.EOPNOTSUPP, "ACLs are disabled for this volume")


def set_acl(txn: WriteTxn, ctx: Context, inode: Inode, op: SetXattr | RemoveXattr, value: bytes) -> Inode:
    """Set one of the inode's ACLs, or remove it if `value` is empty. Stores and returns the changed inode."""
    new_acl = acl.decode(value) if value else ()
    require_unprotected(inode)
    require_support(txn, inode)
    if op.name == acl.DEFAULT and new_acl and not inode.is_dir:
        raise FsError(errno.EACCES, f"inode {inode.ino} is not a directory: it has no default ACL")
    require_owner(inode, op.cred)
    require_as_checked(inode, op.checked)
    if not new_acl:
        return _replace(txn, ctx, inode, op.name, None, inode.mode) if number_of(inode, op.name) else inode
    acl.require_valid(new_acl)
    if op.name == acl.DEFAULT:
        return _replace(txn, ctx, inode, op.name, new_acl, inode.mode)
    mode = inode.mode & ~0o777 | acl.mode_bits(new_acl)
    if op.checked.clears_setgid or not may_set_setgid(inode.gid, op.cred):
        mode &= ~S_ISGID
    return _replace(txn, ctx, inode, op.name, new_acl if acl.is_extended(new_acl) else None, mode)


def number_of(inode: Inode, name: bytes) -> int:
    return inode.acl if name == acl.ACCESS else inode.default_acl


def _replace(txn: WriteTxn, ctx: Context, inode: Inode, name: bytes, new: Acl | None, mode: int) -> Inode:
    old_number = number_of(inode, name)
    value = acl.encode(new) if new is not None else None
    updated = xattrs.changed(inode, name, acl_store.load_record(txn, old_number).value if old_number else None, value)
    xattrs.require_capacity(inode, updated)
    updated = updated._replace(mode=mode, ctime_ns=ctx.ctime_ns(), version=ctx.version)
    ctx.accounting.require_change(inode, updated)
    ctx.accounting.change_inode(inode, updated)
    number = acl_store.use(txn, inode.volume, value) if value is not None else 0
    if old_number:
        acl_store.release(txn, old_number)
    updated = updated._replace(acl=number) if name == acl.ACCESS else updated._replace(default_acl=number)
    directory.store(txn, updated)
    return updated
