"""Tells the kernel to drop the cached pages of inodes, and lets answers wait until it has done so.

The notification blocks while a page of the inode is being read or written, which may take as long as the object store does. So
several threads send notifications, and a blocked inode does not delay the others.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable, Hashable, Iterable
from pathlib import Path
from typing import Final, NamedTuple

from keelfs.fuseclient.kernel.callers import state_in

THREADS_MAX: Final = 16
_BEGIN_MAX_S: Final = 1.0
_POLL_S: Final = 0.0002


class PageDrop(NamedTuple):
    """A notification for one inode, and the futures that wait for it."""

    message: bytes
    waiting: list[asyncio.Future[None]]


class PageDrops:
    """Drops pages in threads. Each key has at most one queued and one running drop.

    `write` sends a notification, and returns False once the mount is gone.
    """

    def __init__(self, write: Callable[[bytes], bool]) -> None:
        self.busy = False  # something is queued or being written
        self.threads: list[threading.Thread] = []
        self._write = write
        self._queued: dict[Hashable, PageDrop] = {}  # by node id, or by node id and range
        self._writing: dict[Hashable, PageDrop] = {}
        self._writers: dict[Hashable, Path] = {}  # the status file of the thread that writes each running drop
        self._deferred: set[Hashable] = set()
        self._changed = threading.Condition()  # held only briefly, never during a write
        self._finished = threading.Event()  # set at the end of each drop
        self._idle = 0
        self._running = False

    def start(self) -> None:
        """Start the threads. They begin with the drops that were queued before."""
        with self._changed:
            self._running = True
            for _ in range(max(1, len(self._queued))):
                self._wake_thread()

    def put(self, key: Hashable, message: bytes) -> None:
        """Queue a drop, unless one with this key is already queued."""
        with self._changed:
            self.busy = True
            # A running drop cannot replace this one, because it may already have passed the pages that are now stale.
            if key not in self._queued:
                self._queued[key] = PageDrop(message, [])
                if key not in self._writing:  # otherwise the thread that is writing takes this one next
                    self._wake_thread()

    def has(self, key: Hashable) -> bool:
        with self._changed:
            return self._running and (key in self._queued or key in self._writing)

    def defer(self, key: Hashable, message: bytes) -> None:
        """Queue a drop that does not begin until `resume`. The waiters of a running drop wait for this one instead."""
        with self._changed:
            self.busy = True
            self._deferred.add(key)
            drop = self._queued.setdefault(key, PageDrop(message, []))
            if (earlier := self._writing.get(key)) is not None:
                drop.waiting.extend(earlier.waiting)
                earlier.waiting.clear()

    def resume(self, key: Hashable) -> None:
        with self._changed:
            self._deferred.remove(key)
            if key not in self._writing:
                self._wake_thread()

    def wait_until_begun(self, key: Hashable, *, even_if_queued: bool = False) -> bool:
        """Block until the running drop has finished, or is waiting in the kernel for a locked page.

        By then, the kernel has invalidated the attributes and dropped all pages before the locked page. The wait is short,
        because the writing thread only needs to be scheduled. With `even_if_queued`, also wait for a drop that has not started
        yet. Returns False if the wait has failed, for example because all threads are blocked.
        """
        until_s = time.monotonic() + _BEGIN_MAX_S
        while time.monotonic() < until_s:
            with self._changed:
                self._finished.clear()
                thread = self._writers.get(key)
                is_queued = even_if_queued and key in self._queued
                if is_queued and (len(self._writing) == THREADS_MAX or not self._running):
                    return False
            # State D is the uninterruptible wait for a page. The state is empty if it cannot be read.
            if thread is not None and state_in(thread) in ("D", ""):
                return not is_queued  # a queued drop cannot begin before the running one has ended
            if thread is None and not is_queued:
                return True
            self._finished.wait(_POLL_S)
        return False

    def dropped(self, key: Hashable) -> asyncio.Future[None] | None:
        """A future that completes when the kernel has dropped the inode's current pages; None if no drop is pending."""
        with self._changed:
            # Prefer the queued drop. The running one may have begun before the latest change.
            drop = self._queued.get(key) or self._writing.get(key)
            return _add_waiter(drop) if drop is not None and self._running else None

    def settled(self) -> list[asyncio.Future[None]]:
        """A future for each pending drop, of any inode."""
        with self._changed:
            return [_add_waiter(drop) for drop in (*self._queued.values(), *self._writing.values())] if self._running else []

    def close(self) -> None:
        """Stop the threads and complete all futures. A thread that is blocked in the kernel ends with the mount."""
        with self._changed:
            self._running = False
            unfinished = [*self._queued.values(), *self._writing.values()]
            self._changed.notify_all()
        for drop in unfinished:
            complete_threadsafe(drop.waiting)

    def _wake_thread(self) -> None:
        """Wake an idle thread for the new drop, or start one."""
        if self._idle:
            self._idle -= 1
            self._changed.notify()
        elif self._running and len(self.threads) < THREADS_MAX:
            thread = threading.Thread(target=self._run, name="fuse-pages", daemon=True)
            self.threads.append(thread)
            thread.start()

    def _run(self) -> None:
        status_file = Path("/proc/thread-self/status").resolve()  # /proc may know this thread by another ID than we do
        while (next_drop := self._take(status_file)) is not None:
            key, drop = next_drop
            is_mounted = self._write(drop.message)
            with self._changed:
                del self._writing[key], self._writers[key]
                self.busy = bool(self._queued or self._writing)
            self._finished.set()
            complete_threadsafe(drop.waiting)
            if not is_mounted:
                self.close()
                return

    def _take(self, status_file: Path) -> tuple[Hashable, PageDrop] | None:
        """Wait for a drop that may begin, and mark it as running. Returns None after `close`."""
        with self._changed:
            while self._running:
                key = next((key for key in self._queued if key not in self._writing and key not in self._deferred), None)
                if key is not None:
                    drop = self._writing[key] = self._queued.pop(key)
                    self._writers[key] = status_file
                    return key, drop
                self._idle += 1
                self._changed.wait()
            return None


def _add_waiter(drop: PageDrop) -> asyncio.Future[None]:
    future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    drop.waiting.append(future)
    return future


def complete_threadsafe(waiting: Iterable[asyncio.Future[None]]) -> None:
    """Complete the futures from outside the event loop's thread."""
    for future in waiting:
        with contextlib.suppress(RuntimeError):  # the loop is closed
            future.get_loop().call_soon_threadsafe(_complete, future)


def _complete(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)
