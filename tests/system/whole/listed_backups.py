"""Checks that every backup that the store lists is complete, cheaply enough to do so after each step.

It restores the metadata in this process, with the code of `keelfs backup restore`, and looks for the objects that the result
needs. It does not read these; the verbs that restore do that. Each backup is replayed only once:

- an earlier backup when it is first listed. Afterwards its base, its log and its objects must still exist;
- the latest state of each Raft group as its log grows, and from the start when it has a new base. Its objects are those of all
  files and snapshots.
"""

from __future__ import annotations

import tempfile
import threading
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

from keelfs.admin.backup.replay import ArchiveReplay
from keelfs.admin.backup.source import in_store
from keelfs.admin.backup.volume_restore import KeptByBackup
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


class _Followed(NamedTuple):
    """The latest state of a Raft group."""

    base: Base
    replay: ArchiveReplay
    objects: set[str]


class ListedBackups:
    """`store`: the directory with the backups and the data. `bucket`: the URL of a second store, or empty. Must be closed."""

    def __init__(self, store: Path, bucket: str, scratch: Path, model: Model) -> None:
        self._store, self._scratch, self._model = store, scratch, model
        self._stack = ExitStack()
        self._bucket = self._stack.enter_context(closing(open_store(bucket))) if bucket else None
        self._lock = threading.Lock()
        self.archive: Archive = self._stack.enter_context(in_store(f"file://{store}", "", None)).archive
        self._latest: dict[int, _Followed] = {}
        self._needs: dict[tuple[Earlier, Base | None], set[str]] = {}

    def close(self) -> None:
        with self._lock:
            while self._latest:
                self._latest.popitem()[1].replay.store.close()
            self._stack.close()

    def check(self) -> None:
        """Other steps may run meanwhile. So something is missing only if a backup still needs it afterwards."""
        with self._lock:
            made = list(self._model.backups)
            latest, earlier = self.archive.volumes()
            names = {one.name for one in earlier}
            gone = [one.name for one in made if one.name not in names and one in self._model.backups]
            assert not gone, f"these backups are no longer listed: {gone}"
            for group in sorted({one.group for one in latest}):
                if missing := self._missing(self._follow(group)):
                    missing &= self._follow(group)
                assert not missing, f"the latest backup of Raft group {group} lacks {sorted(missing)[:5]}"
            for one in earlier:
                lack = self._lack_of(one)
                assert not lack or one not in self.archive.volumes(one.uuid)[1], f"the listed backup {one.path} lacks {lack}"

    def _missing(self, objects: Iterable[str]) -> set[str]:
        missing = {key for key in objects if not Path(f"{self._store}/{key}").exists()}
        return missing if self._bucket is None else missing - {one.key for one in self._bucket.list("")}

    def _best_base(self, target: RecoveryTarget) -> Base:
        return choose_base(read_listing(self.archive, target), target)

    def _follow(self, group: int) -> set[str]:
        """The objects that the group's latest state needs now."""
        base, known = self._best_base(RecoveryTarget(group)), self._latest.get(group)
        if known is None or known.base != base:
            if known is not None:
                self._latest.pop(group).replay.store.close()
            (directory := self._scratch / str(group)).mkdir(parents=True, exist_ok=True)
            known = self._latest[group] = _Followed(
                base, ArchiveReplay(self.archive, RecoveryTarget(group), directory, silent), set()
            )
            known.replay.install(ArchiveListing(self.archive.store.url, [base]))
        elif not known.replay.has_more():
            return known.objects
        known.replay.advance()
        known.objects.clear()
        known.objects.update(self._metadata(base, known.replay.store.index_applied), _objects_of_state(known.replay.store))
        return known.objects

    def _lack_of(self, backup: Earlier) -> str:
        key = backup, retention.base_for(self.archive.bases(backup.group), backup)
        try:
            if key not in self._needs:
                self._needs[key] = self._replayed(backup)
        except ArchiveDamaged as damage:
            return f"its metadata: {damage}"
        return ", ".join(sorted(self._missing(self._needs[key]))[:5])

    def _replayed(self, backup: Earlier) -> set[str]:
        """The objects that an earlier backup needs."""
        target = RecoveryTarget(backup.group, backup)
        with (
            tempfile.TemporaryDirectory(dir=self._scratch) as directory,
            ArchiveReplay(self.archive, target, Path(directory), silent) as replay,
        ):
            base = replay.install(ArchiveListing(self.archive.store.url, [self._best_base(target)]))
            replay.advance()
            [volume] = [one for one in reads.volumes(replay.store) if one.is_live and _settings(one).uuid == backup.uuid]
            kept = KeptByBackup(replay.store) if snapshot_of(replay.store, volume, backup.name) else replay.store
            return {*self._metadata(base, backup.at), *_objects_of_tree(kept, volume)}

    def _metadata(self, base: Base, index: int) -> Iterator[str]:
        """The objects of a base, and of its log up to an index."""
        archive, top = self.archive, f"{FOLDER}/{self.archive.id}"
        yield next((one.key for one in archive.store.list(f"{top}/bases/{base.path}")), f"{top}/bases/{base.path}")
        yield from (f"{top}/parts/{base.path}/{number}" for number in range(archive.describe_base(base).parts))
        log = chain(base.at, [one for one in archive.segments(base.group, base) if one.timeline == base.timeline])
        yield from (one.stored.key for one in log if one.after < index)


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
    """Those of a restored copy, which has no snapshots."""
    settings = _settings(volume)
    names, block_bytes = settings.objects(volume.name), settings.block_bytes
    nodes = (node for batch in TreeWalk(txn, load_known(txn, volume.root)).batches() for node in batch.nodes)
    chunks = (extents.EMPTY + chunk.extents for node in nodes for chunk in node.chunks)
    for number, size in (one for chunk in chunks for one in extents.in_objects(chunk)):
        for index, start in enumerate(range(0, size, block_bytes)):
            yield names.key(number, index, min(block_bytes, size - start))
