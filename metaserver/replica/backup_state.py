"""The backup status of volumes, read from the replicated state, so that every node can report it.

The process that makes a backup records its time or its error in the volume's settings (keelfs/admin/backup/backup_rounds.py).
The server itself never accesses a store.
"""

from __future__ import annotations

import json
from typing import Final

from keelfs.core.cluster import mirror, succession
from keelfs.core.model import Volume
from keelfs.core.snapshots import catalog
from keelfs.core.snapshots.catalog import Scope, Snapshot
from keelfs.core.txn import ReadTxn
from keelfs.protos import admin_pb2

#: A backup is late when two intervals and this much more have passed. Servers check every ten minutes.
_SLACK_S: Final = 900
_INTERVAL_DEFAULT_S: Final = 3600


def snapshot_name(backup: str) -> bytes:
    """The name in `.snapshots` of the volume's root."""
    return b"backup-" + backup.encode()


def snapshot_of(txn: ReadTxn, volume: Volume, backup: str) -> Snapshot | None:
    """The snapshot that keeps the data of a backup, if there is one."""
    one = catalog.by_name(txn, volume.id, volume.root, snapshot_name(backup)[:256])
    return one if one is not None and one.scope is Scope.BACKUP else None


def are_made_here(txn: ReadTxn) -> bool:
    """A mirror's volumes are backed up by the source."""
    return mirror.find(txn) is None and succession.fence(txn) is None


def of_volume(volume: Volume, now_s: int) -> admin_pb2.VolumeBackup:
    settings = json.loads(volume.settings_json or "{}")
    interval_s, last_s = settings.get("backup_interval_s", _INTERVAL_DEFAULT_S), settings.get("backup_last_s", 0)
    waiting_s = now_s - max(last_s, volume.created_ns // 1_000_000_000)
    return admin_pb2.VolumeBackup(
        volume=volume.name,
        interval_s=interval_s,
        last_s=last_s,
        age_s=max(now_s - last_s, 0) if last_s else 0,
        late=bool(interval_s) and waiting_s > 2 * interval_s + _SLACK_S,
        error=settings.get("backup_error", "") if interval_s else "",
    )
