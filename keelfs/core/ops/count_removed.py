"""count_removed: record whether a removed file is open (space/unnamed.py). For a counted file, follow moves of its directories.

Does nothing if the file has a name again or is gone, because the leader's knowledge may be out of date.
"""

from __future__ import annotations

from keelfs.core import keys
from keelfs.core.context import Context
from keelfs.core.entry import CountRemoved, Result
from keelfs.core.inode.inode_flags import TRASHED
from keelfs.core.inode.lookup import find
from keelfs.core.model import Inode
from keelfs.core.space import budgets, unnamed
from keelfs.core.tree import orphan_mark, trash
from keelfs.core.txn import ReadTxn, WriteTxn


def apply(txn: WriteTxn, ctx: Context, op: CountRemoved) -> Result:
    if (inode := due(txn, op)) is not None:
        files, directories = ctx.accounting.removals.unnamed, _directories(txn, inode)
        files.drop(inode.ino)
        if op.is_open:
            files.add(inode, directories)
        if not inode.flags & TRASHED:
            budgets.drop(txn, inode.ino)  # an orphan would count there a second time
    return Result()


def due(txn: ReadTxn, op: CountRemoved) -> Inode | None:
    """Return the file, if the operation would change its record. A closed orphan counts until Reap has deleted it."""
    if (inode := find(txn, op.ino)) is None or not unnamed.is_removed(inode):
        return None
    if (record := unnamed.find(txn, op.ino)) is None:
        return inode if op.is_open else None
    is_wrong = record.directories != _directories(txn, inode) if op.is_open else inode.flags & TRASHED
    return inode if is_wrong else None


def _directories(txn: ReadTxn, inode: Inode) -> tuple[bytes, ...]:
    """Return the keys of the directories above a file's last name, from the bottom up.

    The way goes on from removed directories to their old places. Where it ends at one that is gone, earlier records fill in.
    """
    removal = budgets.find(txn, inode.ino)
    limited = unnamed.directories_among(() if removal is None else removal.accounts)
    above = () if removal is None else (*map(keys.tree, removal.above),)
    if (record := unnamed.find(txn, inode.ino)) is not None:
        known = record.directories
    elif inode.flags & TRASHED:
        known = (keys.tree(trash.former_parent(txn, inode)), *above, *limited)
    elif above:
        known = above + limited
    else:
        # For a file that was removed before format 11, the mark can lack the deepest directories, or have those of the trash.
        marked = (*map(keys.tree, orphan_mark.decode(txn.get(keys.orphan(inode.ino)) or b"").above),)
        known = marked if set(limited) <= set(marked) else limited + marked
    found: dict[bytes, None] = {}
    for key in known:
        if key not in found:
            way = [*trash.walk_up(txn, keys.number_at(key))]
            found |= {keys.tree(directory.ino): None for directory in way if directory is not None and directory.nlink}
            if way[-1] is not None:
                break
    return (*found,)
