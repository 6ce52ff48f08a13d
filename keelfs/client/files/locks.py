"""Locks that hold between all mounts: flock(2), and record locks of processes and of open file descriptions.

The metadata service grants the locks. An *owner* is the process or open file description that holds a lock. This module tracks
which owners on this mount hold locks, so that closing a file without locks sends no request.

 - The new holder of a lock sees what previous holders wrote: the grant carries the file's current attributes, and the kernel
   drops older pages and gets the new size first. Before a lock is released, data written here is stored.
 - A waiting request only occupies a place in the service's queue. The grant is pushed (LockGranted). After a lost stream the
   client asks once for each waiting lock, since its notification may have been lost.
 - close(2) releases a process's record locks on the file. The kernel sends FLUSH with the owner, and close waits for the
   answer. The locks of an open file description, including flock, are released by RELEASE. The last close sends RELEASE, but
   does not wait for the answer. So later lock requests on this mount wait until those locks are released. RELEASE does not name
   an owner, so this module records the handles through which each owner has locked.
 - A process that is killed does not wait for its lock. When the lock is granted after the FLUSH or RELEASE of its handle, it is
   released again.
 - A mirror without its source answers EINPROGRESS. The call then waits for another stream, and asks again.
 - When the session ends, its locks are lost and may be granted to others. Each owner gets EIO once, at its next lock call for
   that file, and the handles through which it locked accept no more writes.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
from collections.abc import Awaitable, Collection, Container
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from keelfs.base.errors import FsError, ignoring
from keelfs.base.tasks import result_of
from keelfs.client.attr import data_version_of
from keelfs.client.operations import KernelCache, LockRange
from keelfs.protos import meta_pb2 as pb

if TYPE_CHECKING:
    from keelfs.client.files.file_table import FileTable
    from keelfs.client.files.metadata_cache import MetadataCache
    from keelfs.client.files.open_files import OpenFile

F_UNLCK: Final = 2
LOCK_RECORD: Final = 0
LAST: Final = 2**63 - 1
#: How long a lock request waits for locks of closed handles to be released.
CLOSING_MAX_S: Final = 5.0
#: How long a granted lock request waits for the kernel to process all pending invalidations. After this time, it waits only for
#: the invalidations of this volume's open files.
_SETTLE_S: Final = 0.05


class Key(NamedTuple):
    """Identifies the locks of one owner on one file."""

    ino: int
    kind: int
    owner: int


@dataclass(slots=True, eq=False)
class PendingLock:
    """A lock request in progress. `closed` is set when its handle is closed, so that the lock is released once granted."""

    key: Key
    fh: int
    closed: bool = False


class LockLog(Protocol):
    """Records every lock that the service may hold for this mount, so that a successor can release it after a takeover."""

    def locking(self, key: Key, fh: int) -> None:
        """Record that a lock is about to be requested."""

    def locked_through(self, key: Key, handles: Collection[int]) -> None:
        """Record that the owner holds no locks except through these handles."""

    def waiting(self, seq: int) -> None: ...
    def waited(self, seq: int) -> None: ...
    def closed(self, fh: int) -> None:
        """Record that a handle is about to be released, whether or not it has locks."""


class Locks:
    """Implements file locks. It wraps the flush and release of `files`, because closing a file releases locks."""

    def __init__(self, cache: MetadataCache, files: FileTable, one_mount: Container[int]) -> None:
        self._one_mount = one_mount  # see one_mount_locks.py
        self._cache = cache
        self._meta = cache.meta
        self._files = files
        self._held: dict[Key, set[int]] = {}  # the handles through which each key was locked
        self._by_handle: dict[int, set[Key]] = {}
        self._lost: dict[Key, set[int]] = {}
        self._closing: dict[int, set[asyncio.Task[object]]] = {}  # by inode: releases of closed handles' locks
        self._pending: set[PendingLock] = set()
        #: The waiting requests, by seq. A future resolves to True when the lock is granted, and to False if it never will be.
        self._waits: dict[int, asyncio.Future[bool]] = {}
        self._queued: set[int] = set()  # the seqs of the waiting requests that the service has confirmed as queued
        self._resets = 0
        self._reset = asyncio.Event()  # pulsed when `_resets` grows
        self.log: LockLog | None = None
        cache.on_lock_granted = self._granted

    # calls

    async def getlk(self, ino: int, fh: int, lock: LockRange) -> LockRange:
        await self._wait_for_releases(ino)
        query = pb.GetLock(
            ino=ino, owner=lock.owner, kind=pb.LockKind.ValueType(lock.kind), type=lock.type, first=lock.first, last=lock.last
        )
        query.one_mount = ino in self._one_mount
        conflict = (await self._meta.read(pb.Request(get_lock=query))).lock
        if conflict.type == F_UNLCK:
            return lock._replace(type=F_UNLCK)
        return LockRange(0, lock.kind, conflict.type, conflict.first, conflict.last, conflict.pid)

    def setlk(self, ino: int, fh: int, lock: LockRange, *, wait: bool) -> Awaitable[None] | None:
        key = Key(ino, lock.kind, lock.owner)
        if self._lost.pop(key, None) is not None:
            raise FsError(errno.EIO, "the session ended, and with it the locks")
        if lock.type != F_UNLCK:
            return self._acquire(key, fh, lock, wait=wait)
        return self._unlock(key, fh, lock) if key in self._held else None

    def flush(self, ino: int, fh: int, lock_owner: int) -> Awaitable[None] | None:
        if self._held or self._pending:
            key = Key(ino, LOCK_RECORD, lock_owner)
            for pending in self._pending:  # closing another handle of the file leaves the wait alone, as in Linux
                pending.closed = pending.closed or (pending.key == key and pending.fh == fh)
            if key in self._held:
                return self._unlock_and_flush(key, fh, lock_owner)
        if self._lost:
            self._lost.pop(Key(ino, LOCK_RECORD, lock_owner), None)
        return self._files.flush(ino, fh, lock_owner)

    async def _unlock_and_flush(self, key: Key, fh: int, lock_owner: int) -> None:
        await self._unlock(key, fh, _unlock_all(key))
        await result_of(self._files.flush(key.ino, fh, lock_owner))

    def release(self, ino: int, fh: int) -> None:
        if self.log is not None:
            self.log.closed(fh)
        if self._lost:
            self._lost = {key: handles for key, handles in self._lost.items() if handles != {fh}}
        for pending in self._pending:
            pending.closed = pending.closed or pending.fh == fh
        keys = self._by_handle.pop(fh, None) if self._by_handle else None
        if not keys:
            self._files.release(ino, fh)
            return
        self._files.stop_writing(fh)
        stored = self._files.fsync(ino, fh, False)
        releasing = self._cache.run_in_background(self._release(ino, fh, keys, stored), f"releasing the locks of inode {ino}")
        self._closing.setdefault(ino, set()).add(releasing)
        releasing.add_done_callback(lambda task: self._on_released(ino, task))

    # acquiring

    async def _acquire(self, key: Key, fh: int, lock: LockRange, *, wait: bool) -> None:
        """Acquire a lock.

        If the owner already holds one, store dirty data first, because the request may downgrade that lock.
        """
        if (file := self._cache.files.get(key.ino)) is not None:
            file.note_opened(fh)
        await self._wait_for_releases(key.ino)
        if key in self._held:
            await self._store(key.ino, fh)
        tick = self._cache.attrs.tick
        pending = PendingLock(key, fh)
        self._pending.add(pending)
        try:
            # Log before sending. Otherwise a crash could leave a granted lock that the successor does not know of.
            if self.log is not None:
                self.log.locking(key, fh)
            if wait and (drained := self._meta.drained()) is not None:  # the service might not know the file yet
                await drained
            response = await self._ask(pending, lock, wait=wait)
            attr = bytes(response.attr)
            if pending.closed:
                # The handle's FLUSH or RELEASE has already passed, so nothing else would release this lock.
                await self._meta.change(_set_lock_request(key.ino, _unlock_all(key), wait=False))
                raise FsError(errno.EINTR, "the file was closed before the lock was granted")
            self.adopt(key, fh)
        finally:
            self._pending.remove(pending)
            self._update_log(key)
        catching_up = asyncio.ensure_future(self._catch_up(key.ino, attr, tick))
        try:
            await asyncio.shield(catching_up)
        except asyncio.CancelledError:
            await catching_up  # the lock is held, so a signal must not cause EINTR

    async def _ask(self, pending: PendingLock, lock: LockRange, *, wait: bool) -> pb.Response:
        """Request a lock until a session of the cluster that owns the data answers."""
        while True:
            request, resets = _set_lock_request(pending.key.ino, lock, wait=wait), self._resets
            request.set_lock.one_mount = pending.key.ino in self._one_mount
            with ignoring(errno.EINPROGRESS):
                return await (self._wait(request) if wait else self._meta.change(request))
            if resets == self._resets:
                await self._reset.wait()
            if pending.closed:
                raise FsError(errno.EINTR, "the file was closed before the lock was granted")

    def adopt(self, key: Key, fh: int) -> None:
        """Record that the owner holds a lock through this handle."""
        self._held.setdefault(key, set()).add(fh)
        self._by_handle.setdefault(fh, set()).add(key)

    def _update_log(self, key: Key) -> None:
        """Log the handles through which the owner holds or awaits locks. Call this after the service has answered."""
        if self.log is not None:
            self.log.locked_through(
                key, {*self._held.get(key, ()), *(pending.fh for pending in self._pending if pending.key == key)}
            )

    async def _wait(self, request: pb.Request) -> pb.Response:
        """Send `request`, and return its answer once the lock is held.

        If the wait is canceled, raise EINTR, unless the lock was already granted.
        """
        answer = self._meta.change(request)
        seq, resets = request.seq, self._resets
        granted = self._waits[seq] = asyncio.get_running_loop().create_future()
        if self.log is not None:
            self.log.waiting(seq)
        try:
            response = await asyncio.shield(answer)
            if response.queued:
                self._queued.add(seq)
                # If the stream was lost meanwhile, the grant may have been lost with it, and `stream_lost` has skipped this
                # request. Without a poll, it could wait forever.
                if resets != self._resets:
                    self._start_poll(seq)
                if not await asyncio.shield(granted):
                    raise FsError(errno.EIO, "the session ended before the lock was granted")
            return response
        except asyncio.CancelledError:
            return await self._cancel_wait(answer, seq)
        finally:
            del self._waits[seq]
            self._queued.discard(seq)
            if self.log is not None:
                self.log.waited(seq)

    async def _cancel_wait(self, answer: asyncio.Future[pb.Response], seq: int) -> pb.Response:
        """Cancel a wait and raise EINTR, unless the lock was already granted.

        This first waits for the answer to the lock request. That request may be waiting for a lease, and the cancellation could
        otherwise overtake it.
        """
        with ignoring(errno.EINPROGRESS):
            response, cancel = await answer, pb.Request(cancel_lock=pb.CancelLock(seq=seq))
            if not response.queued or (await self._meta.change(cancel)).already_granted:
                return response
        raise FsError(errno.EINTR)

    async def _catch_up(self, ino: int, raw: bytes, tick: int) -> None:
        """Update this mount's and the kernel's caches of the file, so that they are at least as new as the lock's grant."""
        if not raw:  # the grant was pushed, without attributes
            tick = self._cache.attrs.tick
            raw = bytes((await self._meta.read(pb.Request(getattr=pb.GetAttr(ino=ino)))).attr)
        attr = self._cache.learn(raw, tick)
        version = data_version_of(attr)
        kernel, pages = self._cache.kernel, self._cache.pages
        if kernel is None:
            return
        if pages.get(attr.ino) != version:
            pages.put(attr.ino, version)
            kernel.invalidate_inode(attr.ino, data=True)
        # A lock can protect other files too, so update all that have writers. Errors are left to their next writes.
        written = [file for file in self._cache.files.values() if file.opens > file.readers and file.ino != ino]
        await asyncio.gather(*(self._cache.watch_file(file.ino) for file in written if file.stale), return_exceptions=True)
        await self._wait_for_kernel(kernel, attr.ino)
        for file in written:
            await self._correct_size(file)
        locked = self._cache.files.get(attr.ino)
        if locked is not None and not await self._correct_size(locked) and locked.in_kernel is not None:
            locked.in_kernel.is_too_large = True

    async def _correct_size(self, file: OpenFile) -> bool:
        """Give the kernel a file's size, which it does not ask for before an append. Returns False if that is impossible."""
        in_kernel = self._cache.kernel_file(file)
        if in_kernel is None or not file.opens:
            return True
        with contextlib.suppress(FsError):  # the file's writes will fail too
            await file.resolve_size()
        is_lowered = await in_kernel.lower_size(file.size)
        size = await in_kernel.size_to_store(lambda: file.size)
        in_kernel.raise_size(size, has_writers=True, has_queued_writes=file.queued_writes > 0)
        return is_lowered

    async def _wait_for_kernel(self, kernel: KernelCache, ino: int) -> None:
        """Wait until the kernel has processed the pending invalidations."""
        if (settled := kernel.settled()) is None:
            return
        settling = asyncio.ensure_future(settled)
        try:
            done, _ = await asyncio.wait([settling], timeout=_SETTLE_S)
        finally:
            settling.cancel()
        # An invalidation may be stuck behind a call in another volume whose servers are down. So after the timeout, wait only
        # for this volume's open files.
        if not done and (cleared := kernel.cleared([ino, *self._cache.files])) is not None:
            await cleared

    # releasing

    async def _unlock(self, key: Key, fh: int, lock: LockRange) -> None:
        """Store written data, then release the lock. If storing fails, release the lock anyway and raise the error."""
        try:
            await self._store(key.ino, fh)
        finally:
            if lock.first == 0 and lock.last == LAST:
                self._forget(key)
            await self._meta.change(_set_lock_request(key.ino, lock, wait=False))
            self._update_log(key)

    async def _store(self, ino: int, fh: int) -> None:
        storing = self._files.fsync(ino, fh, False)
        if storing is not None:
            await storing

    async def _release(self, ino: int, fh: int, keys: set[Key], stored: Awaitable[None] | None) -> None:
        try:
            if stored is not None:
                await stored
        finally:
            try:
                for key in keys:
                    self._forget(key)
                await asyncio.gather(*(self._meta.change(_set_lock_request(ino, _unlock_all(key), wait=False)) for key in keys))
                for key in keys:
                    self._update_log(key)
            finally:
                # Release the file only after its locks, because the service must not free a file that is still locked.
                self._files.release(ino, fh)

    def _on_released(self, ino: int, releasing: asyncio.Task[object]) -> None:
        self._closing[ino].discard(releasing)
        if not self._closing[ino]:
            del self._closing[ino]

    async def _wait_for_releases(self, ino: int) -> None:
        """Wait until the locks of closed handles are released. Their close(2) has returned, so they must not conflict.

        The wait ends after CLOSING_MAX_S, because a release can be stuck behind data that cannot be stored.
        """
        closing = self._closing.get(ino)
        if closing:
            await asyncio.wait(closing, timeout=CLOSING_MAX_S)

    def _forget(self, key: Key) -> None:
        file = self._cache.files.get(key.ino)
        if file is not None and file.in_kernel is not None:
            file.in_kernel.is_too_large = False
        for fh in self._held.pop(key, ()):
            keys = self._by_handle.get(fh)
            if keys is not None:
                keys.discard(key)
                if not keys:
                    del self._by_handle[fh]

    # notifications

    def _granted(self, seq: int) -> None:
        waiting = self._waits.get(seq)
        if waiting is not None and not waiting.done():
            waiting.set_result(True)

    def stream_lost(self) -> None:
        """Poll each queued lock, because its grant may have been lost with the stream.

        Unanswered requests are skipped, because a poll would mistake a request that is not queued yet for a granted one.
        `_wait` polls such requests once they are answered.
        """
        self._count_reset()
        for seq in self._queued:
            self._start_poll(seq)

    def _count_reset(self) -> None:
        self._resets += 1
        self._reset.set()
        self._reset.clear()

    def _start_poll(self, seq: int) -> None:
        """Ask the service in the background whether this request is still queued."""
        self._cache.run_in_background(self._poll(seq), "requesting a lock that others hold")

    async def _poll(self, seq: int) -> None:
        response = await self._meta.read(pb.Request(lock_wait=pb.LockWait(seq=seq)))
        if not response.queued:
            self._granted(seq)

    def session_ended(self) -> None:
        """Mark all locks as lost, fence their handles, and fail the waiting requests."""
        self._count_reset()
        for waiting in self._waits.values():
            if not waiting.done():
                waiting.set_result(False)
        self._lost.update(self._held)
        for fh in self._by_handle:
            self._files.fence(fh)
        self._held.clear()
        self._by_handle.clear()


def _set_lock_request(ino: int, lock: LockRange, *, wait: bool) -> pb.Request:
    owner, kind, type_, first, last, pid = lock
    return pb.Request(
        set_lock=pb.SetLock(
            ino=ino, owner=owner, kind=pb.LockKind.ValueType(kind), type=type_, first=first, last=last, pid=pid, wait=wait
        )
    )


def _unlock_all(key: Key) -> LockRange:
    return LockRange(key.owner, key.kind, F_UNLCK, 0, LAST, 0)
