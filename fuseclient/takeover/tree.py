"""Records the junctions that a mount has encountered, and the volume of each inode below them (invariant T7).

A new worker starts to serve as soon as it has resumed the session of the mounted volume. It resumes the attached volumes in the
background, and each call waits only for its own volume. So a Raft group that is unreachable does not stop the other volumes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Final

from keelfs.base.errors import FsError
from keelfs.base.log import get_logger
from keelfs.base.tasks import BackgroundTasks
from keelfs.client.junctions.homes import range_of
from keelfs.client.junctions.volumes import AttachedVolume, AttachedVolumes, Junction, TreeLog
from keelfs.fuseclient.takeover.records import TakeoverRecords
from keelfs.fuseclient.takeover.tree_notes import ANY_VOLUME
from keelfs.fuseclient.takeover.volume import RecordedVolume

# The most bitmaps to record, which take 34 MiB. A bitmap marks the inodes in one range of numbers that belong to a volume,
# their *home*.
HOMES_MAX: Final = 1 << 17
_RETRY_S: Final = 5.0

_log = get_logger(__name__)


class RecordedTree(TreeLog):
    """The recorded volumes of a mount.

    `top` is the mounted volume. `is_proven` means that an earlier worker has served with the same settings.
    """

    def __init__(self, records: TakeoverRecords, top: RecordedVolume, *, is_proven: bool) -> None:
        super().__init__()
        self.top = top
        self.referenced: Iterable[int] = ()  # the kernel's inodes, as far as this worker knows
        self._is_proven = is_proven
        self._records = records
        self._attached = {name: self._volume(name, continues=True) for name in records.attached}
        self._volumes: AttachedVolumes | None = None  # stays None for a mount of a snapshot
        self._resuming = BackgroundTasks()

    def __iter__(self) -> Iterator[RecordedVolume]:
        """The volumes that have a session."""
        return iter((self.top, *self._attached.values()))

    def volume_of(self, ino: int) -> RecordedVolume | None:
        """Return the volume that contains an inode, or None if that volume has no session."""
        volumes = self._volumes
        if volumes is None or (home := volumes.homes.of(ino)) is volumes.top:
            return self.top
        return self._attached.get(home.name)

    def _volume(self, name: str, *, continues: bool) -> RecordedVolume:
        return RecordedVolume(
            self._records.attached[name], continues=continues, is_proven=self._is_proven, ended=partial(self._ended, name)
        )

    def _ended(self, name: str, has_loss: bool) -> None:
        # The volume's records are about to be removed. Keep the loss in a note, so that the volume's next session reports the
        # loss.
        if has_loss and self._attached[name].continues:
            self._records.tree.set_loss(name, is_due=True)
        del self._attached[name]
        self._records.remove(name)

    # --- TreeLog

    def restore(self, volumes: AttachedVolumes) -> None:
        self._volumes, notes = volumes, self._records.tree
        for parent_name, attached_name, attr in notes.junctions:
            junction = volumes.junctions[attr.ino] = Junction(attr, volumes.named(parent_name))
            if attached_name:
                junction.volume = volumes.named(attached_name)
                junction.volume.junction = junction
        volumes.moves.update({ino: volumes.named(name) for ino, name in notes.moves.items()})
        for (name, number), bitmap in notes.homes.items():
            volumes.homes.restore(volumes.named(name), number, bitmap)

    def of_volume(self, name: str) -> RecordedVolume:
        if name not in self._attached:
            self._records.add(name)
            self._attached[name] = self._volume(name, continues=False)
        if self._records.tree.has_loss(name):
            self._records.attached[name].changes.note_loss()
        return self._attached[name]

    def forget(self, name: str, ino: int) -> None:
        if name in self._attached:
            self._attached[name].forget(ino)
        elif name in self._records.closed:
            self._records.closed[name].held.drop(ino)
            self._records.drop_if_unused(name)

    def holds(self, name: str, ino: int) -> bool:
        records = self._records.attached.get(name) or self._records.closed.get(name)
        return not self._records.held_marks.is_complete or (records is not None and records.held.holds(ino))

    def begin_serving(self, name: str) -> None:
        if self._records.tree.has_loss(name):
            self._records.tree.set_loss(name, is_due=False)
        self._attached[name].begin_serving()

    def junction(self, ino: int, junction: Junction | None) -> None:
        self._records.tree.set_junction(ino, junction)

    def move(self, ino: int, target: AttachedVolume | None) -> None:
        self._records.tree.set_move(ino, None if target is None else target.name)

    def homes(self, volume: AttachedVolume, number: int, bitmap: int) -> None:
        self._records.tree.set_homes(volume.name, number, bitmap)
        if len(self._records.tree.homes) > HOMES_MAX:
            self._drop_homes()

    def _drop_homes(self) -> None:
        """Drop an eighth of the bitmaps from the records, unused ones first. This worker keeps them in memory.

        The newer half is never dropped, because `referenced` lacks the inodes whose answers have not been sent yet.
        """
        notes = self._records.tree
        opened = {range_of(handle.ino) for handle in self._records.handles.values()}
        referenced = set(map(range_of, self.referenced))
        older = sorted(list(notes.homes)[: HOMES_MAX // 2], key=lambda key: (key[1] in opened, key[1] in referenced))
        for name, number in older[: HOMES_MAX // 8]:
            notes.set_homes(name, number, 0)

    # --- the sessions of earlier workers

    def unsaved(self) -> list[str]:
        lost = (name for name, is_due in self._records.tree.losses.items() if is_due and name != ANY_VOLUME)
        return [*lost, *(name for name, volume in self._attached.items() if volume.awaits_recovery and volume.has_unsaved)]

    def released(self, volume: AttachedVolume, ino: int, fh: int) -> None:
        if volume.name in self._attached:
            self._attached[volume.name].release(ino, fh)

    def resume(self) -> None:
        """Start to resume the attached volumes. Call this before the first request, and `stop` after the last."""
        self.top.begin_serving()
        for name, volume in self._attached.items():
            self._resuming.start(self._resume(name, volume))

    async def _resume(self, name: str, volume: RecordedVolume) -> None:
        assert self._volumes is not None
        last_error = ""
        while volume.awaits_recovery and self._attached.get(name) is volume:
            try:
                await self._volumes.client_of(self._volumes.named(name))
            except FsError as error:
                if str(error) != last_error:
                    last_error = str(error)
                    _log.error("an attached volume cannot be taken over, and its calls fail", volume=name, why=last_error)
                await asyncio.sleep(_RETRY_S)

    async def stop(self) -> None:
        await self._resuming.close()
