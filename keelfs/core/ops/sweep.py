"""sweep: one step of background deletion: deleted snapshots, the rest of removed trees (tree_removal.py), expired hours of
the trash, and the trash itself if it was switched off and is empty.

Or it evicts the entries of the trash that the leader names.

Result: count = what this step removed, or how many of the victims it has dealt with; 0 = there is nothing to do now. first =
slices put into the delete queue. survivors, deleted.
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
    if value is None or not codec.decode_volume(op.volume, value).is_live:  # nodes to be loaded may belong to a due hour
        raise FsError(errno.ENOENT, f"volume {op.volume} does not exist, or is being loaded")
    if op.limit < 1:
        raise FsError(errno.EINVAL, "limit is at least 1")
    spared = tree_removal.Spared(frozenset(op.held), op.since, op.spare_all)
    work = tree_removal.TreeRemoval(txn, ctx, max(op.limit // preserving.slowdown(txn, op.volume), 1), spared)
    if op.victims:
        evicted = [trash.evict(txn, ctx, work, op.volume, ino) for ino in op.victims if work.left > 0]
        arrivals = tuple([one for entries in evicted for one in entries])
        return _result(work)._replace(count=len(evicted), arrivals=arrivals)
    if (result := snapshot_removal.step(txn, ctx, op.volume, op.limit)).count:
        return result
    gone = trash.expire(txn, ctx, op.volume, op.limit)
    if gone:  # the leader has not yet checked which files are open there
        return Result(count=len(gone), arrivals=gone)
    trees = list(islice(tree_removal.of_volume(txn, op.volume), op.limit))
    # The smallest first: behind a tree of millions, a tenant's trees of a few huge files would pile up.
    for ino, trail in sorted(trees, key=lambda tree: _inodes(txn, tree[0])):
        if work.left <= 0:
            break
        work.remove_tree(load_known(txn, ino), trail)
    ctx.accounting.removals.reweigh_trees()  # later operations of this entry must not count the freed space twice
    return _result(work)


def _result(work: tree_removal.TreeRemoval) -> Result:
    return Result(first=work.slices, count=work.removed, survivors=tuple(work.survivors.values()), deleted=tuple(work.deleted))


def has_work(txn: ReadTxn, volume: int, now_ns: int) -> bool:
    """Whether a Sweep would find something to do at this steady time."""
    return snapshot_removal.has_work(txn, volume) or trash.has_work(txn, volume, now_ns)


def backlog(txn: ReadTxn, volume: int) -> int:
    """About how many inodes Sweep has left, in removed trees and deleted snapshots."""
    return budgets.of_account(txn, keys.ledger(volume)).other.inodes + snapshot_removal.backlog(txn, volume)


def _inodes(txn: ReadTxn, top: int) -> int:
    removal = budgets.find(txn, top)
    return 0 if removal is None else removal.weight.inodes
