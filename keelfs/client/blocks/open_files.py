"""Keeps files of the disk cache open after a small read.

Only a disk's threads may open its files, and the way through a thread takes longer than the rest of a small read. With an open
file, the event loop reads what the page cache has by itself. That never waits for the disk (RWF_NOWAIT in preadv2(2)).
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

#: An open file keeps its space on the disk after it was evicted, and its reads do not count as uses. So both are bounded.
_OPEN_BYTES_MAX: Final = 1 << 30
_OPEN_S: Final = 20.0
_CLOSING_THREADS: Final = 4


class CacheFile(NamedTuple):
    """Offsets and lengths are those of ObjectStore.get. `trailer`: if a reader has verified it."""

    fd: int
    size: int
    trailer: Trailer | None = None

    def read_now(self, offset: int, length: int) -> Buffer:
        """Raises OSError for bytes that are not in the page cache."""
        start, data = self._buffer(offset, length)
        if pread_nowait(self.fd, data, start) < len(data):
            raise BlockingIOError
        return data

    def read(self, offset: int, length: int) -> Buffer:
        """Blocks. Raises OSError or BlockCorrupt."""
        start, data = self._buffer(offset, length)
        if os.preadv(self.fd, (data,), start) < len(data):
            raise BlockCorrupt("the file was cut short")
        return data

    def _buffer(self, offset: int, length: int) -> tuple[int, memoryview]:
        start = max(self.size + offset, 0) if offset < 0 else min(offset, self.size)
        return start, buffers.allocate(min(length, self.size - start))


class OpenCacheFiles:
    """A disk's threads call `leave`. All other methods, and the files of `get`, are for the event loop."""

    def __init__(self, block_bytes: int, descriptors: int) -> None:
        """`descriptors`: how many the process may have."""
        self._open: dict[BlockRef, CacheFile] = {}
        self.get = self._open.get
        self._most = min(_OPEN_BYTES_MAX // block_bytes, descriptors // 8)
        self._descriptors = threading.Semaphore(self._most)
        self._closing = Workers("disk-close", _CLOSING_THREADS)
        self._aged: list[BlockRef] = []
        self._aging = Alarm(self._close_aged)
        self._aging.set(_OPEN_S)

    @property
    def is_half_full(self) -> bool:
        return len(self._open) >= self._most // 2

    def leave(self, ref: BlockRef, file: CacheFile, *, stays_open: bool) -> None:
        """Take over a file. It is closed at once unless it `stays_open` and there is room."""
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
        for _ in range(self._most):  # a thread that is still at work must keep no file open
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
