"""Finds the paths of inodes for `keelfs client profile` and `keelfs client log`.

It uses only what the mount already knows: the requests that it has seen, and the directory cache. So it costs nothing while
unused, recalls no lease, and works while the servers are unreachable. An inode without a known name is shown as `[inode N]`.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterable
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Final

from keelfs.base.bounded import Recent
from keelfs.client.statistics.meter import RequestSample

if TYPE_CHECKING:
    from keelfs.client.cache.dir_cache import DirCache

_NAMES_MAX: Final = 100_000
_DEPTH_MAX: Final = 256  # bounds the walk to the root, because names learned at different times can form a cycle
_PIECE: Final = 2000  # directory entries scanned per iteration of the event loop
_UNKNOWN: Final = (0, b"")


class InodePaths:
    """Resolves inodes to paths for one reader, and caches the names that it has needed."""

    def __init__(self, mountpoint: Path | str, root: int, dirs: DirCache) -> None:
        self._mountpoint = os.fsencode(mountpoint)
        self._root = root
        self._dirs = dirs
        self._places: Recent[int, tuple[int, bytes]] = Recent(_NAMES_MAX)  # inode -> parent, name

    def learn(self, sample: RequestSample) -> None:
        """Record the name that a request has looked up, created or renamed."""
        if sample.found and sample.name not in (b".", b".."):
            self._places.put(sample.found, (sample.ino, sample.name))
        elif sample.target is not None and not sample.errno:
            directory = self._dirs.get(sample.target[0])
            if directory is not None and (item := directory.names.get(sample.target[1])) is not None:
                self._places.put(item.ino, sample.target)

    async def search(self, inodes: Iterable[int]) -> None:
        """Find the missing names of these inodes and their ancestors.

        This scans the whole directory cache, so each inode is searched for only once.
        """
        tops = {self._walk(ino)[0] for ino in set(inodes)}
        missing = {ino for ino in tops if ino != self._root and self._places.get(ino) is None}
        if not missing:
            return
        candidates: dict[int, tuple[int, bytes]] = {}
        entries = self._dirs.places()
        while piece := list(islice(entries, _PIECE)):
            candidates.update({ino: (parent, name) for ino, parent, name, is_dir in piece if is_dir or ino in missing})
            await asyncio.sleep(0)
        for ino in missing:
            while ino and ino != self._root and self._places.get(ino) is None:
                place = candidates.get(ino, _UNKNOWN)
                self._places.put(ino, place)
                ino = place[0]

    async def find_current(self, ino: int) -> str:
        """Clear the cached names, and return the path of an inode. This is for callers that do not pass renames to `learn`."""
        self._places = Recent(_NAMES_MAX)
        await self.search([ino])
        return self.of(ino)

    def of(self, ino: int, name: bytes = b"") -> str:
        """Return the path of an inode, or of the entry `name` in that directory."""
        top, names = self._walk(ino)
        names.append(self._mountpoint if top == self._root else b"[inode %d]" % top)
        names.reverse()
        return os.fsdecode(b"/".join([*names, name] if name else names))

    def _walk(self, ino: int) -> tuple[int, list[bytes]]:
        """Return the highest known ancestor of an inode, and the names on the way to it, bottom up."""
        names: list[bytes] = []
        while ino != self._root and len(names) < _DEPTH_MAX:
            parent, name = self._places.get(ino) or _UNKNOWN
            if not parent:
                break
            names.append(name)
            ino = parent
        return ino, names
