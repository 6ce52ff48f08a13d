"""Keeps the parts of one appending write(2) in one commit.

The kernel may send a call as several WRITEs. If a flush came between them, another mount's append could land inside the call's
data. So while the last WRITE may have a continuation, a flush first waits for the call to end. Most WRITEs cannot have one
(files/kernel_file.py), so most flushes do not wait.

The kernel locks the inode during a call. A request that holds this lock itself, such as FSYNC, proves that no call is running.
It must call `end`, or its flush would wait for that very request.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from keelfs.base.clock import Alarm
from keelfs.base.tasks import cancel_all
from keelfs.client.operations import KernelFiles

#: How much may be appended while a flush waits. These writes do not wait for buffer space, because only the flush can free it.
#: The kernel may let several calls pass the barrier for 4 ms (RWSEM_WAIT_TIMEOUT), so this is far above the documented size.
WAITING_BYTES_MAX: Final = 32 << 20
#: How long a flush waits for a program that neither continues its call nor returns from it.
STALLED_S: Final = 5.0
#: The same for the flush before a read, if the READ has locked a page for which the program's next call may be waiting.
READER_STALLED_S: Final = 0.25


class Appender(NamedTuple):
    """The source of a file's appends."""

    kernel: KernelFiles
    ino: int
    is_writing: Callable[[], bool]  # whether a WRITE is waiting for its answer
    may_wait_for_read: Callable[[], bool]  # whether a READ has locked a page that the next append needs


class AppendCall:
    """Tracks the last append to a file. `close` closes the dirty extents, and returns the position of the write log."""

    def __init__(self, close: Callable[[], int]) -> None:
        self._close = close
        self._appender: Appender | None = None  # set while the last append may have a continuation
        self._closed: asyncio.Future[int] | None = None  # set while a flush waits; it gets the result of `close`
        self._wanted = asyncio.Event()  # likewise
        self._waiting_bytes = 0
        self._stalled_s = math.inf  # the shortest timeout of the waiting flushes
        self._waited_s = 0.0  # how long the program has sent nothing, at least
        self._stalled = Alarm(self._on_stall)

    async def close_at_end(self, stalled_s: float) -> int:
        """Call `close` as soon as no call is half done, or one has stalled for `stalled_s`. Returns its result."""
        if self._closed is None:
            appender = self._appender
            barrier = None if appender is None else appender.kernel.start_barrier(appender.ino)
            if barrier is None:
                self._appender = None
                return self._close()
            self._closed = asyncio.get_running_loop().create_future()
            barrier.add_done_callback(self._on_barrier)
            self._waiting_bytes = 0
            self._wanted.set()
            self._stalled_s, self._waited_s = math.inf, 0.0
        if stalled_s < self._stalled_s:
            self._stalled_s = stalled_s
            self._stalled.reset(self._tick_s)
        return await asyncio.shield(self._closed)

    def before_append(self) -> None:
        """Serve the waiting flushes if the next append begins a new call."""
        appender = self._appender
        if self._closed is not None and appender is not None and appender.kernel.is_past_barrier(appender.ino):
            self.end()

    def after_append(self, length: int, appender: Appender | None, waiting: Awaitable[None] | None) -> Awaitable[None] | None:
        """Record an append, with an `appender` if it may have a continuation.

        `waiting` is the write's wait for buffer space. Returns what the write must really wait for.
        """
        self._waiting_bytes += length
        if appender is None or (self._closed is not None and self._waiting_bytes > WAITING_BYTES_MAX):
            self.end()
        elif self._closed is not None:
            self._waited_s = 0.0
            self._stalled.reset(self._tick_s)
        self._appender = appender
        return waiting if waiting is None or appender is None else self._unless_wanted(waiting)

    def end(self) -> None:
        """Record that no call is half done, and serve the waiting flushes."""
        self._appender = None
        closed, self._closed = self._closed, None
        if closed is not None:
            self._stalled.cancel()
            self._wanted.clear()
            closed.set_result(self._close())

    def _on_barrier(self, _: object) -> None:
        """Serve the waiting flushes, unless a later barrier is waiting for a call that has begun since."""
        appender = self._appender
        if self._closed is None or appender is None:
            return
        barrier = None if appender.kernel.is_past_barrier(appender.ino) else appender.kernel.start_barrier(appender.ino)
        if barrier is None:
            self.end()
        else:
            barrier.add_done_callback(self._on_barrier)

    @property
    def _tick_s(self) -> float:
        return min(self._stalled_s, READER_STALLED_S)

    def _on_stall(self) -> None:
        appender = self._appender
        if appender is not None and appender.is_writing():
            self._waited_s = -self._tick_s  # the program waits for the mount, perhaps until just before the next tick
        else:
            self._waited_s += self._tick_s
        if appender is not None and self._waited_s < (self._stalled_s if appender.may_wait_for_read() else STALLED_S):
            self._stalled.set(self._tick_s)
        else:
            self.end()

    async def _unless_wanted(self, waiting: Awaitable[None]) -> None:
        """Wait for buffer space, but not while a flush waits for the end of this call."""
        waits = [asyncio.ensure_future(waiting), asyncio.ensure_future(self._wanted.wait())]
        try:
            await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        finally:
            await cancel_all(waits)
