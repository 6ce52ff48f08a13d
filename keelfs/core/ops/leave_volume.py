"""leave_volume: apply one step of a volume's move in the Raft group that the volume leaves (cluster/moves.py).

Result: first (1 if the step has frozen or unfrozen the volume; a frozen volume refuses all ordinary operations). The step fails
with ESTALE if it is not valid in the current phase, or belongs to an earlier attempt.
"""

from __future__ import annotations

import enum
import errno
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from keelfs.core import codec, keys, quarantine, volumes
from keelfs.core.cluster import catalog, move_keys, moves, succession
from keelfs.core.cluster.moves import Move, Phase
from keelfs.core.context import Context, load_volume
from keelfs.core.entry import LeaveVolume, Result
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.txn import WriteTxn
from keelfs.core.write_buffer import WriteBuffer

WHY_MAX: Final = 500


class Leave(enum.IntEnum):
    BEGIN = 1  # may be repeated, which starts a new attempt and ends the pause
    PAUSE = 2
    COMMIT = 3  # repeated if the target has lost the keys, once they have been copied again
    ACTIVATED = 4
    REMOVE = 5
    FINISH = 6
    ABORT = 7
    DISCARDED = 8
    # Removes a stale copy that a restore has brought back. The volume's current Raft group, `op.group`, sends this step.
    OUTDATED = 9


def apply(txn: WriteTxn, ctx: Context, op: LeaveVolume) -> Result:
    if op.step not in _STEPS or op.volume >= volumes.NEW:
        raise FsError(errno.EINVAL, f"invalid move step {op.step} or volume {op.volume}")
    if (fence := succession.fence(txn)) is not None and op.step != Leave.ABORT:
        raise FsError(errno.EROFS, succession.text(fence))
    buffer = WriteBuffer(txn)
    phases, step = _STEPS[op.step]
    try:
        before = moves.find(txn, op.volume)
        if before.phase not in phases:
            raise FsError(errno.ESTALE, f"the move is in the phase {before.phase.name}")
        after = step(buffer, ctx, op, before)
    except CorruptState as damage:
        # Refuse the step instead of quarantining the volume. If another group owns the volume, its quarantine here could never
        # be lifted.
        raise FsError(errno.EIO, f"the metadata is damaged: {damage}; run `keelfs fsck`") from damage
    moves.store(buffer, op.volume, after)
    buffer.commit()
    return Result(first=int(before.is_frozen != after.is_frozen))


def _begin(txn: WriteTxn, ctx: Context, op: LeaveVolume, move: Move) -> Move:
    if move.phase is not Phase.HERE:
        _require_attempt(op, move)
    attempt = move.next_attempt(ctx.wall_ns)
    if move.phase is Phase.HANDED_OVER:
        return replace(move, attempt=attempt, batches=0)
    _require_not_quarantined(txn, op.volume)
    # The new attempt makes the target discard the keys of earlier attempts, so that group needs no separate cleanup.
    aborted = tuple([abort for abort in move.aborted if abort[0] != op.group])
    return replace(move, phase=Phase.COPYING, attempt=attempt, group=op.group, batches=0, aborted=aborted, why="")


def _require_not_quarantined(txn: WriteTxn, volume: int) -> None:
    load_volume(txn, volume)
    if (record := quarantine.find(txn, volume)) is not None:
        raise FsError(errno.EIO, quarantine.text(volume, record))


def _require_attempt(op: LeaveVolume, move: Move) -> None:
    if op.attempt != move.attempt:
        raise FsError(errno.ESTALE, "another move of the volume has begun")


def _pause(txn: WriteTxn, _ctx: Context, op: LeaveVolume, move: Move) -> Move:
    """Pause the volume for its move. Check the catalog again, which may have changed during the copy."""
    _require_attempt(op, move)
    if catalog.is_outdated(txn, op.volume):
        raise FsError(errno.EBUSY, "the source has only an outdated copy; `keelfs volume list` shows the owner")
    if (target := catalog.group(txn, move.group)) is not None and target.draining:
        raise FsError(errno.EBUSY, f"Raft group {move.group} has been drained meanwhile; choose another")
    return replace(move, phase=Phase.PAUSED)


