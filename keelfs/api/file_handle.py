"""A low-level file handle. The Python API, the gateways and transfers all read and write through it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Sequence
from typing import Final, Self

from keelfs.base.buffers import Buffer, as_bytes
from keelfs.base.tasks import result_of
from keelfs.client.attr import Attr
from keelfs.client.junctions.routing import Junctions
from keelfs.client.operations import AttrChanges, Caller

#: The request size of `read` and `write`, which matches the kernel's.
PIECE_BYTES: Final = 1 << 20


class FileHandle:
    """Owns a handle of the file system. Use it on the client's event loop. It has no position, and raises FsError."""

    def __init__(self, files: Junctions, ino: int, fh: int) -> None:
        self.files, self.ino, self.fh = files, ino, fh

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Release the handle and its locks, without waiting for written data. A file without a name is removed."""
        self.files.locks.release(self.ino, self.fh)

    def getattr(self) -> Awaitable[Attr]:
        return result_of(self.files.attributes.getattr(self.ino, self.fh))

    async def setattr(self, changes: AttrChanges, caller: Caller) -> None:
        await self.files.attributes.setattr(self.ino, changes, self.fh, caller)

    def read_once(self, offset: int, size: int) -> Awaitable[Sequence[Buffer]]:
        """Read with one request. The buffers hold fewer than `size` bytes only at the end of the file."""
        return result_of(self.files.io.read(self.ino, self.fh, offset, size))

    async def read(self, offset: int, size: int) -> bytes:
        """Read `size` bytes, fewer only at the end of the file."""
        end, pieces = offset + size, list[Buffer]()
        for position in range(offset, end, PIECE_BYTES):
            pieces += await self.read_once(position, min(PIECE_BYTES, end - position))
        return as_bytes(pieces) if size < PIECE_BYTES else await asyncio.to_thread(as_bytes, pieces)

    def write_once(self, offset: int, data: memoryview, *, kill_privileges: bool = False) -> Awaitable[int]:
        """Write with one request, which copies `data` immediately.

        Return the number of bytes written. The write may be short near a quota's limit.
        """
        return result_of(self.files.io.write(self.ino, self.fh, offset, data, kill_privileges))

    async def write(self, offset: int, data: Buffer) -> None:
        """Write all of `data`."""
        view, written = memoryview(data), 0
        while written < len(view):
            written += await self.write_once(offset + written, view[written : written + PIECE_BYTES])

    async def share(self, offset: int, source: FileHandle, start: int, size: int, caller: Caller) -> int:
        """Clone `size` bytes at `start` of `source` to `offset`, without copying data. Both handles must have the same `files`.

        Return the number of bytes, which is short only at the end of `source`. Raises EOPNOTSUPP if the servers refuse to share
        blocks.
        """
        copied = 0
        while copied < size:
            positions = (source.ino, source.fh, start + copied, self.ino, self.fh, offset + copied)
            if not (count := await self.files.io.copy_range(*positions, size - copied, caller)):
                break
            copied += count
        return copied

    def flush(self) -> Awaitable[None]:
        """Store the written data, as close(2) does."""
        return result_of(self.files.locks.flush(self.ino, self.fh, 0))

    def fsync(self) -> Awaitable[None]:
        return result_of(self.files.fsync(self.ino, self.fh, False))
