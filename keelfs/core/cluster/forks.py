"""Keeps the numbers of a fork apart from those of its original, after a restore, a recovery or a promotion.

The original may have assigned numbers that the fork does not know, and caches, objects and the kernels of mounts still use
them. The fork's counters therefore skip ahead. The caller picks the distance at random (metaserver/replica/distances.py), so
that two forks of one state differ too. docs/internals/objects.md gives an overview.
"""

from __future__ import annotations

import contextlib
from typing import Final

from keelfs.core import codec, keys, numbers, session_closing
from keelfs.core.cluster import moves
from keelfs.core.context import Context
from keelfs.core.entry import Result, SkipNumbers
from keelfs.core.errors import CorruptState
from keelfs.core.model import ORIGIN_SHIFT
from keelfs.core.txn import WriteTxn

#: A fork skips at least this many numbers, which is more than a cluster uses between two forks.
APART: Final = 1 << 40
#: A restart skips at least this many inode and slice numbers.
RESTART: Final = 1 << 26
#: A record in the object store cannot raise the slice counter beyond this, because anyone with the store's credentials can
#: forge such a record.
FLOOR_MAX: Final = 1 << ORIGIN_SHIFT - 1


def skip(txn: WriteTxn, ctx: Context, op: SkipNumbers) -> Result:
    """Advance the counters past numbers that may be in use.

    A fork also closes all sessions, because their mounts may have used more numbers than the state records.
    """
    if not op.is_fork:
        # `distance` spans the stripes of all Raft groups (numbers.py). A group still skips at least RESTART numbers of its own.
        count = op.distance if txn.get(keys.OWN_GROUP) is None else op.distance // numbers.GROUPS_MAX + RESTART
        for counter in (keys.NEXT_INO, keys.NEXT_SLICE):
            with contextlib.suppress(CorruptState):  # as in `_add`
                numbers.skip(txn, counter, count)
        return Result()
    raise_counters(txn, op.distance)
    abort_moves(txn, ctx)
    foreign_volumes = moves.incomplete(txn)  # their sessions belong to another group
    session_keys = [key for key, value in txn.scan(keys.SESSION) if codec.root_of_session(value)[0] not in foreign_volumes]
    for number in [keys.number_at(key) for key in session_keys if len(key) == len(keys.session(0))]:
        try:
            session_closing.close(txn, number)
        except CorruptState:  # a damaged state must be restorable, too
            session_closing.forget(txn, number)
    return Result()


def abort_moves(txn: WriteTxn, ctx: Context) -> None:
    """Abort the uncommitted moves of volumes, because the fork's original may have moved them to a third Raft group."""
    for volume, move in list(moves.all_moves(txn)):
        if move.phase in moves.UNCOMMITTED:
            moves.store(txn, volume, move.after_abort("its Raft group was restored, recovered or promoted", ctx.wall_ns))


def raise_counters(txn: WriteTxn, distance: int) -> None:
    for counter in (keys.NEXT_INO, keys.NEXT_SLICE, keys.NEXT_SESSION):
        _add(txn, counter, distance)


def raise_slices(txn: WriteTxn, floor: int) -> None:
    """Raise the slice counter to at least `floor`, which is capped at FLOOR_MAX."""
    _add(txn, keys.NEXT_SLICE, max(min(floor, FLOOR_MAX) - numbers.counter(txn, keys.NEXT_SLICE), 0))


def _add(txn: WriteTxn, counter: bytes, distance: int) -> None:
    with contextlib.suppress(CorruptState):  # a damaged counter assigns no numbers, so it cannot reuse any
        txn.put(counter, codec.encode_counter(numbers.counter(txn, counter) + distance))