def _commit(txn: WriteTxn, _ctx: Context, op: LeaveVolume, move: Move) -> Move:
    _require_attempt(op, move)
    if move.phase is Phase.HANDED_OVER:
        return replace(move, batches=op.batches)
    _require_not_quarantined(txn, op.volume)
    txn.put(keys.volume(op.volume), codec.encode_volume(load_volume(txn, op.volume)._replace(away=True)))
    return replace(move, phase=Phase.HANDED_OVER, moves=move.moves + 1, batches=op.batches)


def _outdated(txn: WriteTxn, ctx: Context, op: LeaveVolume, move: Move) -> Move:
    """Begin to remove a stale copy of the volume, provided that the catalog confirms `op.group` as the new owner.

    This repeats the step COMMIT, which was lost when this group was restored.
    """
    volume = load_volume(txn, op.volume)
    placement = catalog.place(txn, volume.name)
    is_same = (
        placement is not None and placement.group == op.group and placement.created_ns == volume.created_ns == op.created_ns
    )
    if not is_same or not catalog.is_outdated(txn, op.volume):
        raise FsError(errno.EBUSY, "its catalog does not show its copy as outdated; try again in a minute")
    committed = _commit(txn, ctx, replace(op, attempt=move.attempt), move)
    return replace(committed, phase=Phase.LEAVING, group=op.group)


def _remove(txn: WriteTxn, _ctx: Context, op: LeaveVolume, move: Move) -> Move:
    for key in op.keys:
        value = txn.get(key) if move_keys.may_move(key) and key[:1] != keys.VOLUME else None
        if value is not None and volumes.of_key(txn, key, value) == op.volume:
            volumes.drop(txn, key, value)
    return move


def _finish(txn: WriteTxn, _ctx: Context, op: LeaveVolume, move: Move) -> Move:
    volumes.drop_record(txn, op.volume)
    if txn.get(keys.released(op.volume)) is not None:  # it concerns this group's backups, so it has not moved
        txn.delete(keys.released(op.volume))
    return replace(move, phase=Phase.GONE, batches=0, owner="", owner_in="")


def _abort(_txn: WriteTxn, ctx: Context, op: LeaveVolume, move: Move) -> Move:
    return move.after_abort(op.why[:WHY_MAX], ctx.wall_ns)


def _discarded(_txn: WriteTxn, _ctx: Context, op: LeaveVolume, move: Move) -> Move:
    return replace(move, aborted=tuple([abort for abort in move.aborted if (abort[0], abort[2]) != (op.group, op.attempt)]))


#: For each step, the phases in which it is valid and the function that applies it.
_STEPS: Final[dict[int, tuple[tuple[Phase, ...], Callable[[WriteTxn, Context, LeaveVolume, Move], Move]]]] = {
    Leave.BEGIN: ((Phase.HERE, Phase.COPYING, Phase.PAUSED, Phase.HANDED_OVER), _begin),
    Leave.PAUSE: ((Phase.COPYING,), _pause),
    Leave.COMMIT: ((Phase.PAUSED, Phase.HANDED_OVER), _commit),
    Leave.ACTIVATED: ((Phase.HANDED_OVER,), lambda txn, ctx, op, move: replace(move, phase=Phase.LEAVING)),
    Leave.REMOVE: ((Phase.LEAVING,), _remove),
    Leave.FINISH: ((Phase.LEAVING,), _finish),
    Leave.ABORT: (moves.UNCOMMITTED, _abort),
    Leave.DISCARDED: (tuple(Phase), _discarded),
    Leave.OUTDATED: ((Phase.HERE,), _outdated),
}
