"""Lets a mount open a file for reading without waiting for the metadata service (docs/concepts/leases.md, "Cached opens").

An open needs no request if the file's attributes are cached, and either the kernel has the file's pages or OpenCache has its
chunk map. LateHolds reports such an open to the service only if the file stays open. The service then *holds* the file: it does
not free the inode while it is open.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from keelfs.base.bounded import Recent
from keelfs.base.clock import Alarm
from keelfs.client.files.open_files import OpenFile
from keelfs.objects.slices import ChunkMap

#: A cached open is always reported to the service if the file stays open this long. The report can come after half that time.
HOLD_AFTER_S: Final = 0.01
_FILES_MAX: Final = 160_000  # about 600 bytes each
_EXTENTS_MAX: Final = 2


class OpenCacheEntry(NamedTuple):
    """What a cached open needs to know about a file. `first` is the map of chunk 0 at `data_version`, if that map is small."""

    data_version: int
    first: ChunkMap | None


class OpenCache:
    """Caches what opens need. An entry is valid until the file is invalidated."""

    def __init__(self) -> None:
        self._files: Recent[int, OpenCacheEntry] = Recent(_FILES_MAX)
        self.get, self.drop, self.clear = self._files.get, self._files.drop, self._files.clear

    def put(self, ino: int, data_version: int, first: ChunkMap | None = None) -> None:
        """Cache a file's data version and first chunk map, from an answer of the service.

        The file must still have a name, and the caller must check that no invalidation has overtaken the answer.
        """
        self._files.put(ino, OpenCacheEntry(data_version, _if_small(first)))

    def update(self, ino: int, data_version: int, first: ChunkMap | None) -> None:
        """Store a file's latest map when it is closed, because compaction changes maps without an invalidation."""
        entry = self.get(ino)
        if entry is not None and first is not None and first is not entry.first:
            self._files.put(ino, OpenCacheEntry(data_version, _if_small(first)))


def _if_small(first: ChunkMap | None) -> ChunkMap | None:
    return None if first is None or first.inline or len(first.extents) > _EXTENTS_MAX else first


class LateHolds:
    """The files with a cached open, which the service does not hold yet.

    Use `async with` around a change that may remove a file's last name. The service waits for other mounts to report their
    cached opens, but not for the mount that makes the change. So it could free a file that is open here. To prevent that, the
    context sends the reports first, and disables cached opens until the change is answered.
    """

    def __init__(self, after_s: float) -> None:
        self.on_due: Callable[[OpenFile], asyncio.Task[object]]  # starts the request that reports a file as open
        self._after_s = after_s
        self._alarm = Alarm(self._tick)
        self._due: list[OpenFile] = []
        self.files: dict[OpenFile, asyncio.Task[object] | None] = {}  # each file's report, or None if it is not sent yet
        self.removals = 0  # in-flight changes that may remove a file's last name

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
        """Report the files that have stayed open since the last tick.

        Files that were opened since then are skipped. Otherwise a program that opens many files briefly would cause a report at
        every tick.
        """
        for file in self._due:
            if file in self.files and self.files[file] is None:
                self.files[file] = self.on_due(file)
        self._wait_for([file for file, task in self.files.items() if task is None])

    def remove(self, file: OpenFile) -> None:
        """Forget a file that is closed, or whose request has been answered."""
        self.files.pop(file, None)

    def report(self) -> None:
        """Report all unreported files to the service now."""
        self._alarm.cancel()
        for file in [file for file, task in self.files.items() if task is None]:
            self.files[file] = self.on_due(file)

    def reported(self) -> Awaitable[object]:
        """Report all holds, and return an awaitable that completes when the service has them. `files` must not be empty."""
        self.report()
        return asyncio.wait([task for task in self.files.values() if task is not None])
