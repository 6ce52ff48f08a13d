"""Determines whether an operation or key belongs to one volume or to the whole cluster.

Rules
 - Volumes share nothing but the counters (keys.COUNTER), the time, and the cluster's own records (keys.META and the positions
   of mirrors). No operation on one volume reads or writes keys of another.
 - All operations of an entry belong to one volume, or to none (writes.py). So a volume can be frozen, put into quarantine
   or moved to another Raft group without the others.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final

from keelfs.core import codec, keys, numbers
from keelfs.core import entry as ops
from keelfs.core.data import extents, slice_uses
from keelfs.core.errors import CorruptState
from keelfs.core.lifecycle import slice_classes
from keelfs.core.snapshots import history
from keelfs.core.space import budgets
from keelfs.core.txn import ReadTxn, WriteTxn

#: The pseudo volume of cluster-wide operations and keys.
CLUSTER: Final = 0

#: The pseudo volume of an operation that creates a volume.
NEW: Final = 2**32 - 1

# --- operations -------------------------------------------------------------------------------------------------------


# A declaration's `volume` names one of these functions. Each returns the volume of an operation that the service proposes:
# NEW if the operation creates a volume, and CLUSTER if it concerns no volume or would change nothing.


def none(txn: ReadTxn, op: ops.Op) -> int:
    return CLUSTER


def stated(txn: ReadTxn, op: Any) -> int:
    return int(op.volume) if op.volume < NEW else CLUSTER  # no such volume: the operation will be refused


def named(txn: ReadTxn, op: ops.CreateVolume | ops.BeginLoad) -> int:
    value = txn.get(keys.volume_name(op.name))
    return NEW if value is None else codec.decode_count(value)


def of_ino(
    txn: ReadTxn, op: ops.RemoveXattr | ops.Recharge | ops.CountRemoved | ops.NoteTenant | ops.CreateSnapshot | ops.SetPolicy
) -> int:
    return _of_inode(txn, op.ino)


def of_parent(txn: ReadTxn, op: ops.RemoveTree | ops.Rename | ops.Link | ops.SetJunction | ops.Expire) -> int:
    return _of_inode(txn, op.parent)


def of_inodes(txn: ReadTxn, op: ops.Reap) -> int:
    return _first(_of_inode(txn, ino) for ino in op.inodes)


def of_used(txn: ReadTxn, op: ops.NoteReads) -> int:
    return _first(_of_inode(txn, ino) for ino in op.used)


def of_slices(txn: ReadTxn, op: ops.FinishDeletes) -> int:
    return _first(of_key(txn, keys.pending_deletion(number)) for number in op.slices)


def of_session(txn: ReadTxn, op: ops.CloseSession | ops.NoteSession | ops.SetClaims) -> int:
    return _of_session(txn, op.session)


def of_clone(txn: ReadTxn, op: ops.DropClone) -> int:
    return of_key(txn, keys.clone(op.session, op.seq))


def of_keys(txn: ReadTxn, op: ops.Repair) -> int:
    try:
        repaired_keys = [change.key for change in op.changes] + [correction.key for correction in op.corrections]
        volume_ids = {of_key(txn, key) for key in repaired_keys}
    except CorruptState:  # the volume cannot be read from a damaged value
        return CLUSTER
    return volume_ids.pop() if len(volume_ids) == 1 else CLUSTER


def _first(volume_ids: Iterable[int]) -> int:
    return next((volume for volume in volume_ids if volume != CLUSTER), CLUSTER)


# --- keys -------------------------------------------------------------------------------------------------------------


def of_key(txn: ReadTxn, key: bytes, value: bytes | None = None) -> int:
    """Return the volume that a key belongs to, or CLUSTER if it belongs to none.

    keys.INLINE, keys.SLICE_REFS and keys.DIGESTS also give CLUSTER, because only the chunks that use a slice determine its
    volume. If `value` is None, it is read from the state.
    """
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


def _by_inode(txn: ReadTxn, key: bytes, value: bytes) -> int:
    return _of_inode(txn, keys.number_at(key))


def _by_session(txn: ReadTxn, key: bytes, value: bytes) -> int:
    return _of_session(txn, keys.number_at(key))


def _by_volume(txn: ReadTxn, key: bytes, value: bytes) -> int:
    return keys.short_at(key, 1)


def _acl(txn: ReadTxn, key: bytes, value: bytes) -> int:
    return codec.decode_acl(value).volume


#: For each prefix, the function that finds a key's volume. The prefixes are in deletion order: if key A is needed to find the
#: volume of key B, then B is deleted before A.
_OWNERS: Final[dict[bytes, Callable[[ReadTxn, bytes, bytes], int]]] = {
    keys.VERSION: lambda txn, key, value: history.decode_saved(value).volume,
    keys.CHANGED: lambda txn, key, value: codec.decode_count(value),
    keys.HISTORY: lambda txn, key, value: history.decode(value).volume,
    **dict.fromkeys((keys.SNAPSHOT, keys.SNAPSHOT_NAME, keys.SNAPSHOT_AGE, keys.SNAPSHOT_HEAD), _by_volume),
    **dict.fromkeys((keys.SNAPSHOT_SPACE, keys.DELETED_SNAPSHOT, keys.SCHEDULE), _by_volume),
    keys.CHUNK: _by_inode,
    keys.DENTRY: _by_inode,
    keys.LISTING: _by_inode,
    keys.XATTR: _by_inode,
    keys.SYMLINK: _by_inode,
    keys.LINK: _by_inode,
    keys.BACKLOG: _by_inode,
    keys.COUNTED: _by_inode,
    keys.LINKED_BELOW: lambda txn, key, value: _of_inode(txn, keys.number_at(key, 9)),  # the directory may be gone
    keys.DOUBT: _by_inode,
    keys.AWAITED: _by_inode,
    keys.UNNAMED: _by_inode,
    keys.ORPHAN: _by_inode,
    keys.TREE: _by_inode,
    keys.REMOVAL: _by_inode,
    keys.QUEUE: lambda txn, key, value: of_key(txn, keys.budget(key[1:-8])),
    keys.BUDGET: lambda txn, key, value: budgets.decode_budget(value).volume,
    keys.LOCKS: _by_inode,
    keys.INODE: lambda txn, key, value: codec.decode_inode(keys.number_at(key), value).volume,
    keys.RESULT: _by_session,
    keys.CLAIM: _by_session,
    keys.LATE_WRITES: _by_session,
    keys.INODE_ALLOCATION: _by_session,
    keys.SLICE_ALLOCATION: _by_session,
    keys.SLICE_USES: lambda txn, key, value: _of_session(txn, slice_uses.session_of(value)),
    keys.LOCKED_BY: _by_session,
    keys.LOCK_WAIT: _by_session,
    keys.LOCK_COUNT: _by_session,
    keys.CLONE: lambda txn, key, value: codec.decode_clone(value).volume,
    keys.SESSION: _by_session,
    keys.SESSION_ACKED: lambda txn, key, value: codec.decode_acked(value).volume,
    keys.ACL_NUMBER: lambda txn, key, value: of_key(txn, keys.acl(codec.decode_counter(value))),
    keys.ACL: _acl,
    keys.CLASS_CHANGE: _by_volume,
    keys.SLICE_CLASS: lambda txn, key, value: slice_classes.decode(value).volume,
    keys.DELETE_QUEUE: lambda txn, key, value: codec.decode_pending_deletion(value).volume,
    keys.VOLUME_NAME: lambda txn, key, value: codec.decode_count(value),
    keys.VOLUME: _by_volume,
    keys.LEDGER: _by_volume,
    keys.USE_PAGE: _by_volume,
    keys.CLOCK_STEPS: _by_volume,
    keys.POSITION: _by_volume,
    keys.RECEIPT: _by_volume,
    keys.RECEIPT_GENERATION: _by_volume,
    **dict.fromkeys((keys.LOST_DIRECTORY, keys.LOST_REPORT, keys.LOST_SESSION), _by_volume),
    keys.OWNER: _by_volume,
    keys.POLICY: _by_volume,
    keys.LIMITED: _by_volume,
    keys.JUNCTION: _by_volume,
    keys.LOAD: _by_volume,
    keys.TRASH: _by_volume,
    keys.QUARANTINE: _by_volume,
    keys.MOVE: lambda txn, key, value: keys.short_at(key, 2),
}
#: The prefixes of all keys whose volume can be determined, in deletion order.
PREFIXES: Final = tuple(_OWNERS)


def narrowed(prefix: bytes, volume: int) -> bytes:
    """Return the longest prefix that is common to all of a volume's keys of this kind."""
    return prefix + volume.to_bytes(4) if _OWNERS[prefix] is _by_volume else prefix


def drop(txn: WriteTxn, key: bytes, value: bytes) -> None:
    """Delete a key of a volume that leaves this state. For a chunk, delete its slices' keys too, but free no objects."""
    for slice_ref in extents.slices(history.chunk_of(key, value) or extents.EMPTY):
        for slice_key in (keys.inline(slice_ref.slice), keys.slice_refs(slice_ref.slice), keys.digests(slice_ref.slice)):
            if txn.get(slice_key) is not None:
                txn.delete(slice_key)
    txn.delete(key)


def drop_record(txn: WriteTxn, volume: int) -> None:
    """Delete a volume's own record and its name, if they exist."""
    if (value := txn.get(keys.volume(volume))) is not None:
        txn.delete(keys.volume_name(codec.decode_volume(volume, value).name))
        txn.delete(keys.volume(volume))


# --- counters ---------------------------------------------------------------------------------------------------------


def counters(txn: ReadTxn) -> tuple[int, ...]:
    """Return the next number of each kind, in the order of keys.FIRST_NUMBER."""
    return tuple([numbers.counter(txn, key) for key in keys.FIRST_NUMBER])
