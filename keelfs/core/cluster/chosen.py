"""Selects the data that a mirror's own store gets: that of all files, of some volumes, or of the files below some directories.

A choice is a tuple of strings: VOLUME, or VOLUME/INODE for a directory, which stays chosen if it is renamed or moved. An empty
choice means everything. A file is below a directory if any of its names is. A file without a name is below none. One with
names in more directories than one walk reaches is always copied.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence

from keelfs.core import codec, keys
from keelfs.core.inode import ancestors
from keelfs.core.model import Inode
from keelfs.core.txn import ReadTxn


class Part(enum.Enum):
    """How much of a volume is chosen."""

    NONE = 0
    SOME = 1
    ALL = 2


def of_volume(choice: Sequence[str], volume: str) -> Part:
    if not choice or volume in choice:
        return Part.ALL
    return Part.SOME if any(one.partition("/")[0] == volume for one in choice) else Part.NONE


def directories(choice: Sequence[str]) -> dict[str, int]:
    """The inodes of the chosen directories, by their strings in the choice. Raises ValueError."""
    return {one: int(one.partition("/")[2]) for one in choice if "/" in one}


class Chosen:
    """A choice evaluated on one state, which may not change meanwhile."""

    def __init__(self, txn: ReadTxn, choice: Sequence[str]) -> None:
        self._txn = txn
        self._choice = choice
        self._parts: dict[int, Part] = {}
        self._below = dict.fromkeys(
            directories(choice).values(), True
        )  # directory -> whether it is chosen or below a chosen one

    def has(self, inode: Inode) -> bool:
        """Whether this file's data is copied."""
        if not self._choice:
            return True
        part = self.part(inode.volume)
        if part is not Part.SOME:
            return part is Part.ALL
        if inode.nlink > ancestors.REACH and not inode.is_dir:
            return True
        limit = len(self._below) + ancestors.REACH
        return any(len(self._below) > limit or self.has_directory(one) for one in ancestors.parents_of(self._txn, inode))

    def part(self, volume: int) -> Part:
        if volume not in self._parts:
            value = self._txn.get(keys.volume(volume))
            self._parts[volume] = (
                Part.NONE if value is None else of_volume(self._choice, codec.decode_volume(volume, value).name)
            )
        return self._parts[volume]

    def has_directory(self, ino: int) -> bool:
        """Whether a directory is chosen or below a chosen one. False if it no longer exists."""
        passed = []
        while ino and ino not in self._below:
            passed.append(ino)
            value = self._txn.get(keys.inode(ino))
            ino = codec.decode_inode(ino, value).parent if value is not None else 0
        found = self._below.get(ino, False)
        self._below.update(dict.fromkeys(passed, found))
        return found
