"""The one wrapper of an open file. The Python API, the gateways and transfers all read and write through it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Sequence
from typing import Final, Self

from keelfs.base.buffers import Buffer, as_bytes
from keelfs.base.tasks import result_of
from keelfs.client.attr import Attr
from keelfs.client.junctions.routing import Junctions
from keelfs.client.operations import AttrChanges, Caller

#: `read` and `write` ask the file system for this much at a time, as the kernel does.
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
        for at in range(offset, end, PIECE_BYTES):
            pieces += await self.read_once(at, min(PIECE_BYTES, end - at))
        return as_bytes(pieces) if size < PIECE_BYTES else await asyncio.to_thread(as_bytes, pieces)

    def write_once(self, offset: int, data: memoryview, *, kill_privileges: bool = False) -> Awaitable[int]:
        """Write with one request, which copies `data` at once. Returns the bytes written: fewer just below a quota."""
        return result_of(self.files.io.write(self.ino, self.fh, offset, data, kill_privileges))

    async def write(self, offset: int, data: Buffer) -> None:
        """Write all of `data`."""
        view, at = memoryview(data), 0
        while at < len(view):
            at += await self.write_once(offset + at, view[at : at + PIECE_BYTES])

    async def share(self, offset: int, source: FileHandle, start: int, size: int, caller: Caller) -> int:
        """Put `size` bytes of `source`, from `start`, at `offset` without copying data. Both need the same file system.

        Returns the number of bytes, fewer only at the end of `source`. EOPNOTSUPP if the servers refuse to share blocks."""
        done = 0
        while done < size:
            places = (source.ino, source.fh, start + done, self.ino, self.fh, offset + done)
            if not (count := await self.files.io.copy_range(*places, size - done, caller)):
                break
            done += count
        return done

    def flush(self) -> Awaitable[None]:
        """Store the written data, as close(2) does."""
        return result_of(self.files.locks.flush(self.ino, self.fh, 0))

    def fsync(self) -> Awaitable[None]:
        return result_of(self.files.fsync(self.ino, self.fh, False))
