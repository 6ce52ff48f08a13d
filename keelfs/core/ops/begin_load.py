"""begin_load: create a volume to be filled from a dump. Clients cannot attach to it before finish_load. Result: first (its
number), count (the batches already loaded: not 0 if this dump was begun before).

EEXIST if another volume has the name. Numbers are reserved for all nodes at once, so that a node's inode number follows from
its position in the dump. Slices keep the lower part of their numbers and get an origin of this load's own in the upper part. So
no two volumes share a slice, and the number still identifies the object (docs/operations/dumps.md).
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
#: Loading a dump of a volume that was itself loaded adds one more.
VOLUME_ORIGINS_MAX: Final = 200
_DUMP_MAX: Final = 64


def apply(txn: WriteTxn, ctx: Context, op: BeginLoad) -> Result:
    require_volume_name(op.name)
    taken = txn.get(keys.volume_name(op.name))
    if taken is not None:
        return _go_on(txn, codec.decode_count(taken), op)
    if not 0 < op.nodes_max <= NODES_MAX or not 0 < len(op.dump) <= _DUMP_MAX or not op.dump.isascii():
        raise FsError(errno.EINVAL, f"a dump {op.dump[:80]!r} of at most {op.nodes_max} nodes cannot be")
    old = [one.number for one in op.origins]
    if len(set(old)) != len(old) or len(old) > VOLUME_ORIGINS_MAX or max(old, default=0) > ORIGINS_MAX:
        raise FsError(errno.EINVAL, f"a volume's slices have at most {VOLUME_ORIGINS_MAX} origins, each once")
    new, following = list[int](), numbers.counter(txn, keys.NEXT_ORIGIN)
    for _ in old:
        new.append(numbers.next_free(txn, keys.NEXT_ORIGIN, start=following))
        following = new[-1] + 1
    if following > ORIGINS_MAX:
        raise FsError(errno.ENOSPC, f"this cluster has used its {ORIGINS_MAX} numbers for loaded dumps; load into a new one")
    origins = {
        str(number): {"prefix": one.prefix, "owned": one.owned, "last": one.last, "uuid": one.uuid}
        for number, one in zip(new, op.origins, strict=True)
    }
    settings = parse_object(op.settings_json) | {"origins": origins}
    text = json.dumps(settings, sort_keys=True, separators=(",", ":"))
    parse_settings(text)
    # The trash comes with the dump or from finish_load: an inode created here would take the number of a node.
    without_trash = json.dumps(settings | {"trash_days": 0})
    made = create_volume.apply(txn, ctx, CreateVolume(op.name, without_trash, 0, 0, 0o755), op.nodes_max)
    if made.inode is None:
        raise CorruptState(f"volume {made.first} was made without a root")
    load = LoadRecord(op.dump, made.inode.ino, op.nodes_max, 0, 0, tuple(zip(old, new, strict=True)))
    value = txn.get(keys.volume(made.first))
    if value is not None:
        volume = codec.decode_volume(made.first, value)._replace(settings_json=text, loading=True)
        txn.put(keys.volume(made.first), codec.encode_volume(volume))
    txn.put(keys.load(made.first), codec.encode_load(load))
    txn.put(keys.NEXT_INO, codec.encode_counter(load.first_ino + load.nodes_max))
    txn.put(keys.NEXT_ORIGIN, codec.encode_counter(following))
    return Result(first=made.first)


def _go_on(txn: WriteTxn, volume: int, op: BeginLoad) -> Result:
    value = txn.get(keys.load(volume))
    load = None if value is None else codec.decode_load(value)
    if load is None or load.dump != op.dump:
        other = "is being loaded from another dump" if load is not None else "exists"
        raise FsError(errno.EEXIST, f"a volume of that name {other}; choose another name")
    return Result(first=volume, count=load.batches)
