"""Wraps the file system's operations to add passthrough. Mounts without passthrough do not use the wrapper.

- An open for reading gets the file's local copy as its backing file, unless the inode is already open without a backing file
  (handles.py).
- While the inode has a backing file, the kernel requires the same one for all other opens. Opens that must not read the copy
  directly get direct I/O, so their reads and writes still reach the mount. Only their memory mappings use the copy.
- If a file's copy is in use, a change on this mount returns only after the copy is updated. A change by another mount is
  acknowledged after the update, or after ACKNOWLEDGE_S at the latest.
- A program sees a new size, or gets a lock, only after the copy is up to date. Otherwise a memory mapping could end before the
  file does.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, TypeVar

from keelfs.base.bounded import Recent
from keelfs.base.buffers import Buffer
from keelfs.base.errors import FsError
from keelfs.base.tasks import result_of
from keelfs.client.attr import Attr
from keelfs.client.files.open_files import flags_of
from keelfs.client.filesystem import FileSystem
from keelfs.client.operations import AttrChanges, Caller, DirItem, LockRange, Opened, Operations, OperationsWrapper
from keelfs.fuseclient.passthrough.copies import FILE_BYTES_MIN, Copies
from keelfs.fuseclient.passthrough.copy import FENCED, LocalCopy
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.lease_times import TRUSTED_S

T = TypeVar("T")

#: How long an acknowledgement waits for copies to be updated. If a mount takes longer than its lease, the leader closes its
#: stream and completes the change anyway.
ACKNOWLEDGE_S: Final = TRUSTED_S - 0.5
# How long an answer with attributes waits for the copy to be updated. Reads wait equally long for the object store.
_ATTRIBUTES_S: Final = 30.0
_COUNTED_MAX: Final = 4096
# An open with any of these flags does not read the copy directly. With O_DIRECT, the local disk's alignment rules would apply.
_NOT_PLAIN: Final = os.O_ACCMODE | os.O_TRUNC | os.O_DIRECT


class PassthroughCalls(OperationsWrapper):
    """Adds passthrough to the calls of `inner`, which is `files` or a wrapper of it."""

    def __init__(self, inner: Operations, files: FileSystem, copies: Copies) -> None:
        super().__init__(inner)
        self._copies = copies
        self._handles = copies.handles
        self._in_use = copies.in_use
        self._io = files.io
        self._cache = files.cache
        self._read_bytes: Recent[int, int] = Recent(_COUNTED_MAX)
        files.cache.meta.events.in_effect.subscribe(self._in_effect)
        files.cache.meta.events.reset.subscribe(self._reset)

    # open and close

    async def open(self, ino: int, flags: int, caller: Caller) -> Opened:
        return await self._with_backing(ino, flags, await result_of(self._inner.io.open(ino, flags, caller)))

    async def create(self, parent: int, name: bytes, mode: int, umask: int, flags: int, caller: Caller) -> tuple[Attr, Opened]:
        attr, opened = await self._inner.io.create(parent, name, mode, umask, flags, caller)
        return attr, await self._with_backing(attr.ino, flags, opened)

    async def tmpfile(self, parent: int, mode: int, umask: int, flags: int, caller: Caller) -> tuple[Attr, Opened]:
        attr, opened = await self._inner.io.tmpfile(parent, mode, umask, flags, caller)
        return attr, await self._with_backing(attr.ino, flags, opened)

    async def _with_backing(self, ino: int, flags: int, opened: Opened) -> Opened:
        try:
            return await self._choose_backing(ino, flags, opened)
        except BaseException:
            self.release(ino, opened.fh)
            raise

    async def _choose_backing(self, ino: int, flags: int, opened: Opened) -> Opened:
        """Register a new handle, and return it with the backing file that it must use, if any."""
        copies, handles = self._copies, self._handles
        is_plain = not flags & _NOT_PLAIN
        if flags & os.O_ACCMODE:
            await copies.end_fence(ino)
        verified_copy = await copies.verified(ino) if is_plain and not handles.is_open(ino) else None
        # Do not await between here and `handles.add`. A concurrent open could choose differently, and the kernel fails an open
        # with EIO unless all handles of the inode have the same backing file.
        if verified_copy is not None and not handles.is_open(ino):
            copies.use(verified_copy)
        copy = self._in_use.get(ino)
        backing = handles.backing(ino)
        if copy is not None and not handles.is_open(ino) and (is_plain or copy.local.is_exposed):
            backing = copy.record.backing
        handles.add(ino, opened.fh, backing)
        if backing and flags & os.O_ACCMODE == os.O_RDWR:
            if copy is None:
                raise FsError(errno.EIO, "the passthrough copy is lost, and writes through a mapping would be lost too")
            # Writes through a mapping bypass the mount, which could not stop them from overwriting an append-only file.
            if self._cache.files[ino].fixed or self._io.terms is not None:
                raise FsError(errno.EPERM, "the file is append-only, and its passthrough copy is in use; open it with O_WRONLY")
            await copy.expose()
        is_current = copy is not None and await copy.caught_up()
        if not backing:
            return opened
        if is_plain and is_current:
            self._io.count_open_as_read(ino)
        # The kernel uses the copy directly only for a plain reader of a current copy. Direct I/O sends all other reads and
        # writes to the mount, although the handle names the backing file.
        return opened._replace(backing=backing, keep_cache=False, direct_io=not (is_plain and is_current))

    def release(self, ino: int, fh: int) -> None:
        self._handles.remove(ino, fh)
        if ino in self._in_use:
            self._copies.maintain(self._in_use[ino])
        elif (bytes_read := self._read_bytes.get(ino) or 0) >= FILE_BYTES_MIN and ino in self._cache.files:
            size = self._cache.files[ino].data.size
            if bytes_read >= size:
                self._read_bytes.drop(ino)
                self._copies.was_read(ino, size)
        self._inner.locks.release(ino, fh)

    # data

    def read(
        self, ino: int, fh: int, offset: int, size: int, flags: int | None = None
    ) -> Sequence[Buffer] | Awaitable[Sequence[Buffer]]:
        copy = self._in_use.get(ino)
        if copy is not None and self._handles.backing(ino):
            return self._read_copy(copy, fh, offset, size)
        self._read_bytes.put(ino, (self._read_bytes.get(ino) or 0) + size)
        return self._inner.io.read(ino, fh, offset, size, flags)

    async def _read_copy(self, copy: LocalCopy, fh: int, offset: int, size: int) -> Sequence[Buffer]:
        """Read from the copy if it has caught up, because only the copy has what was written through mappings."""
        if await copy.caught_up():
            return [await copy.read(offset, size)]
        return await result_of(self._inner.io.read(copy.ino, fh, offset, size))

    def write(self, ino: int, fh: int, offset: int, data: memoryview, kill_priv: bool) -> int | Awaitable[int]:
        copy = self._copies.table.get(ino)
        if copy is not None and copy.is_in_use:
            start = self._size(ino) if flags_of(fh) & os.O_APPEND else offset
            return self._finish_write(copy, fh, start, len(data), self._inner.io.write(ino, fh, offset, data, kill_priv))
        if copy is not None:
            self._copies.drop(copy)
        return self._inner.io.write(ino, fh, offset, data, kill_priv)

    def resume_write(self, ino: int, fh: int, offset: int, count: int) -> Awaitable[int]:
        writing = self._inner.resume_write(ino, fh, offset, count)
        return self._finish_write(self._in_use[ino], fh, offset, count, writing) if ino in self._in_use else writing

    async def _finish_write(self, copy: LocalCopy, fh: int, start: int, size: int, writing: int | Awaitable[int]) -> int:
        """Await a write, and then update the copy. Returns the number of bytes written."""
        try:
            count = await result_of(writing)
        finally:  # the data path may have taken the data before an error
            end = self._size(copy.ino) if flags_of(fh) & os.O_APPEND else start + size
            copy.written(max(min(start, end - size), 0), end)
        await self._wait_for_copy(copy.ino)
        if flags_of(fh) & os.O_SYNC or self._io.sync:  # the kernel sends no fsync after a direct write
            await self._cache.visible(copy.ino)
        return count

    def _size(self, ino: int) -> int:
        file = self._cache.files.get(ino)
        return 0 if file is None else file.data.size

    def setattr(self, ino: int, changes: AttrChanges, fh: int | None, caller: Caller) -> Awaitable[Attr]:
        return self._with_copy_update(ino, self._inner.attributes.setattr(ino, changes, fh, caller))

    def fallocate(self, ino: int, fh: int, offset: int, length: int, mode: int, caller: Caller) -> Awaitable[None]:
        return self._with_copy_update(ino, self._inner.io.fallocate(ino, fh, offset, length, mode, caller))

    def _with_copy_update(self, ino: int, changing: Awaitable[T]) -> Awaitable[T]:
        return self._finish_change(ino, changing) if ino in self._copies.table else changing

    async def _finish_change(self, ino: int, changing: Awaitable[T]) -> T:
        result = await changing
        await self._wait_for_copy(ino)
        return result

    async def _wait_for_copy(self, ino: int) -> None:
        if ino in self._in_use:
            await self._in_use[ino].caught_up()

    async def copy_range(
        self, ino: int, fh: int, offset: int, ino2: int, fh2: int, offset2: int, length: int, caller: Caller
    ) -> int:
        await self._write_back(ino)
        return await self._finish_change(ino2, self._inner.io.copy_range(ino, fh, offset, ino2, fh2, offset2, length, caller))

    def flush(self, ino: int, fh: int, lock_owner: int) -> Awaitable[None] | None:
        if ino in self._in_use and flags_of(fh) & os.O_ACCMODE:
            return self._write_back_and_store(ino, fh, partial(self._inner.locks.flush, ino, fh, lock_owner))
        return self._inner.locks.flush(ino, fh, lock_owner)

    def fsync(self, ino: int, fh: int, datasync: bool) -> Awaitable[None] | None:
        if ino in self._in_use:
            return self._write_back_and_store(ino, fh, partial(self._inner.fsync, ino, fh, datasync))
        return self._inner.fsync(ino, fh, datasync)

    async def _write_back_and_store(self, ino: int, fh: int, store: Callable[[], Awaitable[None] | None]) -> None:
        """Write back the changes of mappings, and then call `store`, which is the inner flush or fsync."""
        try:
            await self._write_back(ino)
        finally:  # even after a failure, because a flush also releases locks
            await result_of(store())
        if flags_of(fh) & os.O_ACCMODE == os.O_RDWR and ino in self._in_use and self._in_use[ino].is_fenced:
            raise FsError(errno.EIO, FENCED)

    async def _write_back(self, ino: int) -> None:
        copy = self._in_use.get(ino)
        if copy is not None and copy.local.is_exposed and not await copy.write_back():
            raise FsError(errno.EIO, "data that was written through a mapping could not be stored")

    def setlk(self, ino: int, fh: int, lock: LockRange, *, wait: bool) -> Awaitable[None] | None:
        return (self._lock_copy if ino in self._in_use else self._inner.locks.setlk)(ino, fh, lock, wait=wait)

    async def _lock_copy(self, ino: int, fh: int, lock: LockRange, *, wait: bool) -> None:
        with contextlib.suppress(FsError):  # the next fsync reports the failure
            await self._write_back(ino)
        await result_of(self._inner.locks.setlk(ino, fh, lock, wait=wait))
        # The lock is already acquired, so a signal must not cause EINTR.
        with contextlib.suppress(asyncio.CancelledError):
            await self._wait_for_copy(ino)

    # attributes

    def getattr(self, ino: int, fh: int | None) -> Attr | Awaitable[Attr]:
        answer = self._inner.attributes.getattr(ino, fh)
        return self._attr_after_update(answer) if self._in_use else answer

    def lookup(self, parent: int, name: bytes, caller: Caller) -> Attr | Awaitable[Attr | None] | None:
        answer = self._inner.names.lookup(parent, name, caller)
        return self._finish_lookup(answer) if self._in_use else answer

    async def _finish_lookup(self, answer: Attr | Awaitable[Attr | None] | None) -> Attr | None:
        attr = await result_of(answer)
        return None if attr is None else await self._attr_after_update(attr)

    async def _attr_after_update(self, answer: Attr | Awaitable[Attr]) -> Attr:
        attr = await result_of(answer)
        copy = self._in_use.get(attr.ino)
        if copy is not None and not copy.is_current:
            await asyncio.wait([copy.schedule_round()], timeout=_ATTRIBUTES_S)
        return attr

    def readdir(
        self, ino: int, fh: int, cookie: int, *, plus: bool, flags: int = 0
    ) -> Sequence[DirItem] | Awaitable[Sequence[DirItem]]:
        answer = self._inner.listings.readdir(ino, fh, cookie, plus=plus, flags=flags)
        return self._finish_listing(answer) if plus and self._in_use else answer

    async def _finish_listing(self, answer: Sequence[DirItem] | Awaitable[Sequence[DirItem]]) -> list[DirItem]:
        """Omit the attributes of files whose copies are in use.

        The kernel then sends a lookup, which can wait for the copy to be updated.
        """
        items = await result_of(answer)
        return [item._replace(attr=None) if item.ino in self._in_use else item for item in items]

    # changes by other mounts

    def _in_effect(self, notifications: Sequence[pb.Notification]) -> Awaitable[None] | None:
        """Update the copies that these notifications affect. Returns what the acknowledgement must wait for, if anything."""
        changed = {
            notification.inval_inode.ino for notification in notifications if notification.inval_inode.data
        } & self._in_use.keys()
        if any(notification.HasField("watch_ended") for notification in notifications):
            changed.update(ino for ino, copy in self._in_use.items() if not copy.is_current)
        return _wait_for_rounds([self._in_use[ino].schedule_round() for ino in changed]) if changed else None

    def _reset(self, reason: str) -> None:
        for copy in self._copies.table.values():
            copy.invalidate_layout()
        for copy in self._in_use.values():
            copy.schedule_round()


async def _wait_for_rounds(rounds: list[asyncio.Future[bool]]) -> None:
    await asyncio.wait(rounds, timeout=ACKNOWLEDGE_S)
