"""Looks up when files were last read (docs/internals/last-use.md)."""

from __future__ import annotations

from collections.abc import Iterable

from keelfs.core import codec, keys
from keelfs.core.inode.use_pages import DAY_NS as DAY_NS
from keelfs.core.inode.use_pages import day_at, day_of
from keelfs.core.model import Ino
from keelfs.core.snapshots.numbering import split
from keelfs.core.txn import ReadTxn


class UseMap:
    """Reads one volume's use map. An inode in a snapshot maps to its live inode. Methods raise CorruptState."""

    def __init__(self, txn: ReadTxn, volume: int) -> None:
        self._txn = txn
        self._volume = volume

    def day(self, ino: int) -> int:
        """Return the day on which the file was last read, or 0 if it never was."""
        return day_of(self._txn, self._volume, split(ino)[1])

    def read_ns(self, ino: int) -> int:
        """Return the end of the day (UTC) on which the file was last read, or 0 if it never was."""
        day = self.day(ino)
        return day and (day + 1) * DAY_NS

    def unrecorded(self, inodes: Iterable[int], wall_ns: int) -> tuple[Ino, ...]:
        """Return the files among `inodes` whose recorded day of last read is not the day of `wall_ns`.

        An inode in a snapshot is replaced by the number of its live inode.
        """
        today, live = day_at(wall_ns), sorted({split(ino)[1] for ino in inodes})
        return tuple([Ino(ino) for ino in live if self.day(ino) != today and self._is_file(ino)])

    def _is_file(self, ino: int) -> bool:
        value = self._txn.get(keys.inode(ino))
        return value is not None and (inode := codec.decode_inode(ino, value)).volume == self._volume and not inode.is_dir
