"""Access times, reported to the metadata service in the background and in batches. Reads never wait for that.

Under `relatime` a read counts when the access time is not later than the last change, or is a day old, as in Linux. Under
`strictatime` the first read of every open counts. Reads do not count under `noatime`, on a read-only mount, in snapshots, and
for files with the noatime flag (chattr +A). Programs on this mount see the new time at once, because the cached attributes are
updated. Other mounts see it when they ask again.

Reads from the kernel's page cache are invisible here. So the first READ after an open counts, or the open itself when the
kernel has kept its pages. A program that opens such a file without reading it changes the access time, too.
"""

from __future__ import annotations

import asyncio
from typing import Final

from keelfs.base.clock import Alarm
from keelfs.base.tasks import BackgroundTasks
from keelfs.client.attr import NS, Attr, times_of, with_atime
from keelfs.client.files.metadata_cache import MetadataCache
from keelfs.client.operations import NOATIME_FL
from keelfs.core.snapshots.namespace import is_live
from keelfs.protos import meta_pb2 as pb

RELATIME: Final = "relatime"
STRICTATIME: Final = "strictatime"
NOATIME: Final = "noatime"

#: Interval of the batches, and the largest number of inodes in one (wire.READS_MAX).
BATCH_S: Final = 1.0
BATCH_MAX: Final = 1024
#: How long an unmount waits for the service to accept access times.
CLOSE_S: Final = 5.0
_DAY_NS: Final = 24 * 3600 * NS


class AccessTimes:
    def __init__(self, cache: MetadataCache, policy: str, *, diratime: bool) -> None:
        self._cache = cache
        self._strict = policy == STRICTATIME
        self._read: dict[int, None] = {}
        self._last_ns = 0
        self._alarm = Alarm(self._send)
        self._reporting = BackgroundTasks(awaited=True)
        self.counted = policy != NOATIME
        self.counts_listings = self.counted and diratime

    def due(self, attr: Attr) -> bool:
        """Whether a read of an inode with these attributes counts."""
        if attr.inode_flags & NOATIME_FL or not is_live(attr.ino):
            return False
        if self._strict:
            return True
        atime, mtime, ctime = times_of(attr)
        return atime <= mtime or atime <= ctime or self._cache.meta.time.now_ns() - atime >= _DAY_NS

    def note(self, ino: int) -> None:
        """Record that the inode was read."""
        attrs = self._cache.attrs
        attr = attrs.get(ino)
        self._last_ns = now_ns = self._cache.meta.time.now_ns()
        if attr is not None:
            attrs.put(ino, with_atime(attr, now_ns), attrs.tick)
        self._read[ino] = None
        if len(self._read) >= BATCH_MAX:
            self._send()
        elif not self._alarm.is_set:
            self._alarm.set(BATCH_S)

    def note_unasked(self, ino: int) -> None:
        """Note a read that the kernel sent no READ for, and invalidate its cached access time, which only a READ drops."""
        self.note(ino)
        if self._cache.kernel is not None:
            self._cache.kernel.invalidate_inode(ino, data=False)

    def note_unasked_if_due(self, ino: int) -> None:
        """Call `note_unasked` if the cached attributes say that the read counts."""
        attr = self._cache.attrs.get(ino)
        if self.counted and attr is not None and self.due(attr):
            self.note_unasked(ino)

    def note_if_due(self, ino: int) -> None:
        """Note a read of the file if the cached attributes say that it counts."""
        attr = self._cache.attrs.get(ino)
        if attr is not None and self.due(attr):
            self.note(ino)

    def close(self) -> None:
        """Send the remaining access times in the background. Closing waits for that, but not forever."""
        if self._read:
            self._send()
        for task in self._reporting:
            asyncio.get_running_loop().call_later(CLOSE_S, task.cancel)

    def _send(self) -> None:
        self._alarm.cancel()
        reads = pb.NoteReads(inodes=self._read, atime_ns=self._last_ns)
        self._read = {}
        self._reporting.add(self._cache.run_in_background(self._send_reads(reads), "reporting access times"))

    async def _send_reads(self, reads: pb.NoteReads) -> None:
        await self._cache.meta.change(pb.Request(note_reads=reads))
