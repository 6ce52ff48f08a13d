"""Decides who reads the next request from /dev/fuse: the event loop, or a thread after a long WRITE.

The kernel copies a request in the reader's system call, and one long WRITE is usually followed by another. The thread reads
into a new `bytes`, which the write path keeps (dirty_extent.py). There is one reader at a time, so requests stay in order.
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
#: A shorter request would waste much of its buffer.
LONG_REQUEST_BYTES: Final = MAX_WRITE_BYTES * 3 // 4
_WAIT_MS: Final = 50


class Intake:
    """The thread that stands in for the event loop's reader of a descriptor."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._thread = Workers("intake", 1)
        self._is_stopped = False

    def stand_in(self, reader: Callable[[], None], receive: Callable[[bytes, int], None]) -> None:
        """Suspend `reader` until a request is short, or none comes. `receive` gets each request's buffer and size."""
        loop = asyncio.get_running_loop()

        def on_read(read: asyncio.Future[tuple[bytes, int]]) -> None:
            if self._is_stopped:
                return
            buffer, size = read.result()
            if size >= LONG_REQUEST_BYTES:
                self.stand_in(reader, receive)
            else:
                loop.add_reader(self._fd, reader)
            if size:
                receive(buffer, size)

        loop.remove_reader(self._fd)
        self._thread.run(_next_request, self._fd).add_done_callback(on_read)

    def stop(self) -> None:
        """Pass on no more requests. One that the thread still reads stays unanswered, and a successor gets it again."""
        self._is_stopped = True
        asyncio.get_running_loop().remove_reader(self._fd)

    async def close(self) -> None:
        """Wait until the thread no longer uses the descriptor. Call `stop` first."""
        self._thread.close()
        await asyncio.to_thread(self._thread.join)


def _next_request(fd: int) -> tuple[bytes, int]:
    """Read a request. The size is 0 after a pause or an error; if the error lasts, the event loop's next read gets it too."""
    with contextlib.suppress(OSError, MemoryError):
        buffer, readable = buffers.allocate_bytes(BUFFER_BYTES), select.poll()
        readable.register(fd, select.POLLIN)
        readable.poll(_WAIT_MS)
        with buffer.getbuffer() as view:
            size = os.readv(fd, [view])
        return buffer.getvalue(), size
    return b"", 0
