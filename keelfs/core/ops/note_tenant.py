"""note_tenant: mark a directory as a tenant's, for good. No restore merges it with another (metaserver/admin/trash/merging.py).

Tokens are in no table, and grants are revoked, so the leader notes a directory when it first learns of either. Nothing else
changes, not even `version`: clients do not use the mark, so it is worth no invalidation and no recall of a lease.
"""

from __future__ import annotations

from keelfs.core.cluster import formats
from keelfs.core.context import Context
from keelfs.core.entry import NoteTenant, Result
from keelfs.core.inode.inode_flags import TENANT
from keelfs.core.inode.lookup import find
from keelfs.core.model import Inode
from keelfs.core.snapshots.numbering import is_live
from keelfs.core.tree import directory
from keelfs.core.txn import ReadTxn, WriteTxn


def apply(txn: WriteTxn, _ctx: Context, op: NoteTenant) -> Result:
    if (inode := unmarked(txn, op.ino)) is not None:
        directory.store(txn, inode._replace(flags=inode.flags | TENANT))
    return Result()


def unmarked(txn: ReadTxn, ino: int) -> Inode | None:
    """Return the directory if it needs the mark. A volume's root is never merged."""
    inode = find(txn, ino) if is_live(ino) and formats.has_0_6(txn) else None
    return inode if inode is not None and inode.is_dir and inode.parent and not inode.flags & TENANT else None
