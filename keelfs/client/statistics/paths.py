"""Finds the paths of inodes for `keelfs client profile` and `keelfs client log`.

It uses only what the mount already knows: the requests that it has seen, and the directory cache. So it costs nothing while
nobody asks, recalls no lease, and works while the servers are away. An inode without a known name is shown as `[inode N]`.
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
_DEPTH_MAX: Final = 256  # names from different times can form a cycle
_PIECE: Final = 2000  # directory entries between two turns of the event loop
_UNKNOWN: Final = (0, b"")


class InodePaths:
    """The names that one reader has needed so far."""

    def __init__(self, mountpoint: Path | str, root: int, dirs: DirCache) -> None:
        self._mountpoint = os.fsencode(mountpoint)
        self._root = root
        self._dirs = dirs
        self._places: Recent[int, tuple[int, bytes]] = Recent(_NAMES_MAX)  # inode -> parent, name

    def learn(self, sample: RequestSample) -> None:
        """Note the name that a request has found or given."""
        if sample.found and sample.name not in (b".", b".."):
            self._places.put(sample.found, (sample.ino, sample.name))
        elif sample.target is not None and not sample.errno:
            directory = self._dirs.get(sample.target[0])
            if directory is not None and (item := directory.names.get(sample.target[1])) is not None:
                self._places.put(item.ino, sample.target)

    async def search(self, inodes: Iterable[int]) -> None:
        """Look for missing names of these inodes and their ancestors. This reads the whole directory cache, once per inode."""
        tops = {self._walk(ino)[0] for ino in set(inodes)}
        missing = {ino for ino in tops if ino != self._root and self._places.get(ino) is None}
        if not missing:
            return
        found: dict[int, tuple[int, bytes]] = {}
        entries = self._dirs.places()
        while piece := list(islice(entries, _PIECE)):
            found.update({ino: (parent, name) for ino, parent, name, is_dir in piece if is_dir or ino in missing})
            await asyncio.sleep(0)
        for ino in missing:
            while ino and ino != self._root and self._places.get(ino) is None:
                place = found.get(ino, _UNKNOWN)
                self._places.put(ino, place)
                ino = place[0]

    async def find_anew(self, ino: int) -> str:
        """Forget all names, and search for the path of one inode. For a caller that sees no renames."""
        self._places = Recent(_NAMES_MAX)
        await self.search([ino])
        return self.of(ino)

    def of(self, ino: int, name: bytes = b"") -> str:
        """The path of an inode, or of a name in it."""
        top, names = self._walk(ino)
        names.append(self._mountpoint if top == self._root else b"[inode %d]" % top)
        names.reverse()
        return os.fsdecode(b"/".join([*names, name] if name else names))

    def _walk(self, ino: int) -> tuple[int, list[bytes]]:
        """The highest known ancestor, and the names up to it."""
        names: list[bytes] = []
        while ino != self._root and len(names) < _DEPTH_MAX:
            parent, name = self._places.get(ino) or _UNKNOWN
            if not parent:
                break
            names.append(name)
            ino = parent
        return ino, names
