"""drop_clone: discard an unfinished clone, which was never linked into a directory.

A cloned directory is queued for deletion in the background (tree_removal.py). A cloned file becomes an orphan.

Result: count (1, or 0 if there is no such clone), inode (the orphan).
"""

from __future__ import annotations

from keelfs.core import codec, keys
from keelfs.core.context import Context, load_known
from keelfs.core.entry import DropClone, Result
from keelfs.core.model import Inode
from keelfs.core.tree import directory
from keelfs.core.txn import WriteTxn


def apply(txn: WriteTxn, ctx: Context, op: DropClone) -> Result:
    key = keys.clone(op.session, op.seq)
    value = txn.get(key)
    if value is None:
        return Result()
    return Result(inode=drop(txn, ctx, key, codec.decode_clone(value)), count=1)


def drop(txn: WriteTxn, ctx: Context, key: bytes, clone: codec.CloneRecord) -> Inode | None:
    """Discard a copy. Returns the orphan if it is a file."""
    txn.delete(key)
    top = load_known(txn, clone.first)
    if top.is_dir:
        txn.put(keys.detached(clone.volume, top.ino), codec.encode_ranges([]))
        return None
    orphan = directory.lose_name(txn, ctx, top, 0)
    directory.store(txn, orphan)
    return orphan
