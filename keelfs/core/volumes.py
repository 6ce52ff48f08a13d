"""Determines whether an operation or key belongs to one volume or to the whole cluster. This allows a mirror to have only some
volumes.

Rules
 - Volumes share nothing but the counters (keys.COUNTER), the time, and the cluster's own records (keys.META and its mirrors).
   No operation on one volume reads or writes keys of another.
 - All operations of an entry belong to one volume, or to none (writes.py). So an entry has the same effect, byte for byte, if
   the other volumes are missing, provided that the counters have the same values.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, Final

from keelfs.core import codec, keys, numbers
from keelfs.core import entry as ops
from keelfs.core.data import extents, slice_uses
from keelfs.core.errors import CorruptState
from keelfs.core.lifecycle import slice_classes
from keelfs.core.snapshots import history
from keelfs.core.space import budgets
from keelfs.core.txn import ReadTxn, WriteTxn

#: Concerns every cluster that has any part of the state.
CLUSTER: Final = 0

#: A volume that the operation is about to create.
NEW: Final = 2**32 - 1

#: Keys that are read at a time.
_PAGE: Final = 5000

# --- operations -------------------------------------------------------------------------------------------------------


# Each returns the volume that an operation of the service itself concerns (its `volume`): NEW for one that creates a volume,
# CLUSTER for none, also if the operation would change nothing.


def none(txn: ReadTxn, op: ops.Op) -> int:
    return CLUSTER


def stated(txn: ReadTxn, op: Any) -> int:
    return int(op.volume) if op.volume < NEW else CLUSTER  # no such volume: the operation will be refused


def named(txn: ReadTxn, op: ops.CreateVolume | ops.BeginLoad) -> int:
    value = txn.get(keys.volume_name(op.name))
    return NEW if value is None else codec.decode_count(value)


def of_ino(txn: ReadTxn, op: ops.RemoveXattr | ops.Recharge | ops.CreateSnapshot | ops.SetPolicy) -> int:
    return _of_inode(txn, op.ino)


def of_parent(txn: ReadTxn, op: ops.RemoveTree | ops.Rename | ops.SetJunction | ops.Expire) -> int:
    return _of_inode(txn, op.parent)


def of_inodes(txn: ReadTxn, op: ops.Reap) -> int:
    return _first(_of_inode(txn, ino) for ino in op.inodes)


def of_used(txn: ReadTxn, op: ops.NoteReads) -> int:
    return _first(_of_inode(txn, ino) for ino in op.used)


def of_slices(txn: ReadTxn, op: ops.FinishDeletes) -> int:
    return _first(of_key(txn, keys.pending_deletion(one)) for one in op.slices)


def of_session(txn: ReadTxn, op: ops.CloseSession | ops.SetClaims) -> int:
    return _of_session(txn, op.session)


def of_clone(txn: ReadTxn, op: ops.DropClone) -> int:
    return of_key(txn, keys.clone(op.session, op.seq))


def of_keys(txn: ReadTxn, op: ops.Repair) -> int:
    try:
        found = {of_key(txn, key) for key in (*[one.key for one in op.changes], *[one.key for one in op.corrections])}
    except CorruptState:  # the damaged value does not tell its volume
        return CLUSTER
    return found.pop() if len(found) == 1 else CLUSTER


def _first(found: Iterable[int]) -> int:
    return next((volume for volume in found if volume != CLUSTER), CLUSTER)


# --- keys -------------------------------------------------------------------------------------------------------------


def of_key(txn: ReadTxn, key: bytes, value: bytes | None = None) -> int:
    """The volume that a key belongs to. CLUSTER if it belongs to none, or if only the chunks tell (keys.INLINE,
    keys.SLICE_REFS, keys.DIGESTS). `value` None: use the one in the state."""
    rule = _OWNERS.get(key[:1])
    if rule is None:
        return CLUSTER
    if value is None:
        value = txn.get(key)
    return CLUSTER if value is None else rule(txn, key, value)


def _of_inode(txn: ReadTxn, ino: int) -> int:
    value = txn.get(keys.inode(ino))
    return CLUSTER if value is None else codec.decode_inode(ino, value).volume


def _of_session(txn: ReadTxn, session: int) -> int:
    value = txn.get(keys.session_acked(session))
    return CLUSTER if value is None else codec.decode_acked(value).volume


def _inodes(txn: ReadTxn, key: bytes, value: bytes) -> int:
    return _of_inode(txn, keys.number_at(key))


def _sessions(txn: ReadTxn, key: bytes, value: bytes) -> int:
    return _of_session(txn, keys.number_at(key))


def _volumes(txn: ReadTxn, key: bytes, value: bytes) -> int:
    return keys.short_at(key, 1)


def _acl(txn: ReadTxn, key: bytes, value: bytes) -> int:
    return codec.decode_acl(value).volume


#: In order of deletion: a key that determines the volume of another one is deleted after it.
_OWNERS: Final[dict[bytes, Callable[[ReadTxn, bytes, bytes], int]]] = {
    keys.VERSION: lambda txn, key, value: history.decode_saved(value).volume,
    keys.CHANGED: lambda txn, key, value: codec.decode_count(value),
    keys.HISTORY: lambda txn, key, value: history.decode(value).volume,
    **dict.fromkeys((keys.SNAPSHOT, keys.SNAPSHOT_NAME, keys.SNAPSHOT_AGE, keys.SNAPSHOT_HEAD), _volumes),
    **dict.fromkeys((keys.SNAPSHOT_SPACE, keys.DELETED_SNAPSHOT, keys.SCHEDULE), _volumes),
    keys.CHUNK: _inodes,
    keys.DENTRY: _inodes,
    keys.LISTING: _inodes,
    keys.XATTR: _inodes,
    keys.SYMLINK: _inodes,
    keys.LINK: _inodes,
    keys.BACKLOG: _inodes,
    keys.ORPHAN: _inodes,
    keys.TREE: _inodes,
    keys.REMOVAL: _inodes,
    keys.QUEUE: lambda txn, key, value: of_key(txn, keys.budget(key[1:-8])),
    keys.BUDGET: lambda txn, key, value: budgets.decode_budget(value).volume,
    keys.LOCKS: _inodes,
    keys.INODE: lambda txn, key, value: codec.decode_inode(keys.number_at(key), value).volume,
    keys.RESULT: _sessions,
    keys.CLAIM: _sessions,
    keys.LATE_WRITES: _sessions,
    keys.INODE_ALLOCATION: _sessions,
    keys.SLICE_ALLOCATION: _sessions,
    keys.SLICE_USES: lambda txn, key, value: _of_session(txn, slice_uses.session_of(value)),
    keys.LOCKED_BY: _sessions,
    keys.LOCK_WAIT: _sessions,
    keys.LOCK_COUNT: _sessions,
    keys.CLONE: lambda txn, key, value: codec.decode_clone(value).volume,
    keys.SESSION: _sessions,
    keys.SESSION_ACKED: lambda txn, key, value: codec.decode_acked(value).volume,
    keys.ACL_NUMBER: lambda txn, key, value: of_key(txn, keys.acl(codec.decode_counter(value))),
    keys.ACL: _acl,
    keys.CLASS_CHANGE: _volumes,
    keys.SLICE_CLASS: lambda txn, key, value: slice_classes.decode(value).volume,
    keys.DELETE_QUEUE: lambda txn, key, value: codec.decode_pending_deletion(value).volume,
    keys.VOLUME_NAME: lambda txn, key, value: codec.decode_count(value),
    keys.VOLUME: _volumes,
    keys.LEDGER: _volumes,
    keys.USE_PAGE: _volumes,
    keys.CLOCK_STEPS: _volumes,
    keys.RECEIPT: _volumes,
    keys.RECEIPT_GENERATION: _volumes,
    keys.OWNER: _volumes,
    keys.POLICY: _volumes,
    keys.LIMITED: _volumes,
    keys.JUNCTION: _volumes,
    keys.LOAD: _volumes,
    keys.TRASH: _volumes,
    keys.QUARANTINE: _volumes,
    keys.MOVE: lambda txn, key, value: keys.short_at(key, 2),
}
#: Of all keys that tell their volume, in order of deletion.
PREFIXES: Final = tuple(_OWNERS)


def narrowed(prefix: bytes, volume: int) -> bytes:
    """The longest prefix that all keys of this kind and volume have."""
    return prefix + volume.to_bytes(4) if _OWNERS[prefix] is _volumes else prefix


def keep_only(txn: WriteTxn, volumes: Collection[int]) -> Iterator[None]:
    """Remove all other volumes from the state, step by step. Between two steps the caller may commit."""
    kept = {CLUSTER, *volumes}
    for prefix in _OWNERS:
        after = b""
        while pairs := list(islice(txn.scan(prefix, after), _PAGE)):
            after = pairs[-1][0]
            for key, value in pairs:
                if of_key(txn, key, value) not in kept:
                    drop(txn, key, value)
            yield


def drop(txn: WriteTxn, key: bytes, value: bytes) -> None:
    """Delete a key of a volume that leaves this state. A chunk takes the keys of its slices along, but frees no objects."""
    for held in extents.slices(history.chunk_of(key, value) or extents.EMPTY):
        for other in (keys.inline(held.slice), keys.slice_refs(held.slice), keys.digests(held.slice)):
            if txn.get(other) is not None:
                txn.delete(other)
    txn.delete(key)


def drop_record(txn: WriteTxn, volume: int) -> None:
    """Delete a volume's own record and its name, if they exist."""
    if (value := txn.get(keys.volume(volume))) is not None:
        txn.delete(keys.volume_name(codec.decode_volume(volume, value).name))
        txn.delete(keys.volume(volume))


# --- counters ---------------------------------------------------------------------------------------------------------


def counters(txn: ReadTxn) -> tuple[int, ...]:
    """The next number of each kind, in the order of keys.FIRST_NUMBER."""
    return tuple([numbers.counter(txn, key) for key in keys.FIRST_NUMBER])


def set_counters(txn: WriteTxn, wanted: Sequence[int]) -> None:
    """Set the counters to the values that they have in another cluster."""
    for key, number in zip(keys.FIRST_NUMBER, wanted, strict=True):
        if numbers.counter(txn, key) != number:
            txn.put(key, codec.encode_counter(number))
