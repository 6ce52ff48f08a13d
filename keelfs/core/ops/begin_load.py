"""begin_load: create a volume to be filled from a dump. Clients cannot attach to it before finish_load.

Result: first (the volume's number), count (the batches already loaded, if an interrupted load is resumed). EEXIST if another
volume has the name.

Inode numbers are reserved at once for all inodes in the dump (its *nodes*), so that each number follows from the node's
position in the dump. Slices keep the lower bits of their numbers. The upper bits, called the *origin*, get a value that is
unique to this load. So no two volumes share a slice, and the number still identifies the object (docs/operations/dumps.md).
"""

from __future__ import annotations

import errno
import json
from typing import Final

from keelfs.core import codec, keys, numbers
from keelfs.core.codec import LoadRecord
from keelfs.core.context import Context
from keelfs.core.entry import BeginLoad, CreateVolume, Result
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.model import ORIGINS_MAX
from keelfs.core.naming import require_volume_name
from keelfs.core.ops import create_volume
from keelfs.core.settings import parse_object, parse_settings
from keelfs.core.txn import WriteTxn

NODES_MAX: Final = 1 << 48
#: The maximum number of slice origins in a volume. Each cycle of dump and load adds one.
VOLUME_ORIGINS_MAX: Final = 200
_DUMP_MAX: Final = 64


def apply(txn: WriteTxn, ctx: Context, op: BeginLoad) -> Result:
    require_volume_name(op.name)
    existing = txn.get(keys.volume_name(op.name))
    if existing is not None:
        return _resume(txn, codec.decode_count(existing), op)
    if not 0 < op.nodes_max <= NODES_MAX or not 0 < len(op.dump) <= _DUMP_MAX or not op.dump.isascii():
        raise FsError(errno.EINVAL, f"invalid dump ID {op.dump[:80]!r} or node limit {op.nodes_max}")
    old_ids = [origin.number for origin in op.origins]
    if len(set(old_ids)) != len(old_ids) or len(old_ids) > VOLUME_ORIGINS_MAX or max(old_ids, default=0) > ORIGINS_MAX:
        raise FsError(errno.EINVAL, f"a volume can have at most {VOLUME_ORIGINS_MAX} slice origins, all distinct")
    new_ids: list[int] = []
    next_origin = numbers.counter(txn, keys.NEXT_ORIGIN)
    for _ in old_ids:
        new_ids.append(numbers.next_free(txn, keys.NEXT_ORIGIN, start=next_origin))
        next_origin = new_ids[-1] + 1
    if next_origin > ORIGINS_MAX:
        raise FsError(errno.ENOSPC, f"this cluster has used its {ORIGINS_MAX} numbers for loaded dumps; load into a new one")
    origins = {
        str(number): {"prefix": origin.prefix, "owned": origin.owned, "last": origin.last, "uuid": origin.uuid}
        for number, origin in zip(new_ids, op.origins, strict=True)
    }
    settings = parse_object(op.settings_json) | {"origins": origins}
    text = json.dumps(settings, sort_keys=True, separators=(",", ":"))
    parse_settings(text)
    # Create the volume without a trash, because `.trash` would take an inode number that is reserved for a node. The trash
    # comes with the dump, or finish_load creates it.
    without_trash = json.dumps(settings | {"trash_days": 0})
    creation = create_volume.apply(txn, ctx, CreateVolume(op.name, without_trash, 0, 0, 0o755), op.nodes_max)
    if creation.inode is None:
        raise CorruptState(f"volume {creation.first} was made without a root")
    load = LoadRecord(op.dump, creation.inode.ino, op.nodes_max, 0, 0, tuple(zip(old_ids, new_ids, strict=True)))
    value = txn.get(keys.volume(creation.first))
    if value is not None:
        volume = codec.decode_volume(creation.first, value)._replace(settings_json=text, loading=True)
        txn.put(keys.volume(creation.first), codec.encode_volume(volume))
    txn.put(keys.load(creation.first), codec.encode_load(load))
    txn.put(keys.NEXT_INO, codec.encode_counter(load.first_ino + load.nodes_max))
    txn.put(keys.NEXT_ORIGIN, codec.encode_counter(next_origin))
    return Result(first=creation.first)


def _resume(txn: WriteTxn, volume: int, op: BeginLoad) -> Result:
    value = txn.get(keys.load(volume))
    load = None if value is None else codec.decode_load(value)
    if load is None or load.dump != op.dump:
        reason = "is being loaded from another dump" if load is not None else "exists"
        raise FsError(errno.EEXIST, f"a volume of that name {reason}; choose another name")
    return Result(first=volume, count=load.batches)
