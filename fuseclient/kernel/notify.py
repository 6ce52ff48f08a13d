"""Invalidates the kernel's caches: KernelCache over /dev/fuse.

To invalidate an entry, the kernel takes the lock of its directory; to drop an inode's pages, it waits for those under I/O. A
request that waits for our answer may hold either. So threads write these notifications, and the event loop only queues them.
Names have their own thread: an answer may have to wait for pages (see below) while its request holds the directory lock that
the names' thread waits for.

Invalidating only the attributes of an inode does not block, so it is written at once. This matters when a file is opened after
another mount has closed it: the kernel must not use the cached size, for which it does not ask again on open. All answers that
are sent after the notification reach a kernel that has processed it.

A program may see a file's new size only after the old pages are gone. The last of them is padded with zeros, and a reader at
the end of the file would get these instead of what another mount has appended. So answers with attributes wait until the pages
are dropped (`dropped`; the cases are in AFTER_PAGES in routes.py). If that takes too long, the attributes are sent in a way
that the kernel does not cache them (`overtake`).

Each inode or name is queued once. The number of inodes is bounded by what the kernel holds, that of names by ENTRIES_MAX.
Beyond that, a single notification makes the kernel look up all names again (since 7.44). For older kernels the oldest names are
dropped and counted, and expire there.
"""

from __future__ import annotations

import asyncio
import errno
import os
import threading
import time
from collections.abc import Awaitable, Callable, Hashable, Sequence
from functools import partial
from typing import Final, NamedTuple

from keelfs.base.log import get_logger
from keelfs.client.cache.staleness import Overtakes
from keelfs.fuseclient.kernel import protocol as p
from keelfs.fuseclient.kernel.blocked_drops import Blockers, without_old_pages
from keelfs.fuseclient.kernel.negotiation import Negotiated
from keelfs.fuseclient.kernel.page_drops import PageDrops, complete_threadsafe
from keelfs.fuseclient.kernel.protocol import InitFlag, Notify
from keelfs.protos.lease_times import CACHED_S

ENTRIES_MAX: Final = 65_536
#: How long an acknowledgement waits for names whose directory a request in the kernel holds.
NAMES_S: Final = 0.0003
_EVERYTHING: Final = "every name"
_JOIN_S: Final = 1.0
_GONE: Final = frozenset((errno.ENODEV, errno.ECONNABORTED, errno.ENOTCONN, errno.EPERM, errno.EBADF))

log = get_logger(__name__)


def inval_inode(nodeid: int, *, data: bool) -> bytes:
    """Invalidates an inode's attributes, and with `data` all pages. To the kernel, a negative offset means attributes only."""
    return inval_range(nodeid, 0 if data else -1, 0)


def inval_range(nodeid: int, offset: int, length: int) -> bytes:
    """Invalidates an inode's attributes, and the pages of a range of bytes. A length of 0 means up to the end."""
    out = p.NOTIFY_INVAL_INODE_OUT.pack(nodeid, offset, length)
    return p.OUT_HEADER.pack(p.OUT_HEADER_BYTES + len(out), Notify.INVAL_INODE, 0) + out


def inval_entry(parent: int, name: bytes, flags: int) -> bytes:
    out = p.NOTIFY_INVAL_ENTRY_OUT.pack(parent, len(name), flags) + name + b"\0"
    return p.OUT_HEADER.pack(p.OUT_HEADER_BYTES + len(out), Notify.INVAL_ENTRY, 0) + out


def inc_epoch() -> bytes:
    return p.OUT_HEADER.pack(p.OUT_HEADER_BYTES, Notify.INC_EPOCH, 0)


class Name(NamedTuple):
    parent: int
    name: bytes


