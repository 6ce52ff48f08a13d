"""receive_volume: apply one step of a volume's move in the Raft group that receives the volume (cluster/moves.py).

Result: count (1 if the step has more work and must be repeated), first (1 if the step has made the volume available here).

The source group may resend any step, and an old step may arrive late. A step fails with ESTALE if it belongs to an earlier
attempt, or if the preceding steps have not been applied. It fails with EAGAIN if the volume is still leaving this group.

For each key that it adds, this group also stores a *marker*, which is a key under keys.RECEIVED. The markers let the group
discard exactly the keys of a partial copy, and keep a batch from changing any other key.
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
from keelfs.core.space import links
from keelfs.core.txn import WriteTxn
from keelfs.core.write_buffer import WriteBuffer

#: The most keys in one step, which then blocks other operations for about 10 ms.
KEYS_MAX: Final = 1000
#: Snapshots need inode numbers below 2^48, so a move must not raise the counter beyond this. Moves consume numbers quickly,
#: because each may skip one range of numbers for every Raft group (numbers.py).
_INODES_MAX: Final = 15 << 44
_VERSION_MAX: Final = 1 << 43  # half of the range that the wire format allows
_COUNTER_MAX: Final = 1 << ORIGIN_SHIFT + 8


class Receive(enum.IntEnum):
    BEGIN = 1
    KEYS = 2
    ACTIVATE = 3
    RELEASE = 4  # the source and its mirrors no longer show the volume
    DISCARD = 5


def apply(txn: WriteTxn, ctx: Context, op: ReceiveVolume) -> Result:
    if op.step not in _STEPS or not volumes.CLUSTER < op.volume < volumes.NEW:
        raise FsError(errno.EINVAL, f"invalid move step {op.step} or volume {op.volume}")
    if (fence := succession.fence(txn)) is not None:
        raise FsError(errno.EROFS, succession.text(fence))
    buffer = WriteBuffer(txn)
    try:
        before = moves.find(txn, op.volume)
        if before is moves.NEVER_MOVED and txn.get(keys.volume(op.volume)) is None:
            before = Move(Phase.GONE)
        after, has_more = _STEPS[op.step](buffer, op, before)
    except CorruptState as damage:
        # Refuse the step instead of quarantining the volume. If another group owns the volume, its quarantine here could never
        # be lifted.
        raise FsError(errno.EINVAL, f"the keys of the move are invalid: {damage}") from damage
    if has_thawed := before.is_frozen != after.is_frozen:
        after = replace(after, since=succession.log_index(txn, ctx), arrived_ns=ctx.entry_ns)
    if after != before:
        moves.store(buffer, op.volume, after)
    buffer.commit()
    return Result(first=int(has_thawed), count=int(has_more))


def raise_numbers(txn: WriteTxn, ctx: Context, op: RaiseNumbers) -> Result:
    """Raise this group's counters and version to at least those of a move's source.

    The log entry belongs to no volume, because all volumes share these numbers.
    """
    if len(op.counters) != len(keys.FIRST_NUMBER) or max(op.counters) > _COUNTER_MAX or op.version > _VERSION_MAX:
        raise FsError(errno.EINVAL, "the counters or the version of the move's source are out of range")
    try:
        local_counters = volumes.counters(txn)
    except CorruptState as damage:
        # The entry has no volume that could be quarantined, so an uncaught CorruptState would stop the whole group.
        raise FsError(errno.EIO, f"its metadata is damaged: {damage}; run `keelfs fsck --repair`") from damage
    if op.counters[0] > max(local_counters[0], _INODES_MAX):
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
    if unfinished := _drop_markers(txn, op.volume, move, with_keys=True):
        return replace(unfinished, phase=Phase.DISCARDING), True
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
    all_keys = (*op.keys, *op.deleted)
    if len(op.keys) != len(op.values) or len(all_keys) > KEYS_MAX:
        raise FsError(errno.EINVAL, f"a batch must have at most {KEYS_MAX} keys, each with a value")
    if any(not move_keys.may_move(key) or len(key) > moves.KEY_BYTES_MAX for key in all_keys):
        raise FsError(errno.EINVAL, "a batch has a key that does not move with a volume")
    for key in op.deleted:
        if txn.get(marker := keys.received(op.volume) + key) is not None:
            txn.delete(marker)
            txn.delete(key)
    for key, value in zip(op.keys, op.values, strict=True):
        _put(txn, op.volume, key, value)
    return replace(move, batches=move.batches + 1), False


def _put(txn: WriteTxn, volume: int, key: bytes, value: bytes) -> None:
    decoded = require(key, value)
    marker = keys.received(volume) + key
    if key == keys.volume(volume):
        assert isinstance(decoded, Volume)
        if txn.get(keys.volume_name(decoded.name)) != codec.encode_count(volume) or decoded.destroyed or decoded.loading:
            raise FsError(errno.EINVAL, "a batch has the record of another volume")
        txn.put(key, codec.encode_volume(decoded._replace(away=True)))
        return
    is_new = txn.get(marker) is None
    # `of_key` returns CLUSTER if it cannot determine the volume. Accept that, because the key that identifies the volume, such
    # as the inode of an entry's directory, may arrive later.
    if (is_new and txn.get(key) is not None) or volumes.of_key(txn, key, value) not in (volume, volumes.CLUSTER):
        raise FsError(errno.EINVAL, f"a batch has a key of another volume: {key[:20]!r}")
    if is_new:
        txn.put(marker, codec.MARK)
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
    links.begin_migration(txn)  # its former group may not have counted them yet
    return replace(move, phase=Phase.ARRIVED, moves=op.moves + 1, why="", owner=op.owner, owner_in=op.owner_in), False


def _release(txn: WriteTxn, op: ReceiveVolume, move: Move) -> tuple[Move, bool]:
    if move.phase is not Phase.ARRIVED or move.moves != op.moves + 1:
        return move, False
    if unfinished := _drop_markers(txn, op.volume, move, with_keys=False):
        return unfinished, True
    return replace(move, phase=Phase.HERE, batches=0), False


def _discard(txn: WriteTxn, op: ReceiveVolume, move: Move) -> tuple[Move, bool]:
    if move.phase not in (Phase.ARRIVING, Phase.DISCARDING, Phase.GONE) or (op.moves, op.attempt) < move.ticket:
        return move, False
    move = replace(move, moves=op.moves, attempt=op.attempt, batches=0)
    if unfinished := _drop_markers(txn, op.volume, move, with_keys=True):
        return replace(unfinished, phase=Phase.DISCARDING), True
    volumes.drop_record(txn, op.volume)
    return replace(move, phase=Phase.GONE), False


def _drop_markers(txn: WriteTxn, volume: int, move: Move, *, with_keys: bool) -> Move | None:
    """Delete the next batch of markers, and with `with_keys` also the keys that they mark.

    Return the move's record for the next step, or None once a scan from the start finds no markers. Each step resumes where the
    previous one stopped, because a scan must skip over every deleted key that is not checkpointed yet.
    """
    prefix = keys.received(volume)
    after = prefix + bytes.fromhex(move.dropped) if move.dropped else b""
    markers = [marker for marker, _ in islice(txn.scan(prefix, after), KEYS_MAX)]
    for marker in markers:
        txn.delete(marker)
        if with_keys:
            txn.delete(marker[len(prefix) :])
    if not markers and not after:
        return None
    return replace(move, dropped=markers[-1][len(prefix) :].hex() if markers else "")


_STEPS: Final[dict[int, Callable[[WriteTxn, ReceiveVolume, Move], tuple[Move, bool]]]] = {
    Receive.BEGIN: _begin,
    Receive.KEYS: _keys,
    Receive.ACTIVATE: _activate,
    Receive.RELEASE: _release,
    Receive.DISCARD: _discard,
}
