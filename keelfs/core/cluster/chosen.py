"""Selects the data that is copied to a mirror's own store: all files, some volumes, or some directory trees.

A *choice* is a tuple of strings, each either VOLUME or VOLUME/INODE. The second form selects a directory, even after a rename.
An empty choice selects everything. A file is below a directory if any of its names is, so an orphan is below no directory. A
file with too many hard links to check all its ancestors is always copied.

A file also counts as below a directory if it is there in a snapshot. The search for ancestors follows both live parents and the
parents that any snapshot has saved. That may copy too much, but never too little.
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
    return Coverage.SOME if any(selector.partition("/")[0] == volume for selector in choice) else Coverage.NONE


def directories(choice: Sequence[str]) -> dict[str, int]:
    """Map each VOLUME/INODE string of a choice to its inode number. Raises ValueError."""
    return {selector: int(selector.partition("/")[2]) for selector in choice if "/" in selector}


class Chosen:
    """Evaluates a choice against a state, which must not change while this object is in use.

    Snapshots with numbers from `since` on are included. If `since` is None, snapshots are ignored.
    """

    def __init__(self, txn: ReadTxn, choice: Sequence[str], since: int | None = 0) -> None:
        self._since = since
        self._txn = txn
        self._choice = choice
        self._coverage: dict[int, Coverage] = {}
        self._below = dict.fromkeys(directories(choice).values(), True)  # caches the answers of `has_directory`

    def saved_inode(self, ino: int) -> Inode | None:
        """Return a snapshot's saved version of an inode that has since been changed or removed, or None if there is none."""
        value = next(self._saved(keys.inode(ino)), None)
        return None if value is None else codec.decode_inode(ino, value)

    def has(self, inode: Inode) -> bool:
        """Whether this file's data is copied."""
        if not self._choice:
            return True
        coverage = self.volume_coverage(inode.volume)
        if coverage is not Coverage.SOME:
            return coverage is Coverage.ALL
        if inode.nlink > ancestors.REACH and not inode.is_dir:
            return True
        limit = len(self._below) + ancestors.REACH
        parents = chain(ancestors.parents_of(self._txn, inode), self._saved_parents(inode.ino))
        return any(
            count > ancestors.REACH or len(self._below) > limit or self.has_directory(parent)
            for count, parent in enumerate(parents)
        )

    def volume_coverage(self, volume: int) -> Coverage:
        """Return how much of a volume is chosen."""
        if volume not in self._coverage:
            value = self._txn.get(keys.volume(volume))
            self._coverage[volume] = (
                Coverage.NONE if value is None else of_volume(self._choice, codec.decode_volume(volume, value).name)
            )
        return self._coverage[volume]

    def has_directory(self, ino: int) -> bool:
        """Whether a directory is chosen or below a chosen one. False if neither the live state nor a snapshot has it."""
        children = {ino: 0}  # maps each visited directory to the child from which the walk reached it
        pending = [ino]
        while pending:
            directory = pending.pop()
            if self._below.get(directory):
                while directory := children[directory]:
                    self._below[directory] = True
                return True
            if directory and directory not in self._below:
                value = self._txn.get(keys.inode(directory))
                live_parent = 0 if value is None else codec.inode_parent(value)
                new_parents = {live_parent, *self._saved_parents(directory)} - children.keys()
                children |= dict.fromkeys(new_parents, directory)
                pending += new_parents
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
