"""Finds the paths of many directories for display, without blocking the event loop.

An inode does not know its name, so a name is found by listing the directory above. Each directory is listed once for all names
needed from it, a page at a time, and the results are cached. The state may change meanwhile: a directory that is renamed or
removed during the search may get an empty path. So does one that is too deep, because clients decide how deep a tree is.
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
_FEW: Final = 50
_PATH_BYTES_MAX: Final = 4096
_DEPTH_MAX: Final = _PATH_BYTES_MAX // 2
_LIMITED_DEPTH_MAX: Final = 64
_NOWHERE: Final = -1


class DirectoryPaths:
    """Finds directories' paths for one request; its cached names may become outdated. After it has read about `entries_max`
    entries, it looks only at the beginning of each directory. With that limit, it also climbs fewer levels."""

    def __init__(self, txn: ReadTxn, guesses: dict[int, bytes] | None = None, *, entries_max: int = sys.maxsize) -> None:
        """`guesses`: names that earlier requests have found, by directory. They are checked first, and new ones are added."""
        self._txn = txn
        self._entries_left = entries_max
        self._depth_max = _DEPTH_MAX if entries_max == sys.maxsize else _LIMITED_DEPTH_MAX
        self._guesses = {} if guesses is None else guesses
        self._names: dict[int, tuple[int, bytes]] = {}  # directory -> the one above it, 0 = none; its name there

    async def of(self, directories: Iterable[int]) -> dict[int, bytes]:
        """The path of each from its volume's root, "/" for the root itself."""
        wanted = list(directories)
        level = set(wanted)
        async for _ in paced(range(self._depth_max + 1)):
            level = await self._look_up(level - self._names.keys())
            if not level:
                break
        return {ino: self._path(ino) async for ino in paced(wanted)}

    async def _look_up(self, directories: set[int]) -> set[int]:
        """Find the names of directories, and return their parents."""
        below: dict[int, set[int]] = {}
        for ino in directories:
            parent = self._above(ino)
            self._names[ino] = (parent, b"")
            if parent > 0:
                below.setdefault(parent, set()).add(ino)
        async for parent, children in paced(list(below.items())):
            await self._name(parent, children)
        return set(below)

    def _above(self, ino: int) -> int:
        """The parent directory; 0 for a volume's root, _NOWHERE for a directory that has been removed."""
        try:
            inode = reads.getattr(self._txn, ino)
            return inode.parent or (0 if reads.volume(self._txn, inode.volume).root == ino else _NOWHERE)
        except FsError:
            return _NOWHERE

    async def _name(self, parent: int, children: set[int]) -> None:
        for ino in children & self._guesses.keys():
            if (entry := directory.find(self._txn, parent, self._guesses[ino])) is not None and entry.ino == ino:
                children.discard(ino)
                self._names[ino] = (parent, self._guesses[ino])
        after = 0
        while children:
            try:
                page = reads.readdir(self._txn, parent, after, PAGE if self._entries_left > 0 else _FEW)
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
        (parent, name), size = self._names[ino], 0
        while parent:
            if not name or (size := size + 1 + len(name)) > _PATH_BYTES_MAX:
                return b""
            parts.append(name)
            parent, name = self._names.get(parent, (_NOWHERE, b""))
        return b"/" + b"/".join(reversed(parts))
