"""Moves the reading of /dev/fuse from the event loop to a thread while large WRITEs arrive.

The kernel copies a request's data during the read(2) call, which for a long WRITE would hold up the event loop. One long WRITE
is usually followed by another, so the thread takes over after the first. It reads each request into a new `bytes`, which the
write path can keep without a copy (dirty_extent.py). There is one reader at a time, so requests stay in order.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import select
from collections.abc import Callable
from typing import Final

from keelfs.base import buffers
from keelfs.base.workers import Workers
from keelfs.fuseclient.kernel import protocol as p
from keelfs.fuseclient.kernel.negotiation import MAX_WRITE_BYTES

BUFFER_BYTES: Final = MAX_WRITE_BYTES + p.IN_HEADER_BYTES + p.WRITE_IN.size + 4096
#: The request size from which the thread takes over. A shorter request would waste much of its dedicated buffer.
LONG_REQUEST_BYTES: Final = MAX_WRITE_BYTES * 3 // 4
_WAIT_MS: Final = 50


class Intake:
    """A thread that temporarily reads a descriptor in place of the event loop."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._thread = Workers("intake", 1)
        self._is_stopped = False

    def read_in_thread(self, reader: Callable[[], None], receive: Callable[[bytes, int], None]) -> None:
        """Read requests in the thread until one is short or none arrives, and then reinstall the event loop's `reader`.

        `receive` is called on the event loop with each request's buffer and size.
        """
        loop = asyncio.get_running_loop()

        def on_read(read: asyncio.Future[tuple[bytes, int]]) -> None:
            if self._is_stopped:
                return
            buffer, size = read.result()
            if size >= LONG_REQUEST_BYTES:
                self.read_in_thread(reader, receive)
            else:
                loop.add_reader(self._fd, reader)
            if size:
                receive(buffer, size)

        loop.remove_reader(self._fd)
        self._thread.run(_next_request, self._fd).add_done_callback(on_read)

    def stop(self) -> None:
        """Stop delivering requests.

        A request that the thread reads after this call stays unanswered. After a takeover, the kernel resends it to the new
        worker.
        """
        self._is_stopped = True
        asyncio.get_running_loop().remove_reader(self._fd)

    async def close(self) -> None:
        """Wait until the thread no longer uses the descriptor. Call `stop` first."""
        self._thread.close()
        await asyncio.to_thread(self._thread.join)


def _next_request(fd: int) -> tuple[bytes, int]:
    """Read a request into a new buffer, and return the buffer and the request's size.

    The size is 0 after a timeout or an error. If the error persists, the event loop's next read reports it.
    """
    with contextlib.suppress(OSError, MemoryError):
        buffer = buffers.allocate_bytes(BUFFER_BYTES)
        poller = select.poll()
        poller.register(fd, select.POLLIN)
        with buffer.getbuffer() as view:
            # A page fault fails in a process that is being killed. The kernel would fail the request instead of resending it.
            buffers.prefault(view)
            poller.poll(_WAIT_MS)
            size = os.readv(fd, [view])
        return buffer.getvalue(), size
    return b"", 0
