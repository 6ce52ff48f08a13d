"""Reads the keys that move with a volume, as its target must store them. Each function may pause between two values."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import chain
from typing import Final

from keelfs.core import codec, keys, receipts, volumes
from keelfs.core.data import extents
from keelfs.core.errors import CorruptState
from keelfs.core.inode.inode_flags import IMMUTABLE, TRASH
from keelfs.core.lifecycle import clock
from keelfs.core.model import Volume
from keelfs.core.paging import Paged
from keelfs.core.snapshots import catalog, history
from keelfs.core.txn import ReadTxn

#: A key and its value; None: the key is deleted.
Change = tuple[bytes, bytes | None]

#: The steps of the move write the name and the record themselves. Damaged and unfinished volumes do not move.
_STAYING: Final = (keys.VOLUME_NAME, keys.MOVE, keys.QUARANTINE, keys.LOAD)
#: In order of deletion.
_SCANNED: Final = tuple([prefix for prefix in volumes.PREFIXES if prefix not in _STAYING])
#: Only the chunks tell whose these are.
OF_SLICES: Final = (keys.INLINE, keys.SLICE_REFS, keys.DIGESTS)
MOVING: Final = frozenset({*_SCANNED, *OF_SLICES})
_TIME_MAX: Final = (1 << 63) - 1


def scan(txn: ReadTxn, volume: int) -> Iterator[bytes]:
    """The volume's keys, without OF_SLICES. Each key of another volume gives an empty one, so that the caller can pause. Keys
    that change meanwhile may be missing. Raises CorruptState."""
    return (key if volumes.of_key(txn, key, value) == volume else b"" for key, value in _pairs(txn, volume))


def leftovers(txn: ReadTxn, volume: int) -> Iterator[tuple[bytes, int]]:
    """Like `scan`, in order of deletion, and with the work that each takes, counted in keys. The volume's own record stays.
    So do damaged keys, for fsck."""
    for key, value in _pairs(txn, volume):
        try:
            is_own = key[:1] != keys.VOLUME and volumes.of_key(txn, key, value) == volume
            yield (key, 1 + len(extents.slices(history.chunk_of(key, value) or extents.EMPTY))) if is_own else (b"", 0)
        except CorruptState:
            yield b"", 0


def _pairs(txn: ReadTxn, volume: int) -> Iterator[tuple[bytes, bytes]]:
    return chain.from_iterable(Paged(txn).scan(volumes.narrowed(prefix, volume)) for prefix in _SCANNED)


def changes(txn: ReadTxn, volume: Volume, key: bytes, shift_ns: int) -> list[Change]:
    """The present value of one of the volume's keys. A chunk brings the keys of its slices: these need not change when a slice
    passes from a chunk that was not sent yet to another one. `shift_ns`: how far the target's steady time is ahead."""
    value = txn.get(key)
    if value is None:
        return [(key, None)]
    if shift := _SHIFTS.get(key[:1]):
        return [(key, shift(volume, value, shift_ns))]
    if key[:1] == keys.VOLUME:  # at the target, a missing record of the clock would vouch for the target's clock
        return [(key, value), (steps := keys.clock_steps(volume.id), clock.shifted(txn.get(steps), shift_ns))]
    held = extents.slices(history.chunk_of(key, value) or extents.EMPTY)
    others = [prefix + one.slice.to_bytes(8) for one in held for prefix in OF_SLICES]
    return [(key, value), *[(other, found) for other in others if (found := txn.get(other)) is not None]]


def _later(time_ns: int, shift_ns: int) -> int:
    """Shift a time, and clamp the result: a damaged or loaded time may be at the end of its range."""
    return max(-_TIME_MAX, min(time_ns + shift_ns, _TIME_MAX))


def _inode(volume: Volume, value: bytes, shift_ns: int) -> bytes:
    inode = codec.decode_inode(0, value)
    if inode.flags & (IMMUTABLE | TRASH) != IMMUTABLE | TRASH or not inode.is_dir or inode.parent == volume.root:
        return value
    return codec.encode_inode(inode._replace(btime_ns=_later(inode.btime_ns, shift_ns)))  # the end of an hour of the trash


def _pending_deletion(_: Volume, value: bytes, shift_ns: int) -> bytes:
    size, volume, queued_ns = codec.decode_pending_deletion(value)
    return codec.encode_pending_deletion(size, volume, max(_later(queued_ns, shift_ns), 1))


def _account(_: Volume, value: bytes, shift_ns: int) -> bytes:
    held = codec.decode_account(value)
    return codec.encode_account(held._replace(since_ns=max(_later(held.since_ns, shift_ns), 1))) if held.since_ns else value


def _snapshot(_: Volume, value: bytes, shift_ns: int) -> bytes:
    one = catalog.decode(value)
    return catalog.encode(one._replace(steady_ns=one.steady_ns + shift_ns))


def _receipt_generation(_: Volume, value: bytes, shift_ns: int) -> bytes:
    generation = receipts.decode_generation(value)
    return receipts.encode_generation(generation._replace(began_ns=_later(generation.began_ns, shift_ns)))


#: The values with a steady time. Each group has its own, which stands still while it is down.
_SHIFTS: Final[dict[bytes, Callable[[Volume, bytes, int], bytes]]] = {
    keys.INODE: _inode,
    keys.DELETE_QUEUE: _pending_deletion,
    keys.TREE: _account,
    keys.OWNER: _account,
    keys.SNAPSHOT: _snapshot,
    keys.RECEIPT_GENERATION: _receipt_generation,
    keys.CLOCK_STEPS: lambda _, value, shift_ns: clock.shifted(value, shift_ns),
}
