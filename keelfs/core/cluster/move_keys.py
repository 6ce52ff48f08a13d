"""Reads the keys of a volume that moves to another Raft group, in the form that the target group must store.

Callers may pause between values.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import chain
from typing import Final

from keelfs.core import codec, keys, lost_changes, receipts, volumes
from keelfs.core.data import extents
from keelfs.core.errors import CorruptState
from keelfs.core.inode.inode_flags import IMMUTABLE, TRASH
from keelfs.core.lifecycle import clock
from keelfs.core.model import Volume
from keelfs.core.paging import Paged
from keelfs.core.snapshots import catalog, history
from keelfs.core.txn import ReadTxn

#: A key and its value, or None if the key is deleted.
Change = tuple[bytes, bytes | None]

#: Keys that are not copied. The steps of the move write the volume's name and the move record themselves, and volumes that are
#: quarantined or being loaded do not move.
_STAYING: Final = (keys.VOLUME_NAME, keys.MOVE, keys.QUARANTINE, keys.LOAD)
#: The prefixes to scan, in deletion order.
_SCANNED: Final = tuple([prefix for prefix in volumes.PREFIXES if prefix not in _STAYING])
#: The keys of slices. Their volume can only be determined through the chunks that use them.
OF_SLICES: Final = (keys.INLINE, keys.SLICE_REFS, keys.DIGESTS)
_MOVING: Final = frozenset({*_SCANNED, *OF_SLICES})
_GROUP_POSITION: Final = keys.position(volumes.CLUSTER)
_TIME_MAX: Final = (1 << 63) - 1


def may_move(key: bytes) -> bool:
    """Whether a key is of a kind that moves with its volume."""
    return key[:1] in _MOVING and not key.startswith(_GROUP_POSITION)


def scan(txn: ReadTxn, volume: int) -> Iterator[bytes]:
    """Yield the volume's keys, except for OF_SLICES. Raises CorruptState.

    For each key of another volume, b"" is yielded, so that the caller can pause. Keys that change during the scan may be
    missed.
    """
    return (key if volumes.of_key(txn, key, value) == volume else b"" for key, value in _pairs(txn, volume))


def leftovers(txn: ReadTxn, volume: int) -> Iterator[tuple[bytes, int]]:
    """Yield (key, work) for each key that must be deleted to remove the volume from this group, in deletion order.

    `work` is the cost of the deletion, counted in keys. As in `scan`, a skipped key is yielded as b"". The volume's own record
    is skipped. So are damaged keys, which are left to fsck.
    """
    for key, value in _pairs(txn, volume):
        try:
            is_own = key[:1] != keys.VOLUME and volumes.of_key(txn, key, value) == volume
            yield (key, 1 + len(extents.slices(history.chunk_of(key, value) or extents.EMPTY))) if is_own else (b"", 0)
        except CorruptState:
            yield b"", 0


def _pairs(txn: ReadTxn, volume: int) -> Iterator[tuple[bytes, bytes]]:
    return chain.from_iterable(Paged(txn).scan(volumes.narrowed(prefix, volume)) for prefix in _SCANNED)


def changes(txn: ReadTxn, volume: Volume, key: bytes, shift_ns: int) -> list[Change]:
    """Return the changes that bring one of the volume's keys up to date at the target.

    A chunk is always sent with the keys of its slices. Otherwise those keys could be missed: a slice can pass from an unsent
    chunk to another chunk without any change to its own keys. `shift_ns` is how far the target's steady time is ahead of this
    group's.
    """
    value = txn.get(key)
    if value is None:
        return [(key, None)]
    if shift := _SHIFTS.get(key[:1]):
        return [(key, shift(volume, value, shift_ns))]
    if key[:1] == keys.VOLUME:
        # Always send the clock steps. Without that key, the target would assume that its steady time and the time of day have
        # always agreed for this volume.
        steps_key = keys.clock_steps(volume.id)
        return [(key, value), (steps_key, clock.shifted(txn.get(steps_key), shift_ns))]
    slice_refs = extents.slices(history.chunk_of(key, value) or extents.EMPTY)
    slice_keys = [prefix + ref.slice.to_bytes(8) for ref in slice_refs for prefix in OF_SLICES]
    slice_pairs = [(slice_key, slice_value) for slice_key in slice_keys if (slice_value := txn.get(slice_key)) is not None]
    return [(key, value), *slice_pairs]


def _shift_time(time_ns: int, shift_ns: int) -> int:
    """Shift a time, and clamp the result: a damaged or loaded time may be at the end of its range."""
    return max(-_TIME_MAX, min(time_ns + shift_ns, _TIME_MAX))


def _inode(volume: Volume, value: bytes, shift_ns: int) -> bytes:
    inode = codec.decode_inode(0, value)
    if inode.flags & (IMMUTABLE | TRASH) != IMMUTABLE | TRASH or not inode.is_dir or inode.parent == volume.root:
        return value
    # The btime of an hour directory in the trash is the steady time at which that hour ends.
    return codec.encode_inode(inode._replace(btime_ns=_shift_time(inode.btime_ns, shift_ns)))


def _pending_deletion(_: Volume, value: bytes, shift_ns: int) -> bytes:
    size, volume, queued_ns = codec.decode_pending_deletion(value)
    return codec.encode_pending_deletion(size, volume, max(_shift_time(queued_ns, shift_ns), 1))


def _account(_: Volume, value: bytes, shift_ns: int) -> bytes:
    account = codec.decode_account(value)
    if not account.since_ns:
        return value
    return codec.encode_account(account._replace(since_ns=max(_shift_time(account.since_ns, shift_ns), 1)))


def _snapshot(_: Volume, value: bytes, shift_ns: int) -> bytes:
    snapshot = catalog.decode(value)
    return catalog.encode(snapshot._replace(steady_ns=snapshot.steady_ns + shift_ns))


def _session(_: Volume, value: bytes, shift_ns: int) -> bytes:
    session = codec.decode_session(0, value, 0)
    if not session.timers.dormant_ns:
        return value
    timers = session.timers._replace(dormant_ns=max(_shift_time(session.timers.dormant_ns, shift_ns), 1))
    return codec.encode_session(session._replace(timers=timers))


def _receipt_generation(_: Volume, value: bytes, shift_ns: int) -> bytes:
    generation = receipts.decode_generation(value)
    return receipts.encode_generation(generation._replace(began_ns=_shift_time(generation.began_ns, shift_ns)))


def _lost_session(_: Volume, value: bytes, shift_ns: int) -> bytes:
    record = lost_changes.decode(0, value)
    return lost_changes.encode(record._replace(steady_ns=_shift_time(record.steady_ns, shift_ns)))


#: Functions that shift the values which contain a steady time. Each Raft group has its own steady time, which stands still
#: while the group is down.
_SHIFTS: Final[dict[bytes, Callable[[Volume, bytes, int], bytes]]] = {
    keys.INODE: _inode,
    keys.DELETE_QUEUE: _pending_deletion,
    keys.TREE: _account,
    keys.OWNER: _account,
    keys.SNAPSHOT: _snapshot,
    keys.SESSION: _session,
    keys.RECEIPT_GENERATION: _receipt_generation,
    keys.LOST_SESSION: _lost_session,
    keys.CLOCK_STEPS: lambda _, value, shift_ns: clock.shifted(value, shift_ns),
}
