"""Handles the end of a watch. From then on, an inode, its entries and their inodes may change without an invalidation.

The mount drops the cached names and attributes, but keeps the files' data. For a closed file, the next open checks whether the
version has changed. An open file can be read without any request, so the mount immediately asks for a new watch on it. The
mount acknowledges the end of the old watch only after it has compared the file's version.

An open file is invalidated in the kernel only if the kernel's copy is outdated. A needless invalidation could make the kernel
ignore a size that it has just received, and a read would stop at the old end (fuseclient/kernel/invalid_inodes.py). For the
same reason, a necessary invalidation must reach the kernel before the new attributes do. So while the check is running, every
answer about the file is compared with the old attributes (`MetadataCache.refresh`).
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

#: The longest wait for an open file's version. After this time the file's pages are dropped, because other mounts' changes are
#: waiting for our acknowledgement.
_COMPARE_S: Final = 1.0


class EndedWatches:
    def __init__(self, cache: MetadataCache) -> None:
        self._cache = cache
        self._ended: set[int] = set()  # the inodes whose watches the current frame has ended
        self._forgotten: set[int] = set()  # the inodes that those watches covered
        cache.meta.events.notification.subscribe(self._notified)
        cache.meta.events.in_effect.subscribe(self._in_effect)

    def _notified(self, notification: pb.Notification) -> None:
        if notification.HasField("watch_ended"):
            # Schedule `_finish` here too, because a client that sends no acknowledgements never calls `_in_effect`.
            if not self._ended:
                asyncio.get_running_loop().call_soon(self._finish)
            self._ended.add(notification.watch_ended.ino)
            # Record an open file too, because it may be closed before `_finish` scans the open files.
            if notification.watch_ended.ino in self._cache.files:
                self._forgotten.add(notification.watch_ended.ino)
            self._forgotten |= self._cache.forget(notification.watch_ended)

    def _in_effect(self, notifications: Sequence[pb.Notification]) -> Awaitable[None] | None:
        finishing = self._finish()
        return None if finishing is None else _completion(finishing)

    def _finish(self) -> asyncio.Task[object] | None:
        """Check the open files that were covered by the ended watches. One scan handles all watches of a frame.

        Returns the task that the acknowledgement must wait for, if any.
        """
        ended, self._ended = self._ended, set()
        forgotten, self._forgotten = self._forgotten, set()
        if not ended:
            return None
        files = [file for file in self._cache.files.values() if file.ino in ended or parent_of(file.attr) in ended]
        forgotten.difference_update(file.ino for file in files)
        return self._cache.start_now(self._update(list(forgotten), files), "updating the caches after the end of a watch")

    async def _update(self, forgotten: list[int], files: list[OpenFile]) -> None:
        cache = self._cache
        # Once we acknowledge, the servers no longer assume that a cached file may be open here (invariant L6). So report cached
        # opens first, or a file that is removed later could be freed while a program still reads it.
        if not cache.late_holds.files.keys().isdisjoint(files):
            cache.late_holds.report()
        holds = [request for file in files if (request := cache.late_holds.files.get(file)) is not None]
        expiring = cache.start_now(cache.expire_attributes(forgotten), "invalidating the kernel's cache")
        await watch_again(cache, [file for file in files if not file.has_own_watch])
        if expiring is not None:
            # After this time, the kernel's attributes have expired anyway.
            await asyncio.wait([expiring], timeout=CACHED_S)
        if holds:
            await asyncio.wait(holds)


async def watch_again(cache: MetadataCache, files: Sequence[OpenFile]) -> None:
    """Get a new watch on each of these open files, and invalidate the kernel's copy of any that changed while unwatched."""
    for file in files:
        file.stale = True
    if cache.kernel is None:  # without a kernel cache, every read reaches the client and checks `stale`
        return
    unconfirmed = set(files)

    def finish(file: OpenFile, attr: Attr | None) -> None:
        if file not in unconfirmed:
            return
        unconfirmed.remove(file)
        file.comparisons -= 1
        if attr is None:
            cache.drop_contents(file)
        # The file was closed meanwhile, so answers have reached the kernel without being compared. Compare now.
        elif cache.files.get(file.ino) is not file:
            file.attr_dropped = file.pages_dropped = False
            cache.invalidate_if_changed(file, attr)

    async def compare(file: OpenFile) -> None:
        file.comparisons += 1
        file.has_own_watch = True
        try:
            finish(file, await cache.watch_file(file.ino))
        except FsError:  # the next read reports the error
            file.has_own_watch = False
            finish(file, None)

    if comparing := [task for file in files if (task := cache.start_now(compare(file), "checking an open file"))]:
        await asyncio.wait(comparing, timeout=_COMPARE_S)
    # Files whose answer has not arrived may have changed. Drop their pages, or programs could read old data after we
    # acknowledge.
    for file in files:
        finish(file, None)
    if files and (cleared := cache.kernel.cleared([file.ino for file in files])) is not None:
        await cleared


async def _completion(task: asyncio.Task[object]) -> None:
    await asyncio.wait([task])
