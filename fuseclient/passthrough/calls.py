"""Wraps the operations of a snapshot's mount to add passthrough. Mounts without passthrough do not use the wrapper.

- An open gets the file's local copy as its backing file, unless the inode is already open without a backing file (handles.py).
- While the inode has a backing file, the kernel requires the same one for all other opens. Opens that must not read the copy
  directly get direct I/O, so their reads still reach the mount. Only their memory mappings use the copy.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Sequence
from typing import Final

from keelfs.base.bounded import Recent
from keelfs.base.buffers import Buffer
from keelfs.base.tasks import result_of
from keelfs.client.attr import size_of
from keelfs.client.filesystem import FileSystem
from keelfs.client.operations import Caller, Opened, Operations, OperationsWrapper
from keelfs.fuseclient.passthrough.copies import FILE_BYTES_MIN, Copies

_COUNTED_MAX: Final = 4096


class PassthroughCalls(OperationsWrapper):
    """Adds passthrough to the calls of `inner`, which is `files` or a wrapper of it. `inner` refuses all opens for writing."""

    def __init__(self, inner: Operations, files: FileSystem, copies: Copies) -> None:
        super().__init__(inner)
        self._copies = copies
        self._handles = copies.handles
        self._files = files.cache.files
        self._read_bytes: Recent[int, int] = Recent(_COUNTED_MAX)

    async def open(self, ino: int, flags: int, caller: Caller) -> Opened:
        opened = await result_of(self._inner.io.open(ino, flags, caller))
        try:
            return await self._with_backing(ino, flags, opened)
        except BaseException:
            self.release(ino, opened.fh)
            raise

    async def _with_backing(self, ino: int, flags: int, opened: Opened) -> Opened:
        """Register a new handle, and return it with the backing file that it must use, if any."""
        copies, handles = self._copies, self._handles
        # With O_DIRECT, the local disk's alignment rules would apply, and the bytes would not come from verified pages.
        is_buffered = not flags & os.O_DIRECT
        may_use_copy = bool(handles.backing(ino)) if handles.is_open(ino) else is_buffered
        copy = await copies.verified(ino) if may_use_copy else None
        # Do not await between here and `handles.add`. A concurrent open could choose differently, and the kernel fails an open
        # with EIO unless all handles of the inode have the same backing file.
        backing = handles.backing(ino)
        if copy is not None and is_buffered and not handles.is_open(ino):
            backing = copy.record.backing
        handles.add(ino, opened.fh, backing)
        if not backing:
            return opened
        reads_copy = is_buffered and ino in copies.table  # a takeover may have lost the copy
        return opened._replace(backing=backing, keep_cache=False, direct_io=not reads_copy)

    def read(
        self, ino: int, fh: int, offset: int, size: int, flags: int | None = None, pid: int = 0
    ) -> Sequence[Buffer] | Awaitable[Sequence[Buffer]]:
        self._read_bytes.put(ino, (self._read_bytes.get(ino) or 0) + size)
        return self._inner.io.read(ino, fh, offset, size, flags, pid)

    def release(self, ino: int, fh: int) -> None:
        self._handles.remove(ino, fh)
        bytes_read = self._read_bytes.get(ino) or 0
        if bytes_read >= FILE_BYTES_MIN and ino in self._files:
            size = size_of(self._files[ino].attr)
            if bytes_read >= size:
                self._read_bytes.drop(ino)
                self._copies.was_read(ino, size)
        self._inner.locks.release(ino, fh)
