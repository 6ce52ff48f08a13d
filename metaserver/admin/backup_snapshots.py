"""Creates, lists and deletes the snapshots that keep the data of backups.

Each has the name of its backup. The server never reads a store, so the process that makes backups decides which ones are needed
(keelfs/admin/backup/backup_rounds.py).
"""

from __future__ import annotations

import errno
import os

from keelfs.base.paced import paced
from keelfs.core import entry as ops
from keelfs.core.cluster import mirror, succession
from keelfs.core.errors import CorruptState
from keelfs.core.model import Volume
from keelfs.core.paging import Paged
from keelfs.core.snapshots import catalog
from keelfs.core.snapshots.catalog import Scope
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.errors import AdminError
from keelfs.metaserver.leader.leader_state import LeaderState
from keelfs.metaserver.replica import backup_state


def are_possible(txn: ReadTxn) -> bool:
    """False in a cluster that may change nothing."""
    return mirror.find(txn) is None and succession.fence(txn) is None


def exist(txn: ReadTxn, volume: Volume) -> bool:
    """Whether the volume has any. A damaged record counts as one, so that volumes can still be listed."""
    try:
        return bool(catalog.head(txn, volume.id, volume.root).newest[Scope.BACKUP])
    except CorruptState:
        return True


async def create(leader_state: LeaderState, volume: Volume, backup: str, by: str) -> None:
    """The snapshot has everything that mounts had answered under leases. Raises AdminError."""
    await leader_state.leases.settled(volume.id)
    op = ops.CreateSnapshot(volume.root, backup_state.snapshot_name(backup), ops.ROOT, b"/", Scope.BACKUP)
    _require(await leader_state.writes.call(op, by=by), errno.EEXIST, "created")


async def delete(txn: ReadTxn, leader_state: LeaderState, volume: Volume, backup: str, by: str) -> None:
    """Raises AdminError."""
    if (one := backup_state.snapshot_of(txn, volume, backup)) is not None:
        result = await leader_state.writes.call(ops.DeleteSnapshot(volume.id, one.number, ops.ROOT), by=by)
        _require(result, errno.ENOENT, "deleted")


async def ages_s(txn: ReadTxn, volume: Volume, steady_ns: int) -> dict[str, float]:
    """The age of each snapshot, by the name of its backup."""
    found: dict[str, float] = {}
    async for number in paced(catalog.numbers(Paged(txn), volume.id, volume.root, Scope.BACKUP)):
        if (one := catalog.by_number(txn, volume.id, number)) is not None:
            found[one.name.removeprefix(backup_state.snapshot_name("")).decode()] = (steady_ns - one.steady_ns) / 1e9
    return found


def _require(result: ops.Result, repeated: int, done: str) -> None:
    if result.errno not in (0, repeated):
        why = result.detail or os.strerror(result.errno)
        raise AdminError(result.errno, "refused", f"the snapshot of a backup could not be {done}: {why}")
