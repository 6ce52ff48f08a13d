"""Takeover notes (notes.py) about junctions and the volumes that are attached there. kinds.py has their layouts."""

from __future__ import annotations

import struct
from typing import Final

from keelfs.client.attr import Attr
from keelfs.client.junctions.homes import BITMAP_BYTES
from keelfs.client.junctions.volumes import Junction
from keelfs.fuseclient.takeover import kinds
from keelfs.fuseclient.takeover.notes import WorkerNotes

ANY_VOLUME: Final = ""  # Stands for all volumes. If the records are lost, it is unknown which volumes have lost changes.
_NUMBER_BYTES: Final = 8
_BITMAP: Final = struct.Struct(f"{BITMAP_BYTES}s")


class TreeNotes:
    """The takeover notes about attached volumes.

    `url`, `junctions` and `moves` have the values that earlier workers left. `moves` maps each inode whose rename has failed at
    a junction to the target volume of that rename.
    """

    def __init__(self, notes: WorkerNotes) -> None:
        """Parse the inherited notes. Raises ValueError and struct.error."""
        self._notes = notes
        volume, _, subdir = notes.inherited.get(kinds.URL_NOTE, b"").partition(b"/")
        self.url = volume.decode(), subdir
        parts = (value.split(b"/", 2) for value in notes.take(kinds.JUNCTION_NOTE).values())
        self.junctions = [(parent.decode(), attached.decode(), Attr(attr)) for parent, attached, attr in parts]
        self.moves = {int.from_bytes(ino): name.decode() for ino, name in notes.take(kinds.MOVE_NOTE).items()}
        #: Bitmaps of the inodes that belong to each volume, by (volume, bitmap number), least recently used first. Inherited
        #: bitmaps are in the order of their last change.
        self.homes = {
            (name[_NUMBER_BYTES:].decode(), int.from_bytes(name[:_NUMBER_BYTES])): int.from_bytes(_BITMAP.unpack(value)[0])
            for name, value in notes.take(kinds.HOMES_NOTE).items()
        }
        #: By volume: whether its next session must report lost changes. The entry for ANY_VOLUME applies to volumes without an
        #: entry. A volume that has been opened since the loss has False, which overrides ANY_VOLUME.
        self.losses = {name.decode(): bool(int(value)) for name, value in notes.take(kinds.LOSS_NOTE).items()}

    def has_loss(self, volume: str) -> bool:
        """Whether the volume must report lost changes when it opens."""
        return self.losses.get(volume, ANY_VOLUME in self.losses)

    def set_loss(self, volume: str, *, is_due: bool) -> None:
        self.losses[volume] = is_due
        self._notes.set(kinds.LOSS_NOTE + volume.encode(), b"%d" % is_due)

    def set_url(self, volume: str, subdir: bytes) -> None:
        self._notes.set(kinds.URL_NOTE, f"{volume}/".encode() + subdir)

    def set_junction(self, ino: int, junction: Junction | None) -> None:
        value = None
        if junction is not None:
            attached = junction.bound
            value = f"{junction.above.name}/{'' if attached is None else attached.name}/".encode() + junction.attr.raw
        self._notes.set(kinds.JUNCTION_NOTE + ino.to_bytes(_NUMBER_BYTES), value)

    def set_move(self, ino: int, target: str | None) -> None:
        self._notes.set(kinds.MOVE_NOTE + ino.to_bytes(_NUMBER_BYTES), None if target is None else target.encode())

    def set_homes(self, volume: str, number: int, bitmap: int) -> None:
        """Save one bitmap of the inodes that belong to a volume (junctions/homes.py). An empty bitmap removes the note."""
        if self.homes.pop((volume, number), 0) != bitmap:
            name = kinds.HOMES_NOTE + number.to_bytes(_NUMBER_BYTES) + volume.encode()
            self._notes.set(name, bitmap.to_bytes(BITMAP_BYTES) if bitmap else None)
        if bitmap:
            self.homes[volume, number] = bitmap
