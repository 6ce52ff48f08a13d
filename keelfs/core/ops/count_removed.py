"""count_removed: record whether a removed file is open (space/unnamed.py).

Does nothing if the file has a name again or is gone, because the leader's knowledge may be out of date.
"""

from __future__ import annotations

from keelfs.core import codec, keys
from keelfs.core.context import Context
from keelfs.core.entry import CountRemoved, Result
from keelfs.core.inode.inode_flags import TRASHED
from keelfs.core.model import Inode
from keelfs.core.space import budgets, unnamed
from keelfs.core.tree import directory, orphan_mark, trash
from keelfs.core.txn import ReadTxn, WriteTxn


def apply(txn: WriteTxn, ctx: Context, op: CountRemoved) -> Result:
    inode = due(txn, op)
    if inode is None:
        return Result()
    files = ctx.accounting.removals.unnamed
    if not op.is_open:
        files.drop(inode.ino)
        return Result()
    # An orphan leaves the budgets, where it would count a second time.
    removal = budgets.find(txn, inode.ino) if inode.flags & TRASHED else budgets.drop(txn, inode.ino)
    above = map(keys.tree, _former_ancestors(txn, ctx, inode, removal))
    files.add(inode, (*dict.fromkeys((*above, *(() if removal is None else removal.accounts))),))
    return Result()


def due(txn: ReadTxn, op: CountRemoved) -> Inode | None:
    """Return the file, if the operation would change its record. A closed orphan counts until Reap has deleted it."""
    value = txn.get(keys.inode(op.ino))
    if value is None or not unnamed.is_removed(inode := codec.decode_inode(op.ino, value)):
        return None
    is_counted = txn.get(keys.unnamed(op.ino)) is not None
    return inode if is_counted != op.is_open and (op.is_open or inode.flags & TRASHED) else None


def _former_ancestors(txn: ReadTxn, ctx: Context, inode: Inode, removal: budgets.Removal | None) -> list[int]:
    """Return the directories that were above a file's last name, as far as they are known and have not been removed too."""
    if not inode.flags & TRASHED:
        former = orphan_mark.decode(txn.get(keys.orphan(inode.ino)) or b"").above
    else:
        former = () if removal is None else trash.origin_of(trash.label_at(txn, inode, removal), None)[:1]
    accounting = ctx.accounting
    paths = (accounting.above(ino) for ino in former if accounting.accounts.has_tree(ino))
    return next((path for path in paths if not directory.is_removed(txn, inode.volume, path)), [])
