"""Handles the end of a watch: from then on, an inode, its entries and their inodes may change without notice.

The mount forgets their names and attributes, but keeps their data. The next open of a closed file compares its version. An open
file is read without a request, so the mount asks for a watch on it now, and acknowledges only when it has compared that too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Sequence
from typing import Final

from keelfs.base.errors import FsError
from keelfs.client.attr import parent_of
from keelfs.client.files.metadata_cache import MetadataCache
from keelfs.client.files.open_files import OpenFile
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.lease_times import CACHED_S

#: The longest wait for an open file's version. After that its pages are dropped, because other mounts' changes are waiting.
_COMPARE_S: Final = 1.0


class EndedWatches:
    def __init__(self, cache: MetadataCache) -> None:
        self._cache = cache
        self._ended: set[int] = set()  # by the frame that is being delivered
        self._forgotten: list[int] = []  # the inodes that those watches covered
        cache.meta.events.notification.subscribe(self._notified)
        cache.meta.events.in_effect.subscribe(self._in_effect)

    def _notified(self, notification: pb.Notification) -> None:
        if notification.HasField("watch_ended"):
            if not self._ended:  # a client that does not acknowledge never calls `_in_effect`
                asyncio.get_running_loop().call_soon(self._finish)
            self._ended.add(notification.watch_ended.ino)
            self._forgotten += self._cache.forget(notification.watch_ended)

    def _in_effect(self, notifications: Sequence[pb.Notification]) -> Awaitable[None] | None:
        finishing = self._finish()
        return None if finishing is None else _completion(finishing)

    def _finish(self) -> asyncio.Task[object] | None:
        """Do the part that visits all open files, once for a whole frame. Returns what the acknowledgement must wait for."""
        ended, forgotten, self._ended, self._forgotten = self._ended, self._forgotten, set(), []
        if not ended:
            return None
        files = [file for file in self._cache.files.values() if file.ino in ended or parent_of(file.attr) in ended]
        return self._cache.start_now(self._update(forgotten, files), "updating the caches after the end of a watch")

    async def _update(self, forgotten: list[int], files: list[OpenFile]) -> None:
        cache = self._cache
        # The servers presume cached opens only until the acknowledgement (invariant L6).
        if not cache.late_holds.files.keys().isdisjoint(files):
            cache.late_holds.report()
        holds = [request for file in files if (request := cache.late_holds.files.get(file)) is not None]
        expiring = cache.start_now(cache.expire_attributes(forgotten), "invalidating the kernel's cache")
        await watch_again(cache, [file for file in files if not file.has_own_watch])
        if expiring is not None:
            await asyncio.wait([expiring], timeout=CACHED_S)  # by then they have expired by themselves
        if holds:
            await asyncio.wait(holds)


async def watch_again(cache: MetadataCache, files: Sequence[OpenFile]) -> None:
    """Get a watch on each of these open files, and drop the kernel's pages of those that have changed without one."""
    for file in files:
        file.stale = True
    if cache.kernel is None:  # every read comes here, and checks `stale`
        return
    old_sizes = {file: cache.shown_size(file.ino) for file in files}

    def drop_pages(file: OpenFile) -> None:
        if (old_size := old_sizes.pop(file, None)) is not None and cache.kernel is not None:
            cache.pages.drop(file.ino)
            cache.kernel.invalidate_inode(file.ino, data=True, old_size=old_size)

    async def compare(file: OpenFile) -> None:
        data_version, file.has_own_watch = file.attr.data_version, True
        try:
            if (await cache.watch_file(file.ino)).data_version == data_version:
                old_sizes.pop(file, None)
        except FsError:  # the next read reports it
            file.has_own_watch = False
        drop_pages(file)

    for file in files:
        cache.kernel.invalidate_inode(file.ino, data=False)
    if comparing := [task for file in files if (task := cache.start_now(compare(file), "checking an open file"))]:
        await asyncio.wait(comparing, timeout=_COMPARE_S)
    for file in files:
        drop_pages(file)
    if files and (cleared := cache.kernel.cleared([file.ino for file in files])) is not None:
        await cleared


async def _completion(task: asyncio.Task[object]) -> None:
    await asyncio.wait([task])
