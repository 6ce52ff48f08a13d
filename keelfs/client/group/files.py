"""An owner's files in the disk cache. Each is a *holding*: an object followed by its hashes.

Only the disks' threads open, write and remove them. But a thread takes longer than the rest of a small read. So files stay open
for a while after one, and the event loop then reads what the page cache has, without waiting.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple

from keelfs.base import buffers, descriptor_limit
from keelfs.base.buffers import Buffer
from keelfs.base.workers import Workers
from keelfs.client.blocks.block_cache import UNVERIFIED, BlockCache, CacheDisk
from keelfs.client.blocks.memory import BlockRef
from keelfs.client.blocks.settings import DataSettings
from keelfs.client.group.protocol import Request, parts_for
from keelfs.objects import block
from keelfs.objects.block import BlockCorrupt
from keelfs.objects.local_dir import pread_nowait

#: An open file keeps its space on the disk after it was evicted, and its reads do not count as uses. So both are bounded.
_OPEN_BYTES_MAX: Final = 1 << 30
_OPEN_S: Final = 20.0
_CLOSING_THREADS: Final = 4


class _Open(NamedTuple):
    fd: int
    size: int


class HeldFiles:
    """For the event loop. The result of a future is None if the disk is out of service."""

    def __init__(self, cache: BlockCache, settings: DataSettings) -> None:
        self._cache = cache
        self._objects = settings.objects
        self._loop = asyncio.get_running_loop()
        self._open: dict[BlockRef, _Open] = {}  # threads add entries; only the loop uses and removes them
        self._open_max = min(_OPEN_BYTES_MAX // settings.block_bytes, descriptor_limit.raised() // 8)
        self._descriptors = threading.Semaphore(self._open_max)
        self._closing = Workers("group-close", _CLOSING_THREADS)
        self._aged: list[BlockRef] = []
        self._timer = self._loop.call_later(_OPEN_S, self._close_aged)

    def read_now(self, request: Request) -> list[Buffer] | None:
        """The parts of a short answer, if its file is open and the page cache has them."""
        if (file := self._open.get(request.ref)) is None:
            return None
        try:
            return parts_for(request, partial(_read_cached, *file))
        except (BlockCorrupt, OSError):
            return None

    def read(self, request: Request) -> asyncio.Future[list[Buffer] | None]:
        """The parts of the answer. None if the file is missing. A file that cannot have them is removed."""
        name = self._name(request.ref)
        return self._cache.run(name, partial(self._read, name, request))

    def holds(self, ref: BlockRef) -> asyncio.Future[bool | None]:
        name = self._name(ref)
        return self._cache.run(name, lambda disk: disk.holds(name))

    def prepare(self, ref: BlockRef) -> asyncio.Future[bool | None]:
        """Like `holds`, for a block that a user has asked for. See `renew` of CacheDisk.holds."""
        name = self._name(ref)
        return self._cache.run(name, partial(self._prepare, name, ref))

    async def put(self, ref: BlockRef, parts: Sequence[Buffer], *, is_read: bool) -> bool:
        """Returns whether there was room."""
        return await self._change(ref, lambda disk, name: disk.put(name, parts, is_read=is_read))

    async def remove(self, ref: BlockRef, *, is_damaged: bool = False) -> None:
        await self._change(ref, lambda disk, name: disk.drop(name) if is_damaged else disk.remove(name))

    def close(self) -> None:
        self._timer.cancel()
        for _ in range(self._open_max):  # a thread that is still at work must keep no file open
            self._descriptors.acquire(blocking=False)
        while self._open:
            self._closing.send(os.close, self._open.popitem()[1].fd)
        self._closing.close()

    def _name(self, ref: BlockRef) -> str:
        return self._objects.key(*ref) + UNVERIFIED

    async def _change(self, ref: BlockRef, change: Callable[[CacheDisk, str], bool | None]) -> bool:
        name = self._name(ref)
        result = await self._cache.run(name, lambda disk: change(disk, name))
        self._forget(ref)
        return bool(result)

    def _close_aged(self) -> None:
        for ref in self._aged:
            self._forget(ref)
        self._aged = list(self._open)
        self._timer = self._loop.call_later(_OPEN_S, self._close_aged)

    def _forget(self, ref: BlockRef) -> None:
        if (file := self._open.pop(ref, None)) is not None:
            self._closing.send(self._close, file.fd)

    # in threads

    def _close(self, fd: int) -> None:
        with contextlib.suppress(OSError):
            os.close(fd)
        self._descriptors.release()

    def _read(self, name: str, request: Request, disk: CacheDisk) -> list[Buffer] | None:
        if (file := _opened(disk, name, request.ref)) is None:
            return None
        parts = None
        try:
            parts = parts_for(request, partial(_read_waiting, *file))
        except (BlockCorrupt, OSError):
            disk.drop(name)
        finally:
            self._leave(request.ref, file, stays_open=parts is not None and request.is_short)
        return parts

    def _prepare(self, name: str, ref: BlockRef, disk: CacheDisk) -> bool:
        file = _opened(disk, name, ref) if disk.holds(name, renew=True) else None
        if file is not None:
            self._leave(ref, file, stays_open=len(self._open) < self._open_max // 2)  # the rest is for actual reads
        return file is not None

    def _leave(self, ref: BlockRef, file: _Open, *, stays_open: bool) -> None:
        if not (stays_open and self._descriptors.acquire(blocking=False)):
            with contextlib.suppress(OSError):
                os.close(file.fd)
            return
        with contextlib.suppress(OSError):  # a read that sets the access time may wait for the file system's journal
            fcntl.fcntl(file.fd, fcntl.F_SETFL, os.O_NOATIME)
        if self._open.setdefault(ref, file) is not file:
            self._close(file.fd)


def _opened(disk: CacheDisk, name: str, ref: BlockRef) -> _Open | None:
    if (found := disk.open(name)) is None:
        return None
    file = _Open(*found)
    if 0 < file.size - block.hashes_bytes(ref.size) <= block.object_bytes_max(ref.size):
        return file
    os.close(file.fd)
    disk.drop(name)
    return None


def _read_cached(fd: int, size: int, offset: int, length: int) -> Buffer:
    """Raises OSError for bytes that are not in the page cache."""
    start = max(size + offset, 0) if offset < 0 else min(offset, size)
    data = bytearray(min(length, size - start))
    if pread_nowait(fd, data, start) < len(data):
        raise BlockingIOError
    return data


def _read_waiting(fd: int, size: int, offset: int, length: int) -> Buffer:
    start = max(size + offset, 0) if offset < 0 else min(offset, size)
    data = buffers.allocate(min(length, size - start))
    if os.preadv(fd, (data,), start) < len(data):
        raise BlockCorrupt("the file was cut short")
    return data