class Names:
    """The queue of notifications about names, and the thread that writes them. A blocked one delays those after it."""

    def __init__(self, write: Callable[[bytes], bool]) -> None:
        self.queued: dict[Hashable, bytes] = {}  # by name; or one message about every name
        self.busy = False  # something is queued or being written
        self.wake = threading.Condition()  # held only briefly, never during a write
        self.thread = threading.Thread(target=self._run, name="fuse-names", daemon=True)
        self._write = write
        self._settling: list[asyncio.Future[None]] = []
        self._running = False
        self._closed = False

    def start(self) -> None:
        self._running = True
        self.thread.start()

    def notify(self) -> None:
        """Call this after queueing a message, while holding `wake`."""
        self.busy = True
        self.wake.notify()

    def settled(self) -> asyncio.Future[None] | None:
        """Completes when all messages queued so far are written. None: they already are."""
        with self.wake:
            if not self._running or not self.busy:
                return None
            future = asyncio.get_running_loop().create_future()
            self._settling.append(future)
            self.wake.notify()
            return future

    def close(self) -> None:
        with self.wake:
            self._closed = True
            self.wake.notify()

    def _run(self) -> None:
        try:
            while self._write_queued():
                pass
        finally:
            with self.wake:
                self._running = False  # messages queued from now on are not written
                settling, self._settling = self._settling, []
            complete_threadsafe(settling)

    def _write_queued(self) -> bool:
        """Wait for messages and write them. False: closed, or the mount is gone."""
        with self.wake:
            self.wake.wait_for(lambda: self._closed or self.queued or self._settling)
            if self._closed:
                return False
            settling, self._settling = self._settling, []
            writing, self.queued = self.queued, {}
        there = all(map(self._write, writing.values()))
        with self.wake:
            self.busy = bool(self.queued)
        complete_threadsafe(settling)
        return there


