"""Finds the paths of many directories for display, without blocking the event loop.

An inode does not know its name, so a name is found by listing the parent directory. Each directory is listed once for all names
needed from it, a page at a time, and the results are cached. The state may change meanwhile: a directory that is renamed or
removed during the search may get an empty path. A very deep directory also gets an empty path, so that clients cannot make the
search arbitrarily expensive.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterable
from typing import Final

from keelfs.base.paced import paced
from keelfs.core import reads
from keelfs.core.errors import FsError
from keelfs.core.tree import directory
from keelfs.core.txn import ReadTxn

PAGE: Final = 1000
_SHORT_PAGE: Final = 50
_PATH_BYTES_MAX: Final = 4096
_DEPTH_MAX: Final = _PATH_BYTES_MAX // 2
_LIMITED_DEPTH_MAX: Final = 64
_REMOVED: Final = -1


class DirectoryPaths:
    """Finds the paths of directories. Use an instance for one request only, because its cached names become stale.

    Once the instance has read about `entries_max` directory entries, it searches only the beginning of each directory. Passing
    `entries_max` also lowers the maximum depth.
    """

    def __init__(self, txn: ReadTxn, guesses: dict[int, bytes] | None = None, *, entries_max: int = sys.maxsize) -> None:
        """`guesses` caches directories' names across requests. Its names are tried first, and new ones are added to it."""
        self._txn = txn
        self._entries_left = entries_max
        self._depth_max = _DEPTH_MAX if entries_max == sys.maxsize else _LIMITED_DEPTH_MAX
        self._guesses = {} if guesses is None else guesses
        self._names: dict[int, tuple[int, bytes]] = {}  # directory -> (parent, or 0 for a root; name in the parent)

    async def of(self, directories: Iterable[int]) -> dict[int, bytes]:
        """Return each directory's path from its volume's root, by inode number. The root itself has the path "/"."""
        inos = list(directories)
        level = set(inos)
        async for _ in paced(range(self._depth_max + 1)):
            level = await self._look_up(level - self._names.keys())
            if not level:
                break
        return {ino: self._path(ino) async for ino in paced(inos)}

    async def _look_up(self, directories: set[int]) -> set[int]:
        """Find the names of directories, and return their parents."""
        by_parent: dict[int, set[int]] = {}
        for ino in directories:
            parent = self._parent_of(ino)
            self._names[ino] = (parent, b"")
            if parent > 0:
                by_parent.setdefault(parent, set()).add(ino)
        async for parent, children in paced(list(by_parent.items())):
            await self._find_names(parent, children)
        return set(by_parent)

    def _parent_of(self, ino: int) -> int:
        """Return the parent directory, 0 for a volume's root, or _REMOVED for a directory that has been removed."""
        try:
            inode = reads.getattr(self._txn, ino)
            return inode.parent or (0 if reads.volume(self._txn, inode.volume).root == ino else _REMOVED)
        except FsError:
            return _REMOVED

    async def _find_names(self, parent: int, children: set[int]) -> None:
        for ino in children & self._guesses.keys():
            if (entry := directory.find(self._txn, parent, self._guesses[ino])) is not None and entry.ino == ino:
                children.discard(ino)
                self._names[ino] = (parent, self._guesses[ino])
        after = 0
        while children:
            try:
                page = reads.readdir(self._txn, parent, after, PAGE if self._entries_left > 0 else _SHORT_PAGE)
            except FsError:
                return  # removed meanwhile
            for name, cookie, dentry, _ in page.entries:
                after = cookie
                if dentry.ino in children:
                    children.discard(dentry.ino)
                    self._names[dentry.ino] = (parent, name)
                    self._guesses[dentry.ino] = name
            self._entries_left -= len(page.entries)
            if page.eof or self._entries_left <= 0:
                return
            await asyncio.sleep(0)

    def _path(self, ino: int) -> bytes:
        parts: list[bytes] = []
        parent, name = self._names[ino]
        size = 0
        while parent:
            if not name or (size := size + 1 + len(name)) > _PATH_BYTES_MAX:
                return b""
            parts.append(name)
            parent, name = self._names.get(parent, (_REMOVED, b""))
        return b"/" + b"/".join(reversed(parts))
