"""Restores one volume beside the live one: rebuilds its Raft group's state in a temporary directory, and loads the volume from
there, like a dump. The copy shares the objects, and deletes none of them."""

from __future__ import annotations

import errno
import hashlib
import tempfile
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

from keelfs.admin.backup.replay import ArchiveReplay
from keelfs.admin.backup.source import Backup, OpenedArchive
from keelfs.admin.backup.source import backups as backups_of
from keelfs.admin.dump import volume_load
from keelfs.admin.dump.volume_load import Loaded
from keelfs.admin.stores import mirror_store, store_owner
from keelfs.admin.volume.formatting import find_volume
from keelfs.admin_client import AdminClient
from keelfs.base.console import command
from keelfs.base.errors import ClientError
from keelfs.base.forked import Progress
from keelfs.core import codec, keys, reads
from keelfs.core.cluster import backups
from keelfs.core.context import load_known
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.model import Volume
from keelfs.core.snapshots.catalog import LEFT_OUT, Scope, marks
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.backup.archive import Earlier, Latest
from keelfs.metaserver.backup.restore_plan import RecoveryTarget
from keelfs.metaserver.backup.volume_backups import snapshot_of
from keelfs.metaserver.replica import tree_dump
from keelfs.objects import ownership, sharing
from keelfs.objects.object_store import ObjectStoreError
from keelfs.objects.stores import open_store
from keelfs.objects.volume_settings import VolumeSettings
from keelfs.protos import admin_pb2, dump_frames
from keelfs.protos.dump_frames import Frame


class RestoredVolume(NamedTuple):
    """A restored volume. `wall_ns` is the time of day of its state. `is_filtered`: it lacks what earlier backups leave out."""

    loaded: Loaded
    wall_ns: int
    is_filtered: bool


def restore(
    source: OpenedArchive, backup: Backup, until_ns: int, client: AdminClient, name: str, progress: Progress
) -> RestoredVolume:
    """Create the volume `name` in the client's cluster. `until_ns`: a time of day, in place of the latest state. Raises
    ClientError and ObjectStoreError."""
    earlier = backup.entry if isinstance(backup.entry, Earlier) else None
    target = RecoveryTarget(backup.entry.group, earlier, until_ns)
    _require_free(client, name)
    with (
        tempfile.TemporaryDirectory(prefix="keelfs-restore-") as directory,
        ArchiveReplay(source.archive, target, Path(directory), progress) as replay,
    ):
        replay.run()
        if earlier is None and not until_ns:
            replay.advance()  # a live volume goes on deleting data until the copy has marked it as shared
        state = replay.store
        volume = _with_uuid(state, backup.about.uuid)
        is_filtered = earlier is not None and not backup.about.ends_timeline
        if earlier is not None and backup.is_damaged:
            is_filtered = snapshot_of(state, volume, earlier.name) is not None
        txn = KeptByBackup(state) if is_filtered else state
        dump = hashlib.sha256(state.digest + backup.about.uuid.encode()).hexdigest()[:32]  # so that a repetition continues
        try:
            root = load_known(state, volume.root)
            about = tree_dump.header(state, volume, root, path=b"", index=state.index_applied, cluster_id="", dump=dump)
            walk = tree_dump.TreeWalk(txn, root)
            with progress("creating the volume") as advance:

                def frames() -> Iterator[Frame]:
                    yield Frame(dump_frames.HEADER, about.SerializeToString())
                    for batch in walk.batches():
                        advance(len(message := batch.SerializeToString()), 0)
                        yield Frame(dump_frames.BATCH, message)
                    yield Frame(dump_frames.END, walk.end.SerializeToString())

                store = _store_with_data(source, backup, until_ns, state, volume, client)
                return RestoredVolume(volume_load.load(client, frames(), name, store, adopt=False), replay.wall_ns, is_filtered)
        except (CorruptState, FsError) as error:
            why = f"the volume was damaged when this backup was made ({error})"
            raise ClientError(f"{why}; destroy volume {name} if it exists, and choose an earlier one with --backup") from error


def moved_store(source: OpenedArchive, txn: ReadTxn, volume: Volume) -> str:
    """The URL of the source, if the volume had its data beside the backups, and that store has this other address now. Else
    empty. Raises ObjectStoreError."""
    settings, before = VolumeSettings.parse(volume.settings_json), backups.settings(txn)
    if before is None or source.url == before.store or settings.store_url != before.store:
        return ""
    owner = ownership.read(source.archive.store, settings.objects(volume.name).prefix)
    return source.url if owner is not None and owner.volume == settings.uuid else ""


def _store_with_data(
    source: OpenedArchive, backup: Backup, until_ns: int, txn: ReadTxn, volume: Volume, client: AdminClient
) -> str:
    """The store that has a backup's data. The volume may have moved since, or got a mirror's store. But such a store has only
    the data of its own cluster's history, and not that of changes which a promotion or a restore has lost. Raises ClientError
    if the data is spread over two stores, because a copy has only one."""
    settings, present = VolumeSettings.parse(volume.settings_json), ""
    if (live := _live(client, backup)) is not None:
        present = (stores := store_owner.store_urls(live))[-1]
        if live.archive == source.archive.id and not backup.about.ends_timeline:
            if len(stores) > 1 and (settings.previous_store or settings.store_url != present):
                raise _still_moving(live.name, stores[0])
            return present
    elif settings.previous_store and isinstance(backup.entry, Latest) and not until_ns:
        raise _still_moving(volume.name, settings.store_url)
    then = moved_store(source, txn, volume) or settings.store_url
    with suppress(ObjectStoreError), closing(open_store(then, create=False)) as store:
        prefix = settings.objects(volume.name).prefix
        # After a switchover, that store is a mirror's. Only after a promotion does it keep data for these backups.
        if present and mirror_store.is_of_mirror(store) and not sharing.is_borrowed(store, prefix, source.archive.id):
            return present
        if any(store.list(f"{prefix}/{sharing.FOLDER}/")):
            return then
    latest = [one.about.store for one in backups_of(source.archive, settings.uuid) if isinstance(one.entry, Latest)]
    return present or next(filter(None, latest), then)


def _still_moving(name: str, store: str) -> ClientError:
    finish = command("volume", "set", f"keel://SERVER/{name}", "--store", store)
    return ClientError(
        f"volume {name} is moving to another store, so a copy would lack some of its data. Choose the last backup from before "
        f"the move with --backup, or finish the move first (if its cluster is lost, after restoring that): {finish}"
    )


def _live(client: AdminClient, backup: Backup) -> admin_pb2.Volume | None:
    """The volume of a backup, if it is in the client's cluster."""
    found = find_volume(client, backup.about.volume)
    return found if found is not None and VolumeSettings.parse(found.settings_json).uuid == backup.about.uuid else None


def _require_free(client: AdminClient, name: str) -> None:
    """Refuse before the state is rebuilt, which may take minutes."""
    if (found := find_volume(client, name)) is not None and not found.loading:
        raise ClientError(f"volume {name!r} exists; restore into a volume with another name", errno=errno.EEXIST)


def _with_uuid(txn: ReadTxn, uuid: str) -> Volume:
    for volume in reads.volumes(txn):
        if volume.is_live and VolumeSettings.parse(volume.settings_json).uuid == uuid:
            return volume
    raise ClientError("the volume did not exist in its present Raft group at that time; choose an earlier backup with --backup")


class KeptByBackup:
    """A ReadTxn without what an earlier backup's snapshot leaves out, and whose data it therefore does not keep."""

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
