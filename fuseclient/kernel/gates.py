"""Keeps programs away from outdated names while the kernel cannot be made to drop them.

To drop a name, the kernel needs the lock of its directory. A change in that directory holds the lock until the other mounts
have acknowledged the change. Those mounts may likewise hold their own lock while they wait for this mount. So an
acknowledgement that waited for the lock could deadlock.

Instead of waiting, the driver closes the directory's *gate*: it invalidates the directory's attributes, which needs no lock.
Before the kernel uses any name in the directory, it checks the search permission, and so sends a GETATTR. The driver holds that
request until the outdated names are dropped. No new system call can see these names, so the mount may acknowledge.

A system call that was already past the gate also checks permissions, but with the directory locked. Its GETATTR must not be
held, because the drop needs that lock. Both kinds of GETATTR look identical, and only the caller's kernel stack tells them
apart. If the mount is not allowed to read the stack, the caller waits until the gate has been closed for CACHED_S. With the
default --entry-cache, the names have expired by then.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from time import monotonic
from typing import Final

from keelfs.fuseclient.kernel.callers import walks_path
from keelfs.protos.lease_times import CACHED_S

#: Close the gates if dropping names takes longer than this. Most drops take microseconds, and need no gate.
CLOSE_AFTER_S: Final = 0.02


class Gates:
    """The gates of one mount.

    While any gate is closed, answers must not carry cacheable attributes. If the kernel cached those of a gated directory, it
    would stop sending the GETATTR that the gate holds.

    `pending` returns futures for the name notifications that are queued so far. `invalidate` drops a directory's attributes.
    """

    def __init__(self, pending: Callable[[], list[asyncio.Future[None]]], invalidate: Callable[[int], None]) -> None:
        self.closed: dict[int, float] = {}  # by directory: when a name in it last became outdated, or the gate was closed
        self._outdated: set[int] = set()  # directories that have queued notifications and an open gate
        self.lifetime_s = CACHED_S  # of the kernel's names, with the default options
        self._pending = pending
        self._invalidate = invalidate
        self._waiting: list[asyncio.Future[None]] = []

    def add(self, directory: int, *, is_first: bool) -> None:
        """Record a queued notification about names in a directory. `is_first` means that all earlier ones are written."""
        if is_first:
            self._outdated.clear()
        self._outdated.add(directory)
        # While any gate is closed, close this one at once: a rename that was already past a gate can move an outdated name to
        # another directory.
        if self.closed:
            self.close()

    def close(self) -> None:
        """Close the gates of all directories with queued notifications. The gates reopen when all notifications are written."""
        were_open = not self.closed
        while self._outdated:
            directory = self._outdated.pop()
            if directory not in self.closed:
                self._invalidate(directory)
            self.closed[directory] = monotonic()
        if were_open and self.closed:
            self._open_if_written()

    def _open_if_written(self) -> None:
        if pending := self._pending():
            # Check again afterwards, because more notifications may be queued in the meantime.
            pending[0].add_done_callback(lambda _: self._open_if_written())
            return
        self.closed.clear()
        while self._waiting:
            self._waiting.pop().set_result(None)

    async def wait(self, directory: int, pid: int, expired_s: float) -> None:
        """Hold a thread's GETATTR of a directory until the gate opens, or the directory's names have expired.

        `expired_s` is when the last of these names expires. The limit matters because a drop may stay blocked for longer, for
        example by a change in another volume whose servers are down.
        """
        is_walking = await walks_path(pid)
        # A thread that is not resolving a path may hold the lock that the drop needs, so it must pass. The gate may also have
        # opened while the stack was being read.
        if is_walking is False or directory not in self.closed:
            return
        until_s = expired_s if is_walking else min(expired_s, self.closed[directory] + self.lifetime_s)
        if until_s <= monotonic():
            return
        self._waiting.append(opened := asyncio.get_running_loop().create_future())
        await asyncio.wait([opened], timeout=until_s - monotonic())
