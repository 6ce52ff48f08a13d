"""Lets a mount open a file for reading without waiting for the metadata service (docs/concepts/leases.md, "Cached opens").

A file needs no request if its attributes are cached, and either the kernel has its pages or OpenCache has its map. LateHolds
tells the service of such an open only if it lasts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from keelfs.base.bounded import Recent
from keelfs.base.clock import Alarm
from keelfs.client.files.open_files import OpenFile
from keelfs.objects.slices import ChunkMap

#: An open that lasts this long is reported. One that lasts half as long may be.
HOLD_AFTER_S: Final = 0.01
_FILES_MAX: Final = 160_000  # about 600 bytes each
_EXTENTS_MAX: Final = 2


class Described(NamedTuple):
    """What the service said about a file. `first`: the map of chunk 0 at `data_version`, if it is small."""

    data_version: int
    first: ChunkMap | None


class OpenCache:
    """Caches what opens need. An entry is valid until the file is invalidated."""

    def __init__(self) -> None:
        self._files: Recent[int, Described] = Recent(_FILES_MAX)
        self.get, self.drop, self.clear = self._files.get, self._files.drop, self._files.clear

    def put(self, ino: int, data_version: int, first: ChunkMap | None = None) -> None:
        """Cache the service's description of a file that has a name. No invalidation may have overtaken the answer."""
        self._files.put(ino, Described(data_version, _kept(first)))

    def update(self, ino: int, data_version: int, first: ChunkMap | None) -> None:
        """Keep the map with which a file is closed. Compaction changes maps without an invalidation."""
        known = self.get(ino)
        if known is not None and first is not None and first is not known.first:
            self._files.put(ino, Described(data_version, _kept(first)))


def _kept(first: ChunkMap | None) -> ChunkMap | None:
    return None if first is None or first.inline or len(first.extents) > _EXTENTS_MAX else first


class LateHolds:
    """The open files that the service does not hold yet.

    Use `async with` around a change that may leave a file without a name. The service does not wait for the reports of a
    change's author. So this sends them first, and every open asks until the change has its answer."""

    def __init__(self, after_s: float) -> None:
        self.on_due: Callable[[OpenFile], asyncio.Task[object]]  # starts the request for a file
        self._after_s = after_s
        self._alarm = Alarm(self._tick)
        self._due: list[OpenFile] = []
        self.files: dict[OpenFile, asyncio.Task[object] | None] = {}  # with the request, once it is sent
        self.removals = 0  # such changes that are under way

    async def __aenter__(self) -> None:
        self.removals += 1
        if self.files:
            try:
                await self.reported()
            except BaseException:
                self.removals -= 1
                raise

    async def __aexit__(self, *_: object) -> None:
        self.removals -= 1

    def add(self, file: OpenFile) -> None:
        self.files.setdefault(file)
        if not self._after_s:
            self.report()
        elif not self._alarm.is_set:
            self._wait_for([file])

    def _wait_for(self, files: list[OpenFile]) -> None:
        self._due = files
        if files:
            self._alarm.set(self._after_s / 2)

    def _tick(self) -> None:
        """Report the files that have been open since the last tick. A busy reader always has some file open."""
        for file in self._due:
            if file in self.files and self.files[file] is None:
                self.files[file] = self.on_due(file)
        self._wait_for([file for file, task in self.files.items() if task is None])

    def remove(self, file: OpenFile) -> None:
        """Forget a file that is closed, or whose request has been answered."""
        self.files.pop(file, None)

    def report(self) -> None:
        """Send the requests now."""
        self._alarm.cancel()
        for file in [file for file, task in self.files.items() if task is None]:
            self.files[file] = self.on_due(file)

    def reported(self) -> Awaitable[object]:
        """Report the holds, of which there must be some. The result completes when the service has all of them."""
        self.report()
        return asyncio.wait([task for task in self.files.values() if task is not None])
