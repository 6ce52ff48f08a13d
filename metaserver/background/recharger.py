"""Finishes the accounting of hard links that does not fit into one operation (core/ops/recharge.py).

The backlogs and the migration are in the state, so a new leader continues them. They take turns, one step each.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from keelfs.base.log import get_logger
from keelfs.core import codec, keys, volumes
from keelfs.core import entry as ops
from keelfs.core.cluster import moves
from keelfs.core.context import load_known
from keelfs.core.errors import CorruptState
from keelfs.core.inode import ancestors
from keelfs.core.inode.usage import bytes_of
from keelfs.core.model import Ino
from keelfs.core.space import links
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.lease.table import EVERYTHING, LeaseTable
from keelfs.metaserver.replica.background_share import BackgroundShare
from keelfs.metaserver.replica.writes import Writes
from keelfs.raft.errors import ReplicationError

_log = get_logger(__name__)

#: The pause after a round through all files in which no step succeeded.
IDLE_S: Final = 1.0


async def run(txn: ReadTxn, writes: Writes, leases: LeaseTable, share: BackgroundShare) -> None:
    """Work off backlogs until cancelled."""
    while True:
        pause_s = IDLE_S
        for due in _due(txn):
            try:
                if (ino := due()) and _is_here(txn, keys.inode(ino)) and await _step(txn, writes, leases, share, Ino(ino)):
                    pause_s = 0.0
            except (CorruptState, ReplicationError) as error:
                _log.warning("charging the directories of a file is delayed", reason=str(error))
            await asyncio.sleep(0)
        await asyncio.sleep(pause_s)


def _due(txn: ReadTxn) -> Iterator[Callable[[], int]]:
    """Yield functions that return an inode with work to do, or 0. They raise CorruptState."""
    key = b""
    while (pair := next(txn.scan(keys.BACKLOG, key), None)) is not None:
        yield partial(keys.number_at, key := pair[0])
    yield partial(links.next_uncounted, txn)


def _is_here(txn: ReadTxn, key: bytes) -> bool:
    """Return False while the file's volume is being moved to or from this Raft group.

    If the inode is missing and no move explains that, return True, so that `_step` reports the damage.
    """
    volume = volumes.of_key(txn, key)
    return not (moves.is_frozen(txn, volume) if volume else moves.incomplete(txn))


async def _step(txn: ReadTxn, writes: Writes, leases: LeaseTable, share: BackgroundShare, ino: Ino) -> bool:
    """Log one Recharge step, and return whether it succeeded.

    If the step could use up quota that is set aside for leaseholders, their leases are recalled first (invariant L3).
    """
    inode, headroom = load_known(txn, ino), leases.headroom
    backlog = txn.get(keys.backlog(ino))
    after = 0 if backlog is None else codec.decode_backlog(backlog)[0]
    scope = headroom.scope(inode.volume, ancestors.parents_of(txn, inode, after))
    cost_bytes = 0 if backlog is None or inode.is_dir else bytes_of(inode) * inode.nlink
    displaced = headroom.displaced(scope, cost_bytes)
    headroom.count_change(scope, cost_bytes, 1)
    try:
        await leases.await_recalls([(session, EVERYTHING) for session in displaced])
        async with share.step(1):
            return not (await writes.call(ops.Recharge(ino), overtakes=True)).errno
    finally:
        headroom.count_change(scope, cost_bytes, -1)
