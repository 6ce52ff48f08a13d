"""Keeps the kernel's pages of open files across a reconnect.

The kernel serves these pages without a request, so they may stay only while no other mount can complete a change of the files.
The servers guarantee that, even under a new leader, until the lost stream's lease expires or this mount sends a frame on a new
stream.

When the mount attaches again, the answer has a *stamp* for each open file: a number that changes whenever the file does. The
new stream also watches these files. So the mount first drops the pages of the files whose stamps have changed, and only then
uses the stream.

If the lease expires first, the pages of all open files are dropped. The mount cannot tell whether the cluster is down, or is
continuing without this mount. It keeps its own cached extents and blocks, and can refill the pages from them once it has
compared versions.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable

from keelfs.base.clock import Alarm
from keelfs.base.errors import FsError
from keelfs.base.tasks import BackgroundTasks
from keelfs.client.files.metadata_cache import MetadataCache
from keelfs.client.files.open_files import OpenFile
from keelfs.client.session.events import EXPIRED, LOST, RECONNECTED
from keelfs.client.session.redial import TICK_S
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.attr_layout import VERSION_SHIFT, stamp


class KeptPages:
    def __init__(self, cache: MetadataCache) -> None:
        self._cache = cache
        self._meta = cache.meta
        self._kept: set[int] = set()
        self._changed: list[int] = []  # kept files that the last attach has not confirmed
        self._alarm = Alarm(self._check_lease)
        self._confirming = BackgroundTasks()
        cache.meta.events.before_stream.subscribe(self._dropped)

    def reset(self, reason: str) -> None:
        """Clear the caches, except for the pages that may stay."""
        self.stop()
        files = [file for file in self._cache.files.values() if not file.dirty] if reason in (LOST, RECONNECTED) else []
        if reason == RECONNECTED:
            files = [file for file in files if self._meta.attachment.stamps.get(file.ino) == _stamp_of(file)]
        previously_kept = self._kept
        if files and self._meta.trusted_s() > 0:
            self._kept = {file.ino for file in files if self._may_keep(file)}
        else:
            self._kept = set()
        self._changed = list(previously_kept - self._kept) if reason == RECONNECTED else []
        self._cache.forget_all(self._kept)
        # A cluster that was restored twice from one backup reuses versions, so equal versions no longer prove equal contents.
        if reason == EXPIRED:
            self._cache.pages.clear()
        if self._kept:
            self._check_lease()
        if files and reason == RECONNECTED:
            for file in files:
                file.has_own_watch = True
            self._confirming.start(self._confirm(files, self._cache.attrs.tick))

    def stop(self) -> None:
        self._alarm.cancel()
        self._confirming.cancel()

    def _may_keep(self, file: OpenFile) -> bool:
        """Return whether the kernel may keep a file's pages while the mount is disconnected.

        The service must have the pages' version, and other mounts must not have written the file while it was open. After such
        a write, the kernel may ask for the file's size during the outage. Dropping the pages later would make the kernel ignore
        the answer.
        """
        attr = file.attr
        return self._cache.pages.get(file.ino) == attr.data_version and not attr.version % (1 << VERSION_SHIFT)

    def _check_lease(self) -> None:
        if (remaining_s := self._meta.trusted_s()) > 0:
            # Check at least once per tick, because timers do not advance while the machine is suspended.
            self._alarm.set(min(remaining_s, TICK_S))
        else:
            self._cache.drop_pages(self._kept & self._cache.files.keys())
            self._kept = set()

    def _dropped(self) -> Awaitable[None] | None:
        """Return what the new stream must wait for: the kernel's drop of the changed files' pages."""
        kernel = self._cache.kernel
        return kernel.cleared(self._changed) if kernel is not None and self._changed else None

    async def _confirm(self, files: list[OpenFile], tick: int) -> None:
        """Cache the attributes of unchanged files again, after a single request.

        The answer to that request proves that a new leader has received the changes of former leaseholders. From then on, the
        new stream enforces its own lease, so the alarm for the old lease is cancelled.
        """
        with contextlib.suppress(FsError):  # after a failure, each file is refreshed on its next use
            await self._meta.read(pb.Request(getattr=pb.GetAttr(ino=self._cache.root)))
            self._alarm.cancel()
            for file in files:
                is_unused = file.stale and not (file.dirty or file.busy) and file.version == file.attr.version
                if is_unused and self._cache.files.get(file.ino) is file:
                    self._cache.learn(file.attr.raw, tick)


def _stamp_of(file: OpenFile) -> int:
    fields = file.attr.fields
    return stamp(fields.version, fields.ctime_s * 1_000_000_000 + fields.ctime_nsec)
