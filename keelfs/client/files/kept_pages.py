"""Keeps the kernel's pages of open files from one stream to the next.

The kernel serves these pages without a request, so they may stay only while no change of their files can return elsewhere. That
holds until the lost stream's lease ends, even with a new leader, unless this mount speaks on a new stream first. The answer to
the attach has a stamp of each open file, which the new stream watches. So the mount drops the files that have changed, and only
then uses the stream.

If the lease ends first, all these pages go: a mount cannot tell a cluster that is down from one that goes on without it. It
keeps the extents and blocks, which it uses only after it has compared versions, so it can fill the pages again by itself.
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
        before = self._kept
        self._kept = {file.ino for file in files if self._may_keep(file)} if files and self._meta.trusted_s() > 0 else set()
        self._changed = list(before - self._kept) if reason == RECONNECTED else []
        self._cache.forget_all(self._kept)
        if reason == EXPIRED:  # the cluster may have been restored twice from one backup, and then repeats versions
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
        """Whether the pages are those of a version that the service has, and no other mount has written the open file. After
        such a write the kernel may ask for the size during the outage, and a later drop would make it ignore the answer."""
        attr = file.attr
        return self._cache.pages.get(file.ino) == attr.data_version and not attr.version % (1 << VERSION_SHIFT)

    def _check_lease(self) -> None:
        if (left_s := self._meta.trusted_s()) > 0:
            self._alarm.set(min(left_s, TICK_S))  # timers do not count the time for which the machine is suspended
        else:
            self._cache.drop_pages(self._kept & self._cache.files.keys())
            self._kept = set()

    def _dropped(self) -> Awaitable[None] | None:
        kernel = self._cache.kernel
        return kernel.cleared(self._changed) if kernel is not None and self._changed else None

    async def _confirm(self, files: list[OpenFile], tick: int) -> None:
        """Cache the attributes of unchanged files again. One request stands for them all: its answer shows that a new leader
        has the changes of former leaseholders, and from then on the stream itself enforces its lease."""
        with contextlib.suppress(FsError):  # each file asks for itself then
            await self._meta.read(pb.Request(getattr=pb.GetAttr(ino=self._cache.root)))
            self._alarm.cancel()
            for file in files:
                is_unused = file.stale and not (file.dirty or file.busy) and file.version == file.attr.version
                if is_unused and self._cache.files.get(file.ino) is file:
                    self._cache.learn(file.attr.raw, tick)


def _stamp_of(file: OpenFile) -> int:
    fields = file.attr.fields
    return stamp(fields.version, fields.ctime_s * 1_000_000_000 + fields.ctime_nsec)
