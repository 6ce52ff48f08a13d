"""Handles the end of a watch: from then on, an inode, its entries and their inodes may change without notice.

The mount forgets their names and attributes, but keeps their data. The next open of a closed file compares its version. An open
file is read without a request, so the mount asks for a watch on it now, and acknowledges only when it has compared that too.

The kernel gets no invalidation of an open file unless its copy is outdated. A needless one could make it ignore the size it
has just been told, and a read would stop at the old end (fuseclient/kernel/invalid_inodes.py). For that reason, every answer
about the file is compared in the meantime (`MetadataCache.refresh`): the invalidation must come before the new attributes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Sequence
from typing import Final

from keelfs.base.errors import FsError
from keelfs.client.attr import Attr, parent_of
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
        self._forgotten: set[int] = set()  # the inodes that those watches covered
        cache.meta.events.notification.subscribe(self._notified)
        cache.meta.events.in_effect.subscribe(self._in_effect)

    def _notified(self, notification: pb.Notification) -> None:
        if notification.HasField("watch_ended"):
            if not self._ended:  # a client that does not acknowledge never calls `_in_effect`
                asyncio.get_running_loop().call_soon(self._finish)
            self._ended.add(notification.watch_ended.ino)
            if notification.watch_ended.ino in self._cache.files:  # it may be closed before `_finish`
                self._forgotten.add(notification.watch_ended.ino)
            self._forgotten |= self._cache.forget(notification.watch_ended)

    def _in_effect(self, notifications: Sequence[pb.Notification]) -> Awaitable[None] | None:
        finishing = self._finish()
        return None if finishing is None else _completion(finishing)

    def _finish(self) -> asyncio.Task[object] | None:
        """Do the part that visits all open files, once for a whole frame. Returns what the acknowledgement must wait for."""
        ended, forgotten, self._ended, self._forgotten = self._ended, self._forgotten, set(), set()
        if not ended:
            return None
        files = [file for file in self._cache.files.values() if file.ino in ended or parent_of(file.attr) in ended]
        forgotten.difference_update(file.ino for file in files)
        return self._cache.start_now(self._update(list(forgotten), files), "updating the caches after the end of a watch")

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
    """Get a watch on each of these open files, and invalidate the kernel's copy of those that have changed without one."""
    for file in files:
        file.stale = True
    if cache.kernel is None:  # every read comes here, and checks `stale`
        return
    unconfirmed = set(files)

    def finish(file: OpenFile, attr: Attr | None) -> None:
        if file not in unconfirmed:
            return
        unconfirmed.remove(file)
        file.comparisons -= 1
        if attr is None:
            cache.drop_contents(file)
        elif cache.files.get(file.ino) is not file:  # it was closed, so answers have reached the kernel without a comparison
            file.attr_dropped = file.pages_dropped = False
            cache.invalidate_if_changed(file, attr)

    async def compare(file: OpenFile) -> None:
        file.comparisons += 1
        file.has_own_watch = True
        try:
            finish(file, await cache.watch_file(file.ino))
        except FsError:  # the next read reports it
            file.has_own_watch = False
            finish(file, None)

    if comparing := [task for file in files if (task := cache.start_now(compare(file), "checking an open file"))]:
        await asyncio.wait(comparing, timeout=_COMPARE_S)
    for file in files:
        finish(file, None)
    if files and (cleared := cache.kernel.cleared([file.ino for file in files])) is not None:
        await cleared


async def _completion(task: asyncio.Task[object]) -> None:
    await asyncio.wait([task])
