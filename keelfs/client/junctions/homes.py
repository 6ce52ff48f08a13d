"""Remembers the volume of every inode that was seen below a junction.

An entry stays until another volume gets its number, because a program may keep an inode number indefinitely. Neighboring
numbers share a bitmap, so that 100 million files take about 50 MB.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from keelfs.core.snapshots.namespace import INO_BITS

_SHIFT: Final = 10
BITMAP_BYTES: Final = (1 << _SHIFT) // 8
_LOW: Final = (1 << _SHIFT) - 1
#: Masks out the snapshot's part of an inode number, because an inode of a snapshot is in the same volume as the live inode.
_LIVE: Final = (1 << INO_BITS) - 1
#: A range of inode numbers has one bitmap for each volume. With more bitmaps than this, the range also gets a table from inode
#: to volume, so that they need not be searched. The table is then about as large as the bitmaps.
_SEARCHED_MAX: Final = 32


def range_of(ino: int) -> int:
    """Return the number of the range that contains an inode. One bitmap covers one range."""
    return (ino & _LIVE) >> _SHIFT


class Homes[T]:
    """Maps each inode to its *home* volume, or to `default` if the inode was never added.

    `add` and `remove` call `on_change` with the arguments that `restore` needs to rebuild the changed bitmap.
    """

    def __init__(self, default: T, on_change: Callable[[T, int, int], None]) -> None:
        self._on_change = on_change
        self._default = default
        self._bitmaps: dict[int, dict[T, int]] = {}
        self._tables: dict[int, list[T]] = {}

    def add(self, ino: int, home: T) -> None:
        number = range_of(ino)
        bitmaps = self._bitmaps.setdefault(number, {})
        bitmap = bitmaps[home] = bitmaps.get(home, 0) | 1 << (ino & _LOW)
        if number in self._tables:
            self._tables[number][ino & _LOW] = home
        self._on_change(home, number, bitmap)

    def remove(self, ino: int) -> None:
        """Map an inode that was added to `default` again."""
        number, bit = range_of(ino), 1 << (ino & _LOW)
        if number in self._tables:
            self._tables[number][ino & _LOW] = self._default
        bitmaps = self._bitmaps[number]
        for home in [home for home, bits in bitmaps.items() if bits & bit]:
            bitmaps[home] ^= bit
            self._on_change(home, number, bitmaps[home])

    def restore(self, home: T, number: int, bitmap: int) -> None:
        self._bitmaps.setdefault(number, {})[home] = bitmap
        self._tables.pop(number, None)

    def of(self, ino: int) -> T:
        if bitmaps := self._bitmaps.get(range_of(ino)):
            if len(bitmaps) > _SEARCHED_MAX:
                return self._table(range_of(ino))[ino & _LOW]
            for home, bits in bitmaps.items():
                if bits >> (ino & _LOW) & 1:
                    return home
        return self._default

    def _table(self, number: int) -> list[T]:
        if number not in self._tables:
            table = self._tables[number] = [self._default] * (_LOW + 1)
            for home, bits in self._bitmaps[number].items():
                while bits:
                    highest = bits.bit_length() - 1
                    table[highest] = home
                    bits ^= 1 << highest
        return self._tables[number]
