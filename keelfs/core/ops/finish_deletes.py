"""finish_deletes: remove slices from the delete queue after their objects were deleted. Result: count (the slices removed).

A session can do this only for its own volume. Slices of other volumes are skipped, as if they were not in the queue. In a
volume with presigned URLs only the service deletes objects, so a session's request does nothing.
"""

from __future__ import annotations

from keelfs.core import codec, keys, volumes
from keelfs.core.context import Context, load_volume
from keelfs.core.data import slice_uses
from keelfs.core.entry import FinishDeletes, Result
from keelfs.core.lifecycle import slice_classes
from keelfs.core.settings import parse_object
from keelfs.core.txn import WriteTxn


def apply(txn: WriteTxn, ctx: Context, op: FinishDeletes) -> Result:
    if ctx.session:
        settings = parse_object(load_volume(txn, ctx.volume, destroyed=True).settings_json)
        if settings.get("data_access") == "presigned":
            return Result()
    queued_keys = [key for key in map(keys.pending_deletion, dict.fromkeys(op.slices)) if _is_queued(txn, ctx, key)]
    for key in queued_keys:
        slice_classes.forget(txn, volumes.of_key(txn, key), keys.number_at(key))
        txn.delete(key)
    slice_uses.close_packs(txn, set(map(keys.number_at, queued_keys)))
    return Result(count=len(queued_keys))


def _is_queued(txn: WriteTxn, ctx: Context, key: bytes) -> bool:
    value = txn.get(key)
    return value is not None and (not ctx.volume or codec.decode_pending_deletion(value).volume == ctx.volume)
