"""Updates a regular file's inode when its contents change: size, times, allocation, privileges and usage.

`prepare` checks (and may refuse with ENOSPC or EDQUOT); `write` only writes. The operation itself updates the extents.
"""

from __future__ import annotations

import errno
from typing import NamedTuple

from keelfs.core import keys, overdraft
from keelfs.core.context import Context
from keelfs.core.errors import FsError
from keelfs.core.inode import xattrs
from keelfs.core.inode.permission import without_suid
from keelfs.core.inode.usage import bytes_of
from keelfs.core.model import AT, Inode, inode_from
from keelfs.core.tree import directory
from keelfs.core.txn import ReadTxn, WriteTxn


class Contents(NamedTuple):
    """A prepared change: the inode after it, and before it."""

    inode: Inode
    before: Inode


def require_regular(inode: Inode, otherwise: int = errno.EINVAL) -> None:
    """Raise EISDIR for a directory, `otherwise` for any other inode that is not a regular file."""
    if not inode.is_reg:
        raise FsError(errno.EISDIR if inode.is_dir else otherwise, f"inode {inode.ino} is not a regular file")


def prepare(txn: ReadTxn, ctx: Context, inode: Inode, *, size: int, more: int, kill_priv: bool, mtime_ns: int = 0) -> Contents:
    """Check and prepare a change that sets the file's size, and allocates `more` additional bytes.

    An `mtime_ns` of 0 means the log entry's time. `kill_priv` clears the set-id bits. File capabilities are removed by every
    change, even by root.
    """
    fields: list[int] = [*(xattrs.without_capability(txn, inode) if inode.xattr_list else inode)]
    if kill_priv:
        fields[AT.mode] = without_suid(inode.mode)
    fields[AT.size] = size
    fields[AT.allocated] += more
    fields[AT.mtime_ns] = mtime_ns or ctx.now_ns
    fields[AT.ctime_ns] = ctx.ctime_ns()
    fields[AT.version] = fields[AT.data_version] = ctx.version
    updated = inode_from(fields)
    if more:
        try:
            ctx.accounting.require_change(inode, updated)
        except FsError as refusal:
            overdraft.take(txn, ctx, refusal, bytes_of(updated) - bytes_of(inode), names=inode.nlink)
    return Contents(updated, inode)


def credit(txn: WriteTxn, ctx: Context, inode: Inode, more: int) -> None:
    """Reduce a file's allocation when the same contents need less metadata. `more` is 0 or negative.

    Times and versions do not change.
    """
    if more:
        updated = inode._replace(allocated=inode.allocated + more)
        ctx.accounting.change_inode(inode, updated)
        directory.store(txn, updated)


def write(txn: WriteTxn, ctx: Context, update: Contents) -> None:
    inode, before = update
    loses_capability = inode.xattr_list != before.xattr_list
    if loses_capability:
        txn.delete(keys.xattr(inode.ino, xattrs.CAPABILITY))
    if loses_capability or inode.allocated != before.allocated:
        ctx.accounting.change_inode(before, inode)
    directory.store(txn, inode)
