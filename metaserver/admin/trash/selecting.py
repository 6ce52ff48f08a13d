"""Finds the removed files that a restore asks for: the versions of its paths, and what was removed from their directories.

The trash has no index by path, so each of the two reads all of its names once. Removed hard links leave no name there, so
the requested trees are searched for the directories that have lost one. Memory is needed only for the matches.
"""

from __future__ import annotations

import errno
from collections import defaultdict
from collections.abc import AsyncIterator, Collection, Container, Iterator, Sequence
from typing import NamedTuple

from keelfs.base.paced import paced
from keelfs.core.access.grant import components
from keelfs.core.errors import FsError
from keelfs.core.footprint import find
from keelfs.core.inode.inode_flags import LOST_LINKS, TRASH, TRASHED
from keelfs.core.inode.permission import EXEC
from keelfs.core.model import DEPTH_MAX, DIRECTORY_TYPE, NAME_MAX, Inode
from keelfs.core.space import budgets
from keelfs.core.tree import directory, trash
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.access.trash_rights import TrashRights
from keelfs.metaserver.admin.trash import scanning
from keelfs.metaserver.admin.trash.former_paths import UNKNOWN, is_deleted, origin_of
from keelfs.metaserver.admin.trash.memory import Share


class Version(NamedTuple):
    """A file or directory that has or had a path. It is live, an entry of the trash, or a part of a removed tree.

    `turn` orders the removals, and is 0 for a live file. `above` is None for the top of a grant, or if the directory is gone.
    """

    inode: Inode
    name: bytes
    above: Version | None
    turn: int
    is_shown: bool

    def way(self) -> list[Version]:
        """Return the versions from the topmost one down to this one."""
        way = [self]
        while (above := way[-1].above) is not None:
            way.append(above)
        return way[::-1]


def turn_of(txn: ReadTxn, ino: int) -> int:
    """Return an entry's place in the order of the removals, or 0 if it is not in the trash."""
    removal = budgets.find(txn, ino)
    return 0 if removal is None else removal.turn


class Versions:
    """Resolves paths through live and removed directories."""

    def __init__(self, txn: ReadTxn, rights: TrashRights, memory: Share) -> None:
        self._txn = txn
        self._memory = memory
        self._rights = rights
        self._entries: dict[tuple[int, bytes], list[int]] = defaultdict(list)  # by former directory and name
        #: The entries whose directory is gone for good.
        self.homeless: list[Version] = []

    async def read(self, paths: Sequence[bytes], *, with_homeless: bool) -> None:
        """Read the entries of the trash that these paths may lead through."""
        txn, names = self._txn, {name for path in paths for name in components(path)}
        is_gone: dict[int, bool] = {}
        async for _, ino, _, label in paced(scanning.labels(txn, self._rights.top.volume)):
            parent, name = origin_of(txn, ino, label) if len(label) == NAME_MAX else trash.origin_of(label, None)
            if name in names:
                self._memory.hold(name)
                self._entries[parent, name].append(ino)
            if with_homeless or UNKNOWN in names:
                if parent not in is_gone:
                    self._memory.hold()
                    is_gone[parent] = is_deleted(txn, parent)
                if is_gone[parent] and (version := self._entry(ino, name, None)) is not None and version.is_shown:
                    self._memory.hold(name)
                    self.homeless.append(version)

    async def of(self, path: bytes) -> list[Version]:
        """Return what the user may see of the versions of a path, the newest removal first and the live file last."""
        names = components(path)[len(components(self._rights.top_path)) :]
        level = [Version(self._rights.top, b"", None, 0, is_shown=True)]
        for depth, name in enumerate(names):
            level = [child async for holder in paced(level) if holder.inode.is_dir for child in self._children(holder, name)]
            if depth == 1 and names[0] == UNKNOWN:
                level += [version for version in self.homeless if version.name == name]
        return sorted((version for version in level if version.is_shown), key=lambda version: -version.turn)

    def _children(self, holder: Version, name: bytes) -> Iterator[Version]:
        txn, rights = self._txn, self._rights
        if not holder.turn and not rights.permits(holder.inode, EXEC):
            raise FsError(errno.EACCES, "you may not search a directory of this path; check its mode and owner")
        present = directory.find(txn, holder.inode.ino, name[: NAME_MAX + 1])
        if present is not None and (inode := find(txn, present.ino)) is not None and not inode.flags & TRASH:
            is_shown = not holder.turn or (holder.is_shown and rights.may_list(holder.inode))
            yield Version(inode, name, holder, holder.turn, is_shown)
        yield from filter(None, [self._entry(ino, name, holder) for ino in self._entries.get((holder.inode.ino, name), ())])

    def _entry(self, ino: int, name: bytes, holder: Version | None) -> Version | None:
        inode = find(self._txn, ino)
        if inode is None or not inode.flags & TRASHED:
            return None
        return Version(inode, name, holder, turn_of(self._txn, ino), self._rights.shows(inode))


