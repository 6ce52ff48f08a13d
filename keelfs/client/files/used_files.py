"""Remembers which files this client has read, and reports each once a day (docs/internals/last-use.md).

AccessTimes decides when the reports go out.
"""

from __future__ import annotations

import errno
from itertools import islice
from typing import Final

from keelfs.base.errors import FsError
from keelfs.base.log import get_logger
from keelfs.base.number_set import NumberSet
from keelfs.client.files.metadata_cache import MetadataCache
from keelfs.core.inode.use_pages import DAY_NS
from keelfs.protos import meta_pb2 as pb

#: The largest number of inodes in one request (wire.READS_MAX).
BATCH_MAX: Final = 1024

_log = get_logger(__name__)


class UsedFiles:
    """`unreported`: the reads that the service has not confirmed. `cached`: the inodes that the kernel can read without a
    request. They count as read every day, and so do open files."""

    def __init__(self, cache: MetadataCache) -> None:
        self.unreported: Final = NumberSet()
        self.cached: Final = NumberSet()
        self._meta = cache.meta
        self._files = cache.files
        self._today = NumberSet()
        self._day = 0
        self._warned: set[str] = set()  # today

    @property
    def is_idle(self) -> bool:
        """Whether no report can become due without another read."""
        return not (self.unreported or self.cached or self._files)

    def note(self, ino: int, is_cached: bool) -> bool:
        """Record a read. Returns whether it has to be reported."""
        self.follow_day()
        if is_cached and not self.cached.add(ino):
            self._overflow()
        if ino in self._today:
            return False
        if self.unreported.add(ino):
            self._today.add(ino)  # without room, the file is reported again, and the leader drops that
        else:
            self._overflow()
        return True

    def follow_day(self) -> None:
        """Start over if the leader's clock shows another day."""
        day = self._meta.time.now_ns() // DAY_NS
        if day != self._day:
            self._day, self._today, self._warned = day, NumberSet(), set()
            added = [self.unreported.add_page(page, bits) for page, bits in self.cached.pages.items()]
            added += [self.unreported.add(ino) for ino, file in self._files.items() if file.is_read]
            if not all(added):
                self._overflow()

    async def report(self) -> None:
        """Send the unreported reads, one request at a time. After a failure, the rest stays for the next call."""
        waiting = iter(self.unreported)
        try:
            while batch := list(islice(waiting, BATCH_MAX)):
                if (drained := self._meta.drained()) is not None:
                    await drained  # the leader drops files that only the journal has
                await self._send(batch)
        except FsError as error:
            self._warn("cannot report which files were read; this client will try again", why=str(error))

    async def _send(self, inodes: list[int]) -> None:
        day = self._day
        try:
            await self._meta.change(pb.Request(note_reads=pb.NoteReads(used=inodes)))
        except FsError as error:
            if error.errno != errno.E2BIG or len(inodes) == 1:
                raise
            await self._send(inodes[: len(inodes) // 2])
            await self._send(inodes[len(inodes) // 2 :])
        else:
            if day == self._day:  # otherwise they may have been read again since the leader recorded them
                self.unreported.discard_all(inodes)

    def _overflow(self) -> None:
        self._warn("this client reads more files than it can report; policies may treat some of them as unused")

    def _warn(self, text: str, **fields: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            _log.warning(text, **fields)
