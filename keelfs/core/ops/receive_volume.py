"""receive_volume: the steps of a move at its target (cluster/moves.py). Result: count 1 = repeat the step, it has more work;
first 1 = it has thawed the volume.

The source may send each step again, and an old one may arrive late. ESTALE: the step belongs to an earlier ticket, or the
target lacks what it builds on. EAGAIN: the volume is still leaving this group.

The target notes each key that it adds. So it can discard a partial copy exactly, and a batch can change no other key.
"""

from __future__ import annotations

import enum
import errno
from collections.abc import Callable
from dataclasses import replace
from itertools import islice
from typing import Final

from keelfs.core import codec, keys, numbers, volumes
from keelfs.core.cluster import move_keys, moves, positions, succession
from keelfs.core.cluster.moves import Move, Phase, Ticket
from keelfs.core.context import Context, load_in
from keelfs.core.entry import RaiseNumbers, ReceiveVolume, Result
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.invariants.records import require
from keelfs.core.model import ORIGIN_SHIFT, Ino, Volume
from keelfs.core.naming import require_volume_name
from keelfs.core.txn import WriteTxn
from keelfs.core.write_buffer import WriteBuffer

#: Of one step, which blocks other operations for some 10 ms.
KEYS_MAX: Final = 1000
#: Each move may skip a stripe of each group. Snapshots need inode numbers below 2^48.
_INODES_MAX: Final = 15 << 44
_VERSION_MAX: Final = 1 << 43  # half of what the wire has
_COUNTER_MAX: Final = 1 << ORIGIN_SHIFT + 8


class Receive(enum.IntEnum):
    BEGIN = 1
    KEYS = 2
    ACTIVATE = 3
    RELEASE = 4  # the source and its mirrors no longer show the volume
    DISCARD = 5


def apply(txn: WriteTxn, ctx: Context, op: ReceiveVolume) -> Result:
    if op.step not in _STEPS or not volumes.CLUSTER < op.volume < volumes.NEW:
        raise FsError(errno.EINVAL, f"step {op.step} of a move of volume {op.volume}")
    if (fence := succession.fence(txn)) is not None:
        raise FsError(errno.EROFS, succession.text(fence))
    buffer = WriteBuffer(txn)
    try:
        before = moves.find(txn, op.volume)
        if before is moves.NEVER_MOVED and txn.get(keys.volume(op.volume)) is None:
            before = Move(Phase.GONE)
        after, has_more = _STEPS[op.step](buffer, op, before)
    except CorruptState as damage:  # a quarantine of a volume that is away could never end
        raise FsError(errno.EINVAL, f"the keys of the move are invalid: {damage}") from damage
    if has_thawed := before.is_frozen != after.is_frozen:
        after = replace(after, since=succession.log_index(txn, ctx), arrived_ns=ctx.entry_ns)
    if after != before:
        moves.store(buffer, op.volume, after)
    buffer.commit()
    return Result(first=int(has_thawed), count=int(has_more))


def raise_numbers(txn: WriteTxn, ctx: Context, op: RaiseNumbers) -> Result:
    """Raise counters and version to the source's. The entry has no volume, because a mirror of some volumes needs it too."""
    if len(op.counters) != len(keys.FIRST_NUMBER) or max(op.counters) > _COUNTER_MAX or op.version > _VERSION_MAX:
        raise FsError(errno.EINVAL, "the counters or the version of the move's source are out of range")
    try:
        own = volumes.counters(txn)
    except CorruptState as damage:  # it would stop the group, because the entry has no volume
        raise FsError(errno.EIO, f"its metadata is damaged: {damage}; run `keelfs fsck --repair`") from damage
    if op.counters[0] > max(own[0], _INODES_MAX):
        raise FsError(errno.EOVERFLOW, "the volume's inode numbers are too high for snapshots; load a dump of it instead")
    numbers.raise_to(txn, op.counters)
    if op.version > ctx.version:
        txn.put(keys.AHEAD, codec.encode_counter(succession.versions_ahead(txn) + op.version - ctx.version))
    return Result()


def _begin(txn: WriteTxn, op: ReceiveVolume, move: Move) -> tuple[Move, bool]:
    ticket = Ticket(op.moves, op.attempt)
    if move.moves > op.moves:
        raise FsError(errno.ESTALE, "it has seen a later move of the volume than this one")
    if move.phase in (Phase.HANDED_OVER, Phase.LEAVING):
        raise FsError(errno.EAGAIN, "it is still removing the volume after the last move")
    if not move.is_away:
        raise FsError(
            errno.EEXIST, "it has an outdated copy from a restore; --replace-copy removes that, with any changes in it"
        )
    if ticket < move.ticket:
        raise FsError(errno.ESTALE, "it has seen a later attempt to move the volume")
    if ticket == move.ticket and move.phase is Phase.ARRIVING:
        return move, False
    require_volume_name(op.name)
    if txn.get(keys.volume_name(op.name)) not in (None, codec.encode_count(op.volume)):
        raise FsError(errno.EEXIST, "it has another volume of that name")
    move = replace(move, moves=op.moves, attempt=op.attempt, group=op.group, batches=0)
    if rest := _drop_notes(txn, op.volume, move, with_keys=True):
        return replace(rest, phase=Phase.DISCARDING), True
    volumes.drop_record(txn, op.volume)
    txn.put(keys.volume(op.volume), codec.encode_volume(Volume(op.volume, op.name, Ino(0), "{}", 0, False, away=True)))
    txn.put(keys.volume_name(op.name), codec.encode_count(op.volume))
    return replace(move, phase=Phase.ARRIVING), False


