"""Checks that every backup that the store lists is complete, cheaply enough to do so after each step.

It restores the metadata in this process, with the code of `keelfs backup restore`, and checks that the objects it refers to
exist. It does not read the objects; the restoring verbs do that. Each backup is replayed only once:

- An earlier backup is replayed when it is first listed. Afterwards its base, its log and its objects must still exist.
- The latest state of each Raft group is replayed as its log grows, and from the start when it has a new base. It needs the
  objects of all files and snapshots.
"""

from __future__ import annotations

import tempfile
import threading
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

from keelfs.admin.backup.replay import ArchiveReplay
from keelfs.admin.backup.source import open_store_archive
from keelfs.admin.backup.volume_restore import BackupView
from keelfs.admin.fsck.slice_table import SliceTable, slices_in_objects
from keelfs.base.forked import silent
from keelfs.core import reads
from keelfs.core.cluster import catalog
from keelfs.core.context import load_known
from keelfs.core.data import extents
from keelfs.core.invariants import State
from keelfs.core.model import Volume
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.backup import retention
from keelfs.metaserver.backup.archive import FOLDER, Archive, ArchiveDamaged, Base, Earlier, chain
from keelfs.metaserver.backup.inventory import read_listing
from keelfs.metaserver.backup.restore_plan import ArchiveListing, RecoveryTarget, choose_base
from keelfs.metaserver.backup.volume_backups import snapshot_of
from keelfs.metaserver.replica.tree_dump import TreeWalk
from keelfs.objects.stores import open_store
from keelfs.objects.volume_settings import VolumeSettings
from tests.system.whole.model import Model


class _LatestState(NamedTuple):
    """The latest state of a Raft group."""

    base: Base
    replay: ArchiveReplay
    objects: set[str]