class Contents:
    """What was removed from some directories and from the live and removed directories below them.

    `entries` has the names in the trash by former directory. `subdirectories` has, by parent, the directories that lead to
    entries or to removed hard links, without being entries themselves.
    """

    def __init__(self, txn: ReadTxn, memory: Share) -> None:
        self._txn = txn
        self._memory = memory
        self.directories: set[int] = set()  # all that are named here, and those that were asked for
        self.entries: dict[int, list[scanning.Listed]] = defaultdict(list)
        self.subdirectories: dict[int, list[int]] = defaultdict(list)
        self._is_inside: dict[int, bool] = {}

    async def read(self, volume: int, tops: Collection[int]) -> None:
        """Raises FsError if the directories have too many entries."""
        trees = set(tops)
        async for entry in paced(scanning.labels(self._txn, volume)):
            if self._note(parent := trash.origin_of(entry.name, None)[0], tops):
                self.entries[parent].append(entry)
                self._memory.hold(entry.name)
                if entry.kind == DIRECTORY_TYPE:
                    trees.add(entry.ino)
        self.directories.update(trees)
        async for inode in self._below(trees):
            if inode.flags & LOST_LINKS:
                self._note(inode.ino, tops)

    async def _below(self, trees: set[int]) -> AsyncIterator[Inode]:
        """Yield the directories inside these ones, each once. It reads no file's inode, and lists no leaf of a tree."""
        pending, held = [*trees], len(trees)
        async for ino in paced(pending.pop() for _ in iter(pending.__len__, 0)):  # until none is left
            holder = find(self._txn, ino)
            unseen = 0 if holder is None else holder.nlink - 2  # its subdirectories
            async for entry in paced(scanning.listed(self._txn, ino) if unseen > 0 else ()):
                if entry.kind != DIRECTORY_TYPE:
                    continue
                if entry.ino not in trees and (inode := find(self._txn, entry.ino)) is not None and not inode.flags & TRASH:
                    yield inode
                    if inode.nlink > 2:
                        pending.append(inode.ino)
                    if len(pending) > held:
                        held += 1
                        self._memory.hold()
                if not (unseen := unseen - 1):
                    break

    def _note(self, ino: int, tops: Container[int]) -> bool:
        """Return whether a directory is at or below one of `tops`, and record the way there."""
        way: list[Inode] = []
        start = ino
        while ino not in self._is_inside:
            self._memory.hold()
            self._is_inside[ino] = ino in tops
            if (inode := find(self._txn, ino)) is not None and len(way) <= DEPTH_MAX:
                way.append(inode)
                ino = trash.former_parent(self._txn, inode)
        is_inside = self._is_inside[ino]
        for inode in reversed(way):
            if is_inside and not inode.flags & TRASHED:
                self.subdirectories[inode.parent].append(inode.ino)
                self.directories.add(inode.ino)
            is_inside = self._is_inside[inode.ino] = is_inside or inode.ino in tops
        return self._is_inside[start]