class KernelNotifier:
    """Sends the notifications of one mount. `knows`: whether the kernel references an inode. `nodeid`: the inode's node id."""

    def __init__(
        self, fd: int, *, knows: Callable[[int], bool], nodeid: Callable[[int], int], entries_max: int = ENTRIES_MAX
    ) -> None:
        # Use our own descriptor: a thread may outlive the mount's, whose number could then belong to another file.
        self._fd = os.dup(fd)
        self._knows = knows
        self._nodeid = nodeid
        self._entries_max = entries_max
        self._flags = 0
        self._has_epoch = False
        self._started = False
        self._closed = False
        self.pages = PageDrops(self._write)  # contents of files, listings of directories
        self._ranges = PageDrops(self._write)  # with threads of its own, because those of `pages` may all be blocked
        self.names = Names(self._write)
        self.invalidated: Overtakes[int] = Overtakes()  # includes inodes that the kernel is about to learn of
        self.blockers: Callable[[int], Blockers] = lambda ino: Blockers()  # set by the driver
        self.on_caching: Callable[[bool], None] = lambda allowed: None  # set by the port
        self._counting = threading.Lock()  # several threads update the counters
        self.sent = 0  # messages written by the threads
        self.unknown = 0
        self.dropped_names = 0

    def start(self, agreed: Negotiated) -> None:
        """Start writing, beginning with the messages queued so far."""
        # An expired name is looked up again and stays if it is the same file. Dropping a name would detach mounts below it.
        self._flags = p.EXPIRE_ONLY if agreed.has(InitFlag.HAS_EXPIRE_ONLY) else 0
        self._has_epoch = agreed.has_epoch
        self._started = True
        for key in self.names.queued:
            if isinstance(key, Name):
                self.names.queued[key] = inval_entry(key.parent, key.name, self._flags)
        self.pages.start()
        self._ranges.start()
        self.names.start()

    def invalidate_inode(self, ino: int, *, data: bool) -> None:
        self.invalidated.mark(ino)
        if not self._knows(ino):
            return
        nodeid = self._nodeid(ino)
        if data or not self._started:  # dropping the pages drops the attributes, too
            self.pages.put(nodeid, inval_inode(nodeid, data=True))
        self._forget_attributes(nodeid)

    def watch(self, ino: int) -> Callable[[], bool]:
        """See KernelCache. A drop invalidates the attributes again when it begins."""
        tick, is_queued = self.invalidated.tick, self.pages.is_queued(self._nodeid(ino))
        return lambda: is_queued or self.invalidated.hit(ino, tick)

    def _forget_attributes(self, nodeid: int) -> None:
        if self._started and not self._closed:
            try:
                os.write(self._fd, inval_inode(nodeid, data=False))
            except OSError as failure:  # if the mount is gone, the next read reports it
                if failure.errno == errno.ENOENT:  # the kernel may not have processed an answer with the old attributes yet
                    self.look_up_again()

    def invalidate_entry(self, parent: int, name: bytes) -> None:
        if not self._knows(parent):
            return
        nodeid = self._nodeid(parent)
        # With a name, the kernel drops the directory's listing only if it has that name cached. So drop the listing explicitly.
        self.pages.put(nodeid, inval_inode(nodeid, data=True))
        names = self.names
        with names.wake:
            if _EVERYTHING not in names.queued:
                names.queued[Name(nodeid, name)] = inval_entry(nodeid, name, self._flags)
                if len(names.queued) > self._entries_max:
                    self._overflow(names.queued)
            names.notify()

    def allow_caching(self, allowed: bool) -> None:
        self.on_caching(allowed)

    def look_up_again(self) -> bool:
        """See KernelCache. Needs no lock in the kernel, so it is in effect on return."""
        if self._has_epoch:
            self._write(inc_epoch())
        return self._has_epoch

    def _overflow(self, names: dict[Hashable, bytes]) -> None:
        if self._has_epoch:
            self.dropped_names += len(names)
            names.clear()
            names[_EVERYTHING] = inc_epoch()
        else:
            self.dropped_names += 1
            del names[next(iter(names))]

    def is_dropping(self, ino: int) -> bool:
        """Whether the kernel may still have old pages of the inode."""
        return self.pages.has(self._nodeid(ino))

    def overtake(self, ino: int) -> None:
        """Call this before sending attributes of an inode. The kernel must not cache them while it still has old pages. It
        ignores answers to requests that are older than an invalidation, so this sends an invalidation."""
        if self.is_dropping(ino):
            self._forget_attributes(self._nodeid(ino))

    def dropped(self, ino: int) -> asyncio.Future[None] | None:
        """Completes when the kernel has dropped the inode's pages. None: it already has."""
        return self.pages.dropped(self._nodeid(ino))

    def settled(self) -> Awaitable[None] | None:
        """See KernelCache."""
        waiting = self.pages.settled()
        names = self.names.settled()
        if names is not None:
            waiting.append(names)
        return _all(waiting) if waiting else None

    def cleared(self, inodes: Sequence[int]) -> Awaitable[None] | None:
        """See KernelCache."""
        names = self.names.settled()
        pages = {ino: drop for ino in inodes if (drop := self.dropped(ino)) is not None}
        return self._clear(names, pages) if names is not None or pages else None

    async def _clear(self, names: asyncio.Future[None] | None, pages: dict[int, asyncio.Future[None]]) -> None:
        """A request on a directory holds its lock until it is answered, which may wait for another mount, which waits for this
        one. So a blocked name is overtaken: the kernel looks up all names again, which needs no lock (since 7.44). On older
        kernels the name expires."""
        if names is not None:
            await asyncio.wait([names], timeout=NAMES_S if self._has_epoch else CACHED_S)
            if not names.done() and self._has_epoch:
                self._write(inc_epoch())
        for ino, whole in pages.items():
            if not whole.done():
                await without_old_pages(whole, partial(self.blockers, ino), partial(self._drop_range, self._nodeid(ino)))

    def _drop_range(self, nodeid: int, offset: int, length: int) -> asyncio.Future[None] | None:
        key = (nodeid, offset, length)
        self._ranges.put(key, inval_range(*key))
        return self._ranges.dropped(key)

    def close(self) -> None:
        """Stop the threads. A thread that is blocked in the kernel stays, with its descriptor, until the mount ends."""
        if self._closed:
            return
        self._closed = True
        self.pages.close()
        self._ranges.close()
        self.names.close()
        threads = [
            thread for thread in (*self.pages.threads, *self._ranges.threads, self.names.thread) if thread.ident is not None
        ]
        until = time.monotonic() + _JOIN_S
        for thread in threads:
            thread.join(max(0, until - time.monotonic()))
        if any(thread.is_alive() for thread in threads):
            log.warning("a notification to the kernel is still held up; its thread ends with the mount")
            return
        os.close(self._fd)

    def _write(self, message: bytes) -> bool:
        """Write a message. False: the mount is gone."""
        if self._closed:
            return False
        try:
            os.write(self._fd, message)
        except OSError as failure:
            if failure.errno in _GONE:
                return False
            if failure.errno == errno.ENOENT:  # not in the kernel's cache, which is what we want
                with self._counting:
                    self.unknown += 1
            else:
                log.warning("the kernel refused a notification: %s", failure)
            return True
        with self._counting:
            self.sent += 1
        return True


async def _all(waiting: list[asyncio.Future[None]]) -> None:
    await asyncio.wait(waiting)
