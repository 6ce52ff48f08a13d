"""destroy_volume: delete a volume in steps of at most `limit`, each of which leaves a valid state.

The first step fences the volume: it is marked, and its sessions are closed, which takes more steps if they are much work. Each
step removes names from the leaves upwards, with the inodes that lose their last name, then orphans. The step that finds nothing
left removes the root and the volume's records, so that its name is free again. A step with the limit 0 only fences.

Result: count = names and inodes removed by this step; 0 = the volume is gone. first = slices put into the delete queue.
"""

from __future__ import annotations

import errno
from itertools import islice
from typing import Final

from keelfs.core import codec, keys, receipts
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

#: A session is as much work as this many of its locks.
_SESSION_WORK: Final = 16
#: Deleting a snapshot is as much work as this many inodes.
_SNAPSHOT_WORK: Final = 8


def apply(txn: WriteTxn, ctx: Context, op: DestroyVolume) -> Result:
    volume = load_volume(txn, op.volume, loading=True, destroyed=True)
    if moves.find(txn, volume.id).is_under_way:
        raise FsError(errno.EBUSY, "it is moving to another Raft group; wait for that, or use `keelfs volume move --abort`")
    if not volume.destroyed:
        _fence(txn, ctx, volume)
    if txn.get(keys.detached(volume.id, volume.root)) is None and not _close_sessions(txn, volume):  # before `_empty`
        return Result(count=1)
    if op.limit < 1 or receipts.destroy(txn, volume.id, op.limit):
        return Result(count=1)
    if (result := _remove_snapshots(txn, ctx, op)).count:
        return result
    work = tree_removal.TreeRemoval(txn, ctx, op.limit)
    _empty(txn, volume, work)
    for inode in _orphans(txn, volume, work.left):
        if work.left > 0:
            work.remove_inode(inode)
    if not work.removed:
        return _finish(txn, ctx, volume)
    return Result(first=work.slices, count=work.removed)


def _fence(txn: WriteTxn, ctx: Context, volume: Volume) -> None:
    txn.put(keys.volume(volume.id), codec.encode_volume(volume._replace(destroyed=True, loading=False)))
    txn.delete(keys.load(volume.id))
    for key, clone in [(key, codec.decode_clone(value)) for key, value in txn.scan(keys.CLONE)]:
        if clone.volume == volume.id:
            drop(txn, ctx, key, clone)


def _close_sessions(txn: WriteTxn, volume: Volume) -> bool:
    """Do one step of closing the volume's sessions. Returns whether none is left."""
    own = (key for key, value in txn.scan(keys.SESSION_ACKED) if codec.decode_acked(value).volume == volume.id)
    work = 0
    for key in list(islice(own, STEP_WORK // _SESSION_WORK)):
        work += _SESSION_WORK + close(txn, keys.number_at(key))[1]
        if work >= STEP_WORK:
            return False
    return True


def _remove_snapshots(txn: WriteTxn, ctx: Context, op: DestroyVolume) -> Result:
    """Do one step of removing snapshots, even held ones. Delete all before removing any, so none passes its versions on."""
    if schedules := list(islice(txn.scan(keys.schedules(op.volume)), op.limit)):
        for key, _ in schedules:
            txn.delete(key)
        return Result(count=len(schedules))
    numbers = list(islice(catalog.numbers(txn, op.volume), op.limit // _SNAPSHOT_WORK + 1))
    for number in numbers:
        catalog.delete(txn, catalog.known(txn, op.volume, number), ctx.version)
    return Result(count=len(numbers)) if numbers else removal.step(txn, ctx, op.volume, op.limit)


def _empty(txn: WriteTxn, volume: Volume, work: tree_removal.TreeRemoval) -> None:
    """Remove the contents of the volume's root, recording the progress as for removed trees, and of the removed trees."""
    trails = dict(islice(tree_removal.of_volume(txn, volume.id), work.left + 1))  # the root has the lowest number
    trail = work.clear(load_known(txn, volume.root), trails.pop(volume.root, {}))
    txn.put(keys.detached(volume.id, volume.root), codec.encode_ranges(trail or []))
    for ino, known in trails.items():
        if work.left <= 0:
            break
        work.remove_tree(load_known(txn, ino), known)


def _orphans(txn: ReadTxn, volume: Volume, limit: int) -> list[Inode]:
    found: list[Inode] = []
    for key, _ in txn.scan(keys.ORPHAN):
        if len(found) >= limit:
            break
        if has_groups(txn) and txn.get(keys.inode(keys.number_at(key))) is None:
            continue  # it belongs to a volume that is arriving from another Raft group
        inode = load_known(txn, keys.number_at(key))
        if inode.volume == volume.id:
            found.append(inode)
    return found


def _finish(txn: WriteTxn, ctx: Context, volume: Volume) -> Result:
    root = load_known(txn, volume.root)
    ctx.accounting.close_tree(root)
    inode_removal.remove(txn, ctx, root)
    for key in (keys.trash(volume.id), keys.detached(volume.id, volume.root)):
        txn.delete(key)
    ctx.accounting.accounts.close_volume(volume.id)
    if txn.get(keys.quarantine(volume.id)) is not None:
        txn.delete(keys.quarantine(volume.id))
    if txn.get(keys.snapshot_head(volume.id, catalog.ANYWHERE)) is not None:
        txn.delete(keys.snapshot_head(volume.id, catalog.ANYWHERE))
    if (move := moves.find(txn, volume.id)).arrived_ns and not move.was_attempted:
        txn.delete(keys.move(volume.id))
    txn.delete(keys.volume_name(volume.name))
    txn.delete(keys.volume(volume.id))
    return Result()
