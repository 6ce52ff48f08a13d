"""Finds out whether a cluster has made changes after the end of its backups.

A log that has lost its end looks complete. But the marks in the volumes' stores (keelfs/objects/marks.py) have positions of the
cluster too. They also show the last seconds before a crash, which the backups normally lack.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import NamedTuple

from keelfs.admin.backup.replay import ArchiveReplay
from keelfs.admin.backup.source import OpenedArchive, moved_store
from keelfs.admin.node.protection import LAG_MAX_S
from keelfs.base.wording import time_text
from keelfs.core import reads
from keelfs.core.cluster import catalog, history
from keelfs.core.errors import CorruptState
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.backup.volume_backups import plan_of
from keelfs.objects import marks
from keelfs.objects.object_store import ObjectStore, ObjectStoreError
from keelfs.objects.stores import open_store


class LaterChange(NamedTuple):
    """A change of a volume that a restored state lacks. Its store has recorded it at `recorded_s`, which is `late_s` later."""

    volume: str
    recorded_s: float
    late_s: float

    @property
    def is_unusual(self) -> bool:
        """Whether the backups lack more than those of a healthy cluster can."""
        return self.late_s > LAG_MAX_S

    def __str__(self) -> str:
        recorded = f"{time_text(int(self.recorded_s * 1e9))[:19]} UTC"
        text = f"the backups end too early: the store of volume {self.volume} recorded a change at {recorded} that they lack"
        advice = ". They were behind, or their store has lost the newest objects below _backups/; try to bring those back"
        return text + advice * self.is_unusual


class _Watched(NamedTuple):
    """A volume whose marks are read. `number` is 0 if the state lacks the volume."""

    name: str
    number: int
    store: str
    prefix: str


def find(source: OpenedArchive, replay: ArchiveReplay, only_uuid: str = "") -> LaterChange | None:
    """Return the newest recorded change that the replay's state lacks, in any volume or in the one with `only_uuid`.

    A volume's store that fails is skipped, because the check of the data reports it. Raises ObjectStoreError.
    """
    state, changes = replay.store, list[LaterChange]()
    by_store: dict[str, list[_Watched]] = {}
    for volume in _volumes(source, replay, only_uuid):
        by_store.setdefault(volume.store, []).append(volume)
    for url, volumes in by_store.items():
        with contextlib.suppress(ObjectStoreError), contextlib.closing(open_store(url, create=False)) as store:
            for volume in volumes:
                for recorded_s in _times_of_later_marks(store, state, volume):
                    late_s = recorded_s - replay.wall_ns / 1e9
                    if volume.number or late_s > 0:  # a volume that an earlier restore has left out stays listed
                        changes.append(LaterChange(volume.name, recorded_s, late_s))
    return max(changes, key=lambda change: change.recorded_s, default=None)


def find_if_stopped(source: OpenedArchive, replay: ArchiveReplay, only_uuid: str = "") -> LaterChange | None:
    """Like `find`, but return None if the backups have grown since the replay: a running cluster is always ahead of it."""
    change = find(source, replay, only_uuid)
    return None if change is None or replay.has_more() else change


def _volumes(source: OpenedArchive, replay: ArchiveReplay, only_uuid: str) -> Iterator[_Watched]:
    """Yield the volumes of the state, and those that only the archive lists for its Raft group."""
    state, archive, known = replay.store, source.archive, set[str]()
    with contextlib.suppress(CorruptState):  # fsck reports it
        for volume in reads.volumes(state):
            known.add((plan := plan_of(volume)).uuid)
            if volume.is_live and not catalog.is_outdated(state, volume.id) and only_uuid in ("", plan.uuid):
                yield _Watched(volume.name, volume.id, moved_store(source, state, volume) or plan.store, plan.prefixes[0])
        latest, _ = archive.volumes(only_uuid)
        unknown = [entry for entry in latest if entry.group == replay.position.group and entry.uuid not in known]
        for about in archive.intact_descriptions(unknown).values():
            yield _Watched(about.volume, 0, about.store, about.prefixes[0])


def _times_of_later_marks(store: ObjectStore, state: ReadTxn, volume: _Watched) -> Iterator[float]:
    for encoded, recorded_s in marks.of_all_owners(store, volume.prefix):
        with contextlib.suppress(CorruptState):  # the mark of no history
            if not volume.number or history.compare(state, history.decode(encoded), volume.number) is history.Standing.AHEAD:
                yield recorded_s
