"""Keeps files of the disk cache open after a small read.

Only a disk's threads may open its files, and the round trip to a thread takes longer than the rest of a small read. Once a file
is open, the event loop reads directly from the page cache. Such a read never waits for the disk (RWF_NOWAIT in preadv2(2)).
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import threading
from typing import Final, NamedTuple

from keelfs.base import buffers
from keelfs.base.buffers import Buffer
from keelfs.base.clock import Alarm
from keelfs.base.workers import Workers
from keelfs.client.blocks.memory import BlockRef
from keelfs.objects.block import BlockCorrupt, Trailer
from keelfs.objects.local_dir import pread_nowait

#: An open file occupies disk space even after its eviction, and reads through its descriptor do not update its time of last
#: use. So there are limits on the total size of the open files, and on how long each stays open.
_OPEN_BYTES_MAX: Final = 1 << 30
_OPEN_S: Final = 20.0
_CLOSING_THREADS: Final = 4


class CacheFile(NamedTuple):
    """An open cache file. Offsets and lengths work as in ObjectStore.get. `trailer` is set once a reader has verified it."""

    fd: int
    size: int
    trailer: Trailer | None = None

    def read_now(self, offset: int, length: int) -> Buffer:
        """Read without blocking. Raises OSError for bytes that are not in the page cache."""
        start, data = self._buffer(offset, length)
        if pread_nowait(self.fd, data, start) < len(data):
            raise BlockingIOError
        return data

    def read(self, offset: int, length: int) -> Buffer:
        """Read a range, blocking if necessary. Raises OSError or BlockCorrupt."""
        start, data = self._buffer(offset, length)
        if os.preadv(self.fd, (data,), start) < len(data):
            raise BlockCorrupt("the file was cut short")
        return data

    def _buffer(self, offset: int, length: int) -> tuple[int, memoryview]:
        start = max(self.size + offset, 0) if offset < 0 else min(offset, self.size)
        return start, buffers.allocate(min(length, self.size - start))


class OpenCacheFiles:
    """The open cache files.

    A disk's threads call `keep_or_close`. Only the event loop may call the other methods, and use the files that they return.
    """

    def __init__(self, block_bytes: int, descriptors: int) -> None:
        """`descriptors` is the process's limit of open files."""
        self._open: dict[BlockRef, CacheFile] = {}
        self.get = self._open.get
        self._open_max = min(_OPEN_BYTES_MAX // block_bytes, descriptors // 8)
        self._descriptors = threading.Semaphore(self._open_max)
        self._closing = Workers("disk-close", _CLOSING_THREADS)
        self._aged: list[BlockRef] = []
        self._aging = Alarm(self._close_aged)
        self._aging.set(_OPEN_S)

    @property
    def is_half_full(self) -> bool:
        return len(self._open) >= self._open_max // 2

    def keep_or_close(self, ref: BlockRef, file: CacheFile, *, stays_open: bool) -> None:
        """Take ownership of a file. Keep it open if `stays_open` is set and there is room, and otherwise close it."""
        if not (stays_open and self._descriptors.acquire(blocking=False)):
            with contextlib.suppress(OSError):
                os.close(file.fd)
            return
        with contextlib.suppress(OSError):  # a read that sets the access time may wait for the file system's journal
            fcntl.fcntl(file.fd, fcntl.F_SETFL, os.O_NOATIME)
        if self._open.setdefault(ref, file) is not file:
            self._close(file.fd)

    def forget(self, ref: BlockRef) -> None:
        if (file := self._open.pop(ref, None)) is not None:
            self._closing.send(self._close, file.fd)

    def close(self) -> None:
        self._aging.close()
        for _ in range(self._open_max):  # drain the semaphore, so that running threads close their files themselves
            self._descriptors.acquire(blocking=False)
        while self._open:
            self._closing.send(os.close, self._open.popitem()[1].fd)
        self._closing.close()

    def _close_aged(self) -> None:
        for ref in self._aged:
            self.forget(ref)
        self._aged = list(self._open)
        self._aging.set(_OPEN_S)

    def _close(self, fd: int) -> None:
        with contextlib.suppress(OSError):
            os.close(fd)
        self._descriptors.release()
