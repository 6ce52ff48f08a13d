"""Finishes charging a file's new size to its directories, for files with very many hard links (core/ops/recharge.py).

The backlogs are in the state, so a new leader continues them. The files take turns, one step each.
"""

from __future__ import annotations

import asyncio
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
        key, pause_s = b"", IDLE_S
        while (pair := next(txn.scan(keys.BACKLOG, key), None)) is not None:
            key, value = pair
            try:
                if _is_here(txn, key):
                    ino, after = Ino(keys.number_at(key)), codec.decode_backlog(value)[0]
                    if await _step(txn, writes, leases, share, ino, after):
                        pause_s = 0.0
            except (CorruptState, ReplicationError) as error:
                _log.warning("charging the directories of a file is delayed", reason=str(error))
            await asyncio.sleep(0)
        await asyncio.sleep(pause_s)


def _is_here(txn: ReadTxn, key: bytes) -> bool:
    """Return False while the file's volume is being moved to or from this Raft group.

    If the inode is missing and no move explains that, return True, so that `_step` reports the damage.
    """
    volume = volumes.of_key(txn, key)
    return not (moves.is_frozen(txn, volume) if volume else moves.incomplete(txn))


async def _step(txn: ReadTxn, writes: Writes, leases: LeaseTable, share: BackgroundShare, ino: Ino, after: int) -> bool:
    """Log one Recharge step, and return whether it succeeded.

    If the step could use up quota that is set aside for leaseholders, their leases are recalled first (invariant L3).
    """
    inode, headroom = load_known(txn, ino), leases.headroom
    scope = headroom.scope(inode.volume, ancestors.parents_of(txn, inode, after))
    cost_bytes = bytes_of(inode) * inode.nlink
    displaced = headroom.displaced(scope, cost_bytes)
    headroom.count_change(scope, cost_bytes, 1)
    try:
        await leases.await_recalls([(session, EVERYTHING) for session in displaced])
        async with share.step(1):
            return not (await writes.call(ops.Recharge(ino), overtakes=True)).errno
    finally:
        headroom.count_change(scope, cost_bytes, -1)
