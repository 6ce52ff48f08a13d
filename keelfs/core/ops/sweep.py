"""sweep: do one step of background deletion.

It removes deleted snapshots, the remains of removed trees (tree_removal.py), the trash's expired hourly directories, and the
trash itself once it is disabled and empty. If `op.victims` lists trash entries, the operation only evicts those.

Result: count (the items removed or victims handled, or 0 if there is nothing to do now), first (the slices put into the delete
queue), survivors, deleted.
"""

from __future__ import annotations

import errno
from itertools import islice

from keelfs.core import codec, keys
from keelfs.core.context import Context, load_known
from keelfs.core.entry import Result, Sweep
from keelfs.core.errors import FsError
from keelfs.core.snapshots import preserving
from keelfs.core.snapshots import removal as snapshot_removal
from keelfs.core.space import budgets
from keelfs.core.tree import trash, tree_removal
from keelfs.core.txn import ReadTxn, WriteTxn


def apply(txn: WriteTxn, ctx: Context, op: Sweep) -> Result:
    value = txn.get(keys.volume(op.volume)) if op.volume < 1 << 32 else None
    # A volume that is being loaded must not be swept, because later batches of the dump may add files to an expired directory
    # of the trash.
    if value is None or not codec.decode_volume(op.volume, value).is_live:
        raise FsError(errno.ENOENT, f"volume {op.volume} does not exist, or is being loaded")
    if op.limit < 1:
        raise FsError(errno.EINVAL, "limit must be at least 1")
    spared = tree_removal.Spared(frozenset(op.held), op.since, op.spare_all)
    remover = tree_removal.TreeRemoval(txn, ctx, max(op.limit // preserving.slowdown(txn, op.volume), 1), spared)
    if op.victims:
        evicted = [trash.evict(txn, ctx, remover, op.volume, ino) for ino in op.victims if remover.left > 0]
        arrivals = tuple([entry for entries in evicted for entry in entries])
        return _result(remover)._replace(count=len(evicted), arrivals=arrivals)
    if (result := snapshot_removal.step(txn, ctx, op.volume, op.limit)).count:
        return result
    expired = trash.expire(txn, ctx, op.volume, op.limit)
    if expired:  # Stop here, because the leader has not yet checked which files in the expired directories are open.
        return Result(count=len(expired), arrivals=expired)
    trees = list(islice(tree_removal.of_volume(txn, op.volume), op.limit))
    # Remove the smallest trees first. Otherwise a tenant's small trees with huge files would pile up behind a tree with
    # millions of inodes.
    for ino, trail in sorted(trees, key=lambda tree: _inode_count(txn, tree[0])):
        if remover.left <= 0:
            break
        remover.remove_tree(load_known(txn, ino), trail)
    # Update the recorded sizes of the removed trees now. Otherwise later operations of this entry would count the freed space
    # twice.
    ctx.accounting.removals.reweigh_trees()
    return _result(remover)


def _result(remover: tree_removal.TreeRemoval) -> Result:
    return Result(
        first=remover.slices,
        count=remover.removed,
        survivors=tuple(remover.survivors.values()),
        deleted=tuple(remover.deleted),
        directories=tuple(remover.directories),
    )


def has_work(txn: ReadTxn, volume: int, now_ns: int) -> bool:
    """Whether a Sweep would find something to do at this steady time."""
    return snapshot_removal.has_work(txn, volume) or trash.has_work(txn, volume, now_ns)


def backlog(txn: ReadTxn, volume: int) -> int:
    """Estimate how many inodes Sweep still has to delete in removed trees and deleted snapshots."""
    return budgets.of_account(txn, keys.ledger(volume)).other.inodes + snapshot_removal.backlog(txn, volume)


def _inode_count(txn: ReadTxn, top: int) -> int:
    removal = budgets.find(txn, top)
    return 0 if removal is None else removal.weight.inodes
