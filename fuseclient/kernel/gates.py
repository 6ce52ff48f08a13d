"""Keeps programs away from outdated names while the kernel cannot be made to drop them.

To drop a name, the kernel needs the lock of its directory. A change in that directory holds the lock until the other mounts
have acknowledged it, and they may be in the same position. So an acknowledgement must never wait for that lock.

Instead, the driver closes the directory's *gate*: it invalidates the directory's attributes, which needs no lock. Before the
kernel uses any name there, it checks the permission to search, and so sends a GETATTR. The driver holds that request until the
names are dropped. No new call can see them, so the mount may acknowledge.

A call that was already past the gate also checks permissions, but with the lock held, so it must not be held up. The requests
are identical, and only the caller's kernel stack tells them apart. Callers whose stacks the mount may not read wait until the
gate has been closed for CACHED_S: with the default --entry-cache, the names have expired by then.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from time import monotonic
from typing import Final

from keelfs.fuseclient.kernel.callers import walks_path
from keelfs.protos.lease_times import CACHED_S

#: Drops of names that take longer count as blocked. Most need microseconds, and no gate.
CLOSE_AFTER_S: Final = 0.02


class Gates:
    """The gates of one mount. While any is closed, the kernel must get no attributes to cache: they could be a directory's.

    `pending` returns futures for the notifications about names that are queued so far. `invalidate` drops the attributes of a
    directory."""

    def __init__(self, pending: Callable[[], list[asyncio.Future[None]]], invalidate: Callable[[int], None]) -> None:
        self.closed: dict[int, float] = {}  # by directory: when a name in it last became outdated, or the gate was closed
        self._outdated: set[int] = set()  # the directories with queued notifications, whose gates are open
        self._pending = pending
        self._invalidate = invalidate
        self._waiting: list[asyncio.Future[None]] = []

    def add(self, directory: int, *, is_first: bool) -> None:
        """Record a notification about names in a directory. `is_first`: all earlier ones are written."""
        if is_first:
            self._outdated.clear()
        self._outdated.add(directory)
        if self.closed:  # a rename that was past the gate can take an outdated name to another directory
            self.close()

    def close(self) -> None:
        """Close the gates of all directories with queued notifications, until none is queued any more."""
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
            pending[0].add_done_callback(lambda _: self._open_if_written())
            return
        self.closed.clear()
        while self._waiting:
            self._waiting.pop().set_result(None)

    async def wait(self, directory: int, pid: int, expired_s: float) -> None:
        """Return when a thread that asks for the attributes of a directory may have them. `expired_s`: when the last of its
        names expires. A drop may be blocked for longer, such as by a change in another volume whose servers are down."""
        is_walking = await walks_path(pid)
        if is_walking is False or directory not in self.closed:
            return
        until_s = expired_s if is_walking else min(expired_s, self.closed[directory] + CACHED_S)
        if until_s <= monotonic():
            return
        self._waiting.append(opened := asyncio.get_running_loop().create_future())
        await asyncio.wait([opened], timeout=until_s - monotonic())