def _require_arriving(op: ReceiveVolume, move: Move) -> None:
    if move.phase is not Phase.ARRIVING or move.ticket != (op.moves, op.attempt) or op.batch > move.batches:
        raise FsError(errno.ESTALE, "it does not have the earlier keys of this attempt")


def _keys(txn: WriteTxn, op: ReceiveVolume, move: Move) -> tuple[Move, bool]:
    _require_arriving(op, move)
    if op.batch < move.batches:
        return move, False
    every = (*op.keys, *op.deleted)
    if len(op.keys) != len(op.values) or len(every) > KEYS_MAX:
        raise FsError(errno.EINVAL, f"a batch has at most {KEYS_MAX} keys, each with a value")
    if any(key[:1] not in move_keys.MOVING or len(key) > moves.KEY_BYTES_MAX for key in every):
        raise FsError(errno.EINVAL, "a batch has a key that does not move with a volume")
    for key in op.deleted:
        if txn.get(note := keys.received(op.volume) + key) is not None:
            txn.delete(note)
            txn.delete(key)
    for key, value in zip(op.keys, op.values, strict=True):
        _put(txn, op.volume, key, value)
    return replace(move, batches=move.batches + 1), False


def _put(txn: WriteTxn, volume: int, key: bytes, value: bytes) -> None:
    decoded, note = require(key, value), keys.received(volume) + key
    if key == keys.volume(volume):
        assert isinstance(decoded, Volume)
        if txn.get(keys.volume_name(decoded.name)) != codec.encode_count(volume) or decoded.destroyed or decoded.loading:
            raise FsError(errno.EINVAL, "a batch has the record of another volume")
        txn.put(key, codec.encode_volume(decoded._replace(away=True)))
        return
    is_new = txn.get(note) is None
    # The key that tells the volume, such as the inode of an entry, may come later.
    if (is_new and txn.get(key) is not None) or volumes.of_key(txn, key, value) not in (volume, volumes.CLUSTER):
        raise FsError(errno.EINVAL, f"a batch has a key of another volume: {key[:20]!r}")
    if is_new:
        txn.put(note, codec.MARK)
    txn.put(key, value)


def _activate(txn: WriteTxn, op: ReceiveVolume, move: Move) -> tuple[Move, bool]:
    if move.moves > op.moves:
        return move, False
    _require_arriving(op, move)
    if op.batch != move.batches or not op.batch or max(len(op.owner), len(op.owner_in)) > positions.CLUSTER_MAX:
        raise FsError(errno.ESTALE, f"it has {move.batches} batches of keys, not {op.batch}")
    volume = codec.decode_volume(op.volume, txn.get(keys.volume(op.volume)) or b"")
    load_in(txn, op.volume, volume.root)
    txn.put(keys.volume(op.volume), codec.encode_volume(volume._replace(away=False)))
    return replace(move, phase=Phase.ARRIVED, moves=op.moves + 1, why="", owner=op.owner, owner_in=op.owner_in), False


def _release(txn: WriteTxn, op: ReceiveVolume, move: Move) -> tuple[Move, bool]:
    if move.phase is not Phase.ARRIVED or move.moves != op.moves + 1:
        return move, False
    if rest := _drop_notes(txn, op.volume, move, with_keys=False):
        return rest, True
    return replace(move, phase=Phase.HERE, batches=0), False


def _discard(txn: WriteTxn, op: ReceiveVolume, move: Move) -> tuple[Move, bool]:
    if move.phase not in (Phase.ARRIVING, Phase.DISCARDING, Phase.GONE) or (op.moves, op.attempt) < move.ticket:
        return move, False
    move = replace(move, moves=op.moves, attempt=op.attempt, batches=0)
    if rest := _drop_notes(txn, op.volume, move, with_keys=True):
        return replace(rest, phase=Phase.DISCARDING), True
    volumes.drop_record(txn, op.volume)
    return replace(move, phase=Phase.GONE), False


def _drop_notes(txn: WriteTxn, volume: int, move: Move, *, with_keys: bool) -> Move | None:
    """Drop some notes, and return the record for the next step. None: a scan from the start finds no more.

    A step continues behind the last one, because a scan passes over every deleted key that is not checkpointed yet."""
    prefix = keys.received(volume)
    after = prefix + bytes.fromhex(move.dropped) if move.dropped else b""
    notes = [note for note, _ in islice(txn.scan(prefix, after), KEYS_MAX)]
    for note in notes:
        txn.delete(note)
        if with_keys:
            txn.delete(note[len(prefix) :])
    if not notes and not after:
        return None
    return replace(move, dropped=notes[-1][len(prefix) :].hex() if notes else "")


_STEPS: Final[dict[int, Callable[[WriteTxn, ReceiveVolume, Move], tuple[Move, bool]]]] = {
    Receive.BEGIN: _begin,
    Receive.KEYS: _keys,
    Receive.ACTIVATE: _activate,
    Receive.RELEASE: _release,
    Receive.DISCARD: _discard,
}