class ListedBackups:
    """Checks the backups in the directory `store`, which also holds the data. It must be closed.

    `bucket` is the URL of a second data store, or empty.
    """

    def __init__(self, store: Path, bucket: str, scratch: Path, model: Model) -> None:
        self._store, self._scratch, self._model = store, scratch, model
        self._stack = ExitStack()
        self._bucket = self._stack.enter_context(closing(open_store(bucket))) if bucket else None
        self._lock = threading.Lock()
        self.archive: Archive = self._stack.enter_context(open_store_archive(f"file://{store}", "", None)).archive
        self._latest: dict[int, _LatestState] = {}
        self._needs: dict[tuple[Earlier, Base | None], set[str]] = {}

    def close(self) -> None:
        with self._lock:
            while self._latest:
                self._latest.popitem()[1].replay.store.close()
            self._stack.close()

    def check(self) -> None:
        """Check that all backups of the model are listed, and that all listed backups are complete.

        Other steps may run concurrently, so an object only counts as missing if a backup still needs it afterwards.
        """
        with self._lock:
            expected = list(self._model.backups)
            latest, earlier = self.archive.volumes()
            names = {backup.name for backup in earlier}
            unlisted = [backup.name for backup in expected if backup.name not in names and backup in self._model.backups]
            assert not unlisted, f"these backups are no longer listed: {unlisted}"
            for group in sorted({backup.group for backup in latest}):
                if missing := self._missing(self._follow(group)):
                    missing &= self._follow(group)
                assert not missing, f"the latest backup of Raft group {group} lacks {sorted(missing)[:5]}"
            for backup in earlier:
                missing_parts = self._describe_missing(backup)
                assert not missing_parts or backup not in self.archive.volumes(backup.uuid)[1], (
                    f"the listed backup {backup.path} lacks {missing_parts}"
                )

    def _missing(self, objects: Iterable[str]) -> set[str]:
        missing = {key for key in objects if not Path(f"{self._store}/{key}").exists()}
        return missing if self._bucket is None else missing - {info.key for info in self._bucket.list("")}

    def _best_base(self, target: RecoveryTarget) -> Base:
        return choose_base(read_listing(self.archive, target), target)

    def _follow(self, group: int) -> set[str]:
        """Replay the group's new log entries, and return the objects that its latest state needs."""
        base, followed = self._best_base(RecoveryTarget(group)), self._latest.get(group)
        if followed is None or followed.base != base:
            if followed is not None:
                self._latest.pop(group).replay.store.close()
            (directory := self._scratch / str(group)).mkdir(parents=True, exist_ok=True)
            followed = self._latest[group] = _LatestState(
                base, ArchiveReplay(self.archive, RecoveryTarget(group), directory, silent), set()
            )
            followed.replay.install(ArchiveListing(self.archive.store.url, [base]))
        elif not followed.replay.has_more():
            return followed.objects
        followed.replay.advance()
        followed.objects.clear()
        followed.objects.update(
            self._metadata(base, followed.replay.store.index_applied), _objects_of_state(followed.replay.store)
        )
        return followed.objects

    def _describe_missing(self, backup: Earlier) -> str:
        key = backup, retention.base_for(self.archive.bases(backup.group), backup)
        try:
            if key not in self._needs:
                self._needs[key] = self._replayed(backup)
        except ArchiveDamaged as damage:
            return f"its metadata: {damage}"
        return ", ".join(sorted(self._missing(self._needs[key]))[:5])

    def _replayed(self, backup: Earlier) -> set[str]:
        """Replay an earlier backup, and return the objects that it needs."""
        target = RecoveryTarget(backup.group, backup)
        with (
            tempfile.TemporaryDirectory(dir=self._scratch) as directory,
            ArchiveReplay(self.archive, target, Path(directory), silent) as replay,
        ):
            base = replay.install(ArchiveListing(self.archive.store.url, [self._best_base(target)]))
            replay.advance()
            [volume] = [
                candidate
                for candidate in reads.volumes(replay.store)
                if candidate.is_live and _settings(candidate).uuid == backup.uuid
            ]
            txn = BackupView(replay.store) if snapshot_of(replay.store, volume, backup.name) else replay.store
            return {*self._metadata(base, backup.at), *_objects_of_tree(txn, volume)}

    def _metadata(self, base: Base, index: int) -> Iterator[str]:
        """Yield the object keys of a base, and of its log up to `index`."""
        archive, top = self.archive, f"{FOLDER}/{self.archive.id}"
        yield next((info.key for info in archive.store.list(f"{top}/bases/{base.path}")), f"{top}/bases/{base.path}")
        yield from (f"{top}/parts/{base.path}/{number}" for number in range(archive.describe_base(base).parts))
        log = chain(base.at, [segment for segment in archive.segments(base.group, base) if segment.timeline == base.timeline])
        yield from (segment.stored.key for segment in log if segment.after < index)


def _settings(volume: Volume) -> VolumeSettings:
    return VolumeSettings.parse(volume.settings_json)


def _objects_of_state(txn: ReadTxn) -> Iterator[str]:
    state = State(txn)
    slices = slices_in_objects(state)
    for volume in reads.volumes(txn):
        if volume.is_live and not catalog.is_outdated(txn, volume.id):
            table = SliceTable(state, volume, slices)
            yield from (key for row in range(len(table)) for key, _ in table.objects(row))


def _objects_of_tree(txn: ReadTxn, volume: Volume) -> Iterator[str]:
    """Yield the object keys that a restored copy of the volume needs. Such a copy has no snapshots."""
    settings = _settings(volume)
    names, block_bytes = settings.objects(volume.name), settings.block_bytes
    nodes = (node for batch in TreeWalk(txn, load_known(txn, volume.root)).batches() for node in batch.nodes)
    chunks = (extents.EMPTY + chunk.extents for node in nodes for chunk in node.chunks)
    for number, size in (stored_slice for chunk in chunks for stored_slice in extents.in_objects(chunk)):
        for index, start in enumerate(range(0, size, block_bytes)):
            yield names.key(number, index, min(block_bytes, size - start))
