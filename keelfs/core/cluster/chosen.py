"""Selects the data that a mirror's own store gets: that of all files, of some volumes, or of the files below some directories.

A choice is a tuple of strings: VOLUME, or VOLUME/INODE for a directory, which stays chosen if it is renamed or moved. An empty
choice means everything. A file is below a directory if any of its names is. A file without a name is below none. One with
names in more directories than one walk reaches is always copied.

What a snapshot has below a directory counts as below it too. The walk follows the saved parents besides the live ones,
whichever snapshots they belong to. That may copy too much, but never too little.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator, Sequence
from itertools import chain

from keelfs.core import codec, keys
from keelfs.core.inode import ancestors
from keelfs.core.model import Inode
from keelfs.core.snapshots import history
from keelfs.core.txn import ReadTxn


class Coverage(enum.Enum):
    """How much of a volume is chosen."""

    NONE = 0
    SOME = 1
    ALL = 2


def of_volume(choice: Sequence[str], volume: str) -> Coverage:
    if not choice or volume in choice:
        return Coverage.ALL
    return Coverage.SOME if any(one.partition("/")[0] == volume for one in choice) else Coverage.NONE


def directories(choice: Sequence[str]) -> dict[str, int]:
    """The inodes of the chosen directories, by their strings in the choice. Raises ValueError."""
    return {one: int(one.partition("/")[2]) for one in choice if "/" in one}


class Chosen:
    """A choice evaluated on one state, which may not change meanwhile. Snapshots count from the number `since` on, and with
    None not at all."""

    def __init__(self, txn: ReadTxn, choice: Sequence[str], since: int | None = 0) -> None:
        self._since = since
        self._txn = txn
        self._choice = choice
        self._parts: dict[int, Coverage] = {}
        self._below = dict.fromkeys(directories(choice).values(), True)  # the known answers of `has_directory`

    def saved_inode(self, ino: int) -> Inode | None:
        """An inode as a snapshot has it, if it has changed since. It may be gone."""
        value = next(self._saved(keys.inode(ino)), None)
        return None if value is None else codec.decode_inode(ino, value)

    def has(self, inode: Inode) -> bool:
        """Whether this file's data is copied."""
        if not self._choice:
            return True
        part = self.part(inode.volume)
        if part is not Coverage.SOME:
            return part is Coverage.ALL
        if inode.nlink > ancestors.REACH and not inode.is_dir:
            return True
        limit = len(self._below) + ancestors.REACH
        parents = chain(ancestors.parents_of(self._txn, inode), self._saved_parents(inode.ino))
        return any(
            count > ancestors.REACH or len(self._below) > limit or self.has_directory(one) for count, one in enumerate(parents)
        )

    def part(self, volume: int) -> Coverage:
        if volume not in self._parts:
            value = self._txn.get(keys.volume(volume))
            self._parts[volume] = (
                Coverage.NONE if value is None else of_volume(self._choice, codec.decode_volume(volume, value).name)
            )
        return self._parts[volume]

    def has_directory(self, ino: int) -> bool:
        """Whether a directory is chosen or below a chosen one. False if neither the live state nor a snapshot has it."""
        children, pending = {ino: 0}, [ino]  # by directory: the one from which the walk came
        while pending:
            at = pending.pop()
            if self._below.get(at):
                while at := children[at]:
                    self._below[at] = True
                return True
            if at and at not in self._below:
                value = self._txn.get(keys.inode(at))
                new = {0 if value is None else codec.inode_parent(value), *self._saved_parents(at)} - children.keys()
                children |= dict.fromkeys(new, at)
                pending += new
        self._below |= dict.fromkeys(children, False)
        return False

    def _saved_parents(self, ino: int) -> Iterator[int]:
        if self._since is None or self._txn.get(keys.history(ino)) is None:
            return
        yield from set(map(codec.inode_parent, self._saved(keys.inode(ino))))
        for key, _ in self._txn.scan(keys.versions_of_all(keys.links(ino))):
            yield keys.number_at(keys.of_version(key)[0], 9)

    def _saved(self, key: bytes) -> Iterator[bytes]:
        if self._since is not None:
            pairs = self._txn.scan(keys.versions(key), keys.version(key, max(self._since - 1, 0)))
            yield from filter(None, (history.saved_value(value) for _, value in pairs))
