"""destroy_volume: delete a volume in steps, each of which does at most `limit` units of work and leaves a valid state.

The first step fences the volume: it marks it as destroyed and closes its sessions, which may take several steps. Each later
step removes names from the leaves upwards, with the inodes that lose their last name, and then orphans. When nothing is left,
the last step removes the root and the volume's records, so that its name is free again. A step with the limit 0 only fences.

Result: count (the names and inodes that this step removed, or 0 once the volume is gone), first (the slices that it put into
the delete queue).
"""

from __future__ import annotations

import errno
from itertools import islice
from typing import Final

from keelfs.core import codec, keys, lost_changes, receipts
from keelfs.core.cluster import moves
from keelfs.core.cluster.catalog import exists as has_groups
from keelfs.core.context import Context, load_known, load_volume
from keelfs.core.entry import DestroyVolume, Result
from keelfs.core.errors import FsError
from keelfs.core.model import Inode, Volume
from keelfs.core.ops.drop_clone import drop
from keelfs.core.session_closing import STEP_WORK, close
from keelfs.core.snapshots import catalog, removal
from keelfs.core.tree import inode_removal, tree_removal
from keelfs.core.txn import ReadTxn, WriteTxn

#: The fixed cost of closing a session, measured in locks.
_SESSION_WORK: Final = 16
#: The cost of deleting a snapshot, measured in inodes.
_SNAPSHOT_WORK: Final = 8


def apply(txn: WriteTxn, ctx: Context, op: DestroyVolume) -> Result:
    volume = load_volume(txn, op.volume, loading=True, destroyed=True)
    if moves.find(txn, volume.id).is_under_way:
        raise FsError(errno.EBUSY, "it is moving to another Raft group; wait for that, or use `keelfs volume move --abort`")
    if not volume.destroyed:
        _fence(txn, ctx, volume)
    # `_empty` writes this key, so its presence means that an earlier step has closed all sessions.
    if txn.get(keys.detached(volume.id, volume.root)) is None and not _close_sessions(txn, volume):
        return Result(count=1)
    if op.limit < 1 or receipts.destroy(txn, volume.id, op.limit) or lost_changes.destroy(txn, volume.id, op.limit):
        return Result(count=1)
    if (result := _remove_snapshots(txn, ctx, op)).count:
        return result
    remover = tree_removal.TreeRemoval(txn, ctx, op.limit)
    _empty(txn, volume, remover)
    for inode in _orphans(txn, volume, remover.left):
        if remover.left > 0:
            remover.remove_inode(inode)
    if not remover.removed:
        return _finish(txn, ctx, volume)
    return Result(first=remover.slices, count=remover.removed)


def _fence(txn: WriteTxn, ctx: Context, volume: Volume) -> None:
    txn.put(keys.volume(volume.id), codec.encode_volume(volume._replace(destroyed=True, loading=False)))
    txn.delete(keys.load(volume.id))
    for key, clone in [(key, codec.decode_clone(value)) for key, value in txn.scan(keys.CLONE)]:
        if clone.volume == volume.id:
            drop(txn, ctx, key, clone)


def _close_sessions(txn: WriteTxn, volume: Volume) -> bool:
    """Do one step of closing the volume's sessions. Returns whether all are closed."""
    session_keys = (key for key, value in txn.scan(keys.SESSION_ACKED) if codec.decode_acked(value).volume == volume.id)
    work = 0
    for key in list(islice(session_keys, STEP_WORK // _SESSION_WORK)):
        work += _SESSION_WORK + close(txn, keys.number_at(key))[1]
        if work >= STEP_WORK:
            return False
    return True


def _remove_snapshots(txn: WriteTxn, ctx: Context, op: DestroyVolume) -> Result:
    """Do one step of removing the volume's schedules and snapshots, including snapshots with holds.

    All snapshots are marked as deleted before any is removed, so that no saved versions are handed to older snapshots.
    """
    if schedules := list(islice(txn.scan(keys.schedules(op.volume)), op.limit)):
        for key, _ in schedules:
            txn.delete(key)
        return Result(count=len(schedules))
    numbers = list(islice(catalog.numbers(txn, op.volume), op.limit // _SNAPSHOT_WORK + 1))
    for number in numbers:
        catalog.delete(txn, catalog.load_known(txn, op.volume, number), ctx.version)
    return Result(count=len(numbers)) if numbers else removal.step(txn, ctx, op.volume, op.limit)


def _empty(txn: WriteTxn, volume: Volume, remover: tree_removal.TreeRemoval) -> None:
    """Do one step of emptying the volume's root and its detached trees (removed trees that still await deletion).

    The progress in the root is stored in the same way as for a detached tree.
    """
    trails = dict(islice(tree_removal.of_volume(txn, volume.id), remover.left + 1))  # the root has the lowest number
    trail = remover.clear(load_known(txn, volume.root), trails.pop(volume.root, {}))
    txn.put(keys.detached(volume.id, volume.root), codec.encode_ranges(trail or []))
    for ino, saved_trail in trails.items():
        if remover.left <= 0:
            break
        remover.remove_tree(load_known(txn, ino), saved_trail)


def _orphans(txn: ReadTxn, volume: Volume, limit: int) -> list[Inode]:
    orphans: list[Inode] = []
    for key, _ in txn.scan(keys.ORPHAN):
        if len(orphans) >= limit:
            break
        if has_groups(txn) and txn.get(keys.inode(keys.number_at(key))) is None:
            # The orphan belongs to a volume that is moving here from another Raft group, and its inode has not arrived yet.
            continue
        inode = load_known(txn, keys.number_at(key))
        if inode.volume == volume.id:
            orphans.append(inode)
    return orphans


def _finish(txn: WriteTxn, ctx: Context, volume: Volume) -> Result:
    root = load_known(txn, volume.root)
    ctx.accounting.close_tree(root)
    inode_removal.remove(txn, ctx, root)
    for key in (keys.trash(volume.id), keys.detached(volume.id, volume.root)):
        txn.delete(key)
    ctx.accounting.accounts.close_volume(volume.id)
    for key in (keys.quarantine(volume.id), keys.snapshot_head(volume.id, catalog.ANYWHERE), keys.released(volume.id)):
        if txn.get(key) is not None:
            txn.delete(key)
    if (move := moves.find(txn, volume.id)).arrived_ns and not move.was_attempted:
        txn.delete(keys.move(volume.id))
    txn.delete(keys.volume_name(volume.name))
    txn.delete(keys.volume(volume.id))
    return Result()
