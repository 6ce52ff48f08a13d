"""Restores one volume from a backup, as a copy beside the live volume.

The state of its Raft group is rebuilt in a temporary directory, and the volume is loaded from there like a dump. The copy
shares the objects of the original, and never deletes them.
"""

from __future__ import annotations

import errno
import hashlib
import tempfile
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

from keelfs.admin.backup import later_changes
from keelfs.admin.backup.later_changes import LaterChange
from keelfs.admin.backup.replay import ArchiveReplay
from keelfs.admin.backup.source import Backup, OpenedArchive, moved_store
from keelfs.admin.backup.source import backups as backups_of
from keelfs.admin.dump import volume_load
from keelfs.admin.dump.volume_load import LoadResult
from keelfs.admin.stores import mirror_store, store_owner
from keelfs.admin.volume.formatting import find_volume
from keelfs.base.console import command
from keelfs.base.errors import ClientError
from keelfs.base.forked import Progress
from keelfs.core import codec, keys, reads
from keelfs.core.context import load_known
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.model import Volume
from keelfs.core.snapshots.catalog import LEFT_OUT, Scope, marks
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.backup.archive import Earlier, Latest
from keelfs.metaserver.backup.restore_plan import RecoveryTarget
from keelfs.metaserver.backup.volume_backups import snapshot_of
from keelfs.metaserver.replica import tree_dump
from keelfs.objects import sharing
from keelfs.objects.object_store import ObjectStoreError
from keelfs.objects.stores import open_store
from keelfs.objects.volume_settings import VolumeSettings
from keelfs.protos import admin_pb2, dump_frames
from keelfs.protos.dump_frames import Frame
from keelfs.rpc.admin_client import AdminClient


class RestoredVolume(NamedTuple):
    """A restored volume.

    `wall_ns` is the wall-clock time of the restored state. `is_filtered` means that the volume lacks the files that earlier
    backups exclude. `later_change` is set if the latest state was asked for, and is not the volume's last.
    """

    loaded: LoadResult
    wall_ns: int
    is_filtered: bool
    later_change: LaterChange | None


def restore(
    source: OpenedArchive, backup: Backup, until_ns: int, client: AdminClient, name: str, progress: Progress
) -> RestoredVolume:
    """Restore `backup` as a new volume `name` in the client's cluster.

    A nonzero `until_ns` selects the state at that wall-clock time instead of the latest state. Raises ClientError and
    ObjectStoreError.
    """
    earlier = backup.entry if isinstance(backup.entry, Earlier) else None
    target = RecoveryTarget(backup.entry.group, earlier, until_ns)
    _require_unused_name(client, name)
    with (
        tempfile.TemporaryDirectory(prefix="keelfs-restore-") as directory,
        ArchiveReplay(source.archive, target, Path(directory), progress) as replay,
    ):
        replay.run()
        later_change = None
        if earlier is None and not until_ns:
            later_change = later_changes.find_if_stopped(source, replay, backup.about.uuid)
            # Catch up once more, because a live volume keeps deleting data until the copy has marked it as shared.
            replay.advance()
        state = replay.store
        volume = _volume_by_uuid(state, backup.about.uuid)
        is_filtered = earlier is not None and not backup.about.ends_timeline
        if earlier is not None and backup.is_damaged:
            is_filtered = snapshot_of(state, volume, earlier.name) is not None
        txn = BackupView(state) if is_filtered else state
        # The ID is deterministic, so that repeating the command resumes an interrupted load.
        dump_id = hashlib.sha256(state.digest + backup.about.uuid.encode()).hexdigest()[:32]
        try:
            root = load_known(state, volume.root)
            header = tree_dump.header(state, volume, root, path=b"", index=state.index_applied, cluster_id="", dump=dump_id)
            walk = tree_dump.TreeWalk(txn, root)
            with progress("creating the volume") as advance:

                def frames() -> Iterator[Frame]:
                    yield Frame(dump_frames.HEADER, header.SerializeToString())
                    for batch in walk.batches():
                        message = batch.SerializeToString()
                        advance(len(message), 0)
                        yield Frame(dump_frames.BATCH, message)
                    yield Frame(dump_frames.END, walk.end.SerializeToString())

                store = _store_with_data(source, backup, until_ns, state, volume, client)
                loaded = volume_load.load(client, frames(), name, store, adopt=False)
                return RestoredVolume(loaded, replay.wall_ns, is_filtered, later_change)
        except (CorruptState, FsError) as error:
            reason = f"the volume was damaged when this backup was made ({error})"
            raise ClientError(
                f"{reason}; destroy volume {name} if it exists, and choose an earlier one with --backup"
            ) from error


