"""change_classes: record the start or end of changes of storage class. Result: count (the changes that were started).

A change starts only if the given chunk still refers to the slice, so that no record outlives the slice's objects. A recall from
an archive class replaces any change that is in progress. A move to another class never does, and is skipped instead. Ending a
change that was replaced, or whose slice was deleted, does nothing.
"""

from __future__ import annotations

import errno

from keelfs.core import keys, volumes
from keelfs.core.context import Context, load_volume
from keelfs.core.data import extents
from keelfs.core.errors import FsError
from keelfs.core.lifecycle import slice_classes
from keelfs.core.lifecycle.slice_classes import ClassChange, is_valid_name
from keelfs.core.lifecycle_entry import ChangeClasses
from keelfs.core.result import Result
from keelfs.core.snapshots import history
from keelfs.core.txn import ReadTxn, WriteTxn


def apply(txn: WriteTxn, ctx: Context, op: ChangeClasses) -> Result:
    load_volume(txn, op.volume)
    lengths_match = len(op.begun) == len(op.sizes) == len(op.chunks) and len(op.ended) == len(op.ended_classes)
    if not lengths_match or not all(map(is_valid_name, (op.storage_class, *op.ended_classes))):
        raise FsError(errno.EINVAL, "the lists of slices differ in length, or the name of a storage class is invalid")
    for slice_id, name in zip(op.ended, op.ended_classes, strict=True):
        if _end(txn, op, slice_id):
            slice_classes.record(txn, op.volume, slice_id, name, ctx.wall_ns)
    for slice_id in op.dropped:
        _end(txn, op, slice_id)
    started_count = 0
    for slice_id, size, chunk in zip(op.begun, op.sizes, op.chunks, strict=True):
        is_busy = op.storage_class and slice_classes.change_of(txn, op.volume, slice_id) is not None
        if not is_busy and _chunk_has_slice(txn, op.volume, chunk, slice_id):
            slice_classes.begin(txn, op.volume, ClassChange(slice_id, size, op.storage_class))
            started_count += 1
    return Result(count=started_count)


def _end(txn: WriteTxn, op: ChangeClasses, slice_id: int) -> bool:
    """Delete a slice's pending change if its target is the operation's storage class. Return whether it was deleted."""
    change = slice_classes.change_of(txn, op.volume, slice_id)
    if change is None or change.name != op.storage_class:
        return False
    txn.delete(keys.class_change(op.volume, slice_id))
    return True


def _chunk_has_slice(txn: ReadTxn, volume: int, key: bytes, slice_id: int) -> bool:
    if (value := txn.get(key)) is None or volumes.of_key(txn, key, value) != volume:
        return False
    return extents.holds(history.chunk_of(key, value) or extents.EMPTY, slice_id)