def _store_with_data(
    source: OpenedArchive, backup: Backup, until_ns: int, txn: ReadTxn, volume: Volume, client: AdminClient
) -> str:
    """Return the URL of the store that holds a backup's data.

    Since the backup, the volume may have moved to another store or switched to a mirror's store. Such a store only holds the
    data of its own cluster's history, not that of changes lost in a promotion or a restore. Raises ClientError if the data is
    spread over two stores, because a copy can use only one.
    """
    settings = VolumeSettings.parse(volume.settings_json)
    current_url = ""
    if (live := _live_volume(client, backup)) is not None:
        stores = store_owner.store_urls(live)
        current_url = stores[-1]
        if live.archive == source.archive.id and not backup.about.ends_timeline:
            if len(stores) > 1 and (settings.previous_store or settings.store_url != current_url):
                raise _still_moving_error(live.name, stores[0])
            return current_url
    elif settings.previous_store and isinstance(backup.entry, Latest) and not until_ns:
        raise _still_moving_error(volume.name, settings.store_url)
    original_url = moved_store(source, txn, volume) or settings.store_url
    with suppress(ObjectStoreError), closing(open_store(original_url, create=False)) as store:
        prefix = settings.objects(volume.name).prefix
        # After a switchover, the original store belongs to a mirror. It keeps the data of these backups only after a promotion.
        if current_url and mirror_store.is_mirror_store(store) and not sharing.is_borrowed(store, prefix, source.archive.id):
            return current_url
        if any(not sharing.is_mark(info.key) for info in store.list(f"{prefix}/{sharing.FOLDER}/")):
            return original_url
    latest_urls = [other.about.store for other in backups_of(source.archive, settings.uuid) if isinstance(other.entry, Latest)]
    return current_url or next(filter(None, latest_urls), original_url)


def _still_moving_error(name: str, store: str) -> ClientError:
    finish = command("volume", "set", f"keel://SERVER/{name}", "--store", store)
    return ClientError(
        f"volume {name} is moving to another store, so a copy would lack some of its data. Choose the last backup from before "
        f"the move with --backup, or finish the move first (if its cluster is lost, after restoring that): {finish}"
    )


def _live_volume(client: AdminClient, backup: Backup) -> admin_pb2.Volume | None:
    """Return the backed-up volume if it exists in the client's cluster."""
    volume = find_volume(client, backup.about.volume)
    return volume if volume is not None and VolumeSettings.parse(volume.settings_json).uuid == backup.about.uuid else None


def _require_unused_name(client: AdminClient, name: str) -> None:
    """Raise ClientError if the volume name is taken. This is checked first, because rebuilding the state may take minutes."""
    if (volume := find_volume(client, name)) is not None and not volume.loading:
        raise ClientError(f"volume {name!r} exists; restore into a volume with another name", errno=errno.EEXIST)


def _volume_by_uuid(txn: ReadTxn, uuid: str) -> Volume:
    for volume in reads.volumes(txn):
        if volume.is_live and VolumeSettings.parse(volume.settings_json).uuid == uuid:
            return volume
    raise ClientError("the volume did not exist in its present Raft group at that time; choose an earlier backup with --backup")


class BackupView:
    """A ReadTxn that hides the files that an earlier backup's snapshot excludes, because their data is not kept."""

    def __init__(self, txn: ReadTxn) -> None:
        self._txn = txn

    def get(self, key: bytes, /) -> bytes | None:
        return None if key[:1] == keys.TRASH else self._txn.get(key)

    def scan(self, prefix: bytes, /, after: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        pairs = self._txn.scan(prefix, after)
        if prefix[:1] != keys.LISTING:
            return pairs
        if self._is_left_out(keys.number_at(prefix)):
            return iter(())
        return (pair for pair in pairs if not self._is_left_out(codec.entry_ino(pair[1])))

    def _is_left_out(self, ino: int) -> bool:
        return bool(marks(load_known(self._txn, ino)) & LEFT_OUT[Scope.BACKUP])
