"""The file system operations that `raft` needs, as one small protocol, and their real implementation.

A write is durable when its call returns; there is no other kind of write, so no caller can forget a sync. Names are
durable after `sync_directory`. Errors are OSError with the kernel's errno. Tests implement the protocol with a disk that tears
writes, fills up, loses names or fails a sync.

Not here: any knowledge of the files' contents.
"""

from __future__ import annotations

import errno
import fcntl
import os
from typing import Protocol

from keelfs.base.directory_syncs import make_directory, sync_directory

_FLAG_UNSUPPORTED = frozenset((errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS))
#: Zeros are written in small pieces. Linux caches a file in folios as large as the writes that filled them, and every later
#: write and sync walks a whole folio. A durable write of 100 bytes took 178 µs of CPU after one write of 4 MiB, and 116 µs
#: after pieces of this size.
_ZEROS = bytes(64 << 10)


class Disk(Protocol):
    def make_directory(self, path: str) -> None:
        """Create the directory and its parents, unless they exist."""

    def list(self, directory: str) -> list[str]:
        """The names in the directory."""

    def lock(self, directory: str) -> int:
        """Lock the directory for this process until the handle is closed. Raises OSError(EBUSY) when another process holds the
        lock.
        """

    def open(self, path: str, *, create: bool = False) -> int:
        """Open a file for reading and writing, and return its descriptor."""

    def close(self, fd: int) -> None: ...

    def size(self, fd: int) -> int: ...

    def allocate(self, fd: int, size: int) -> None:
        """Reserve space for `size` bytes; unwritten parts read as zeros. Never shrinks the file."""

    def read(self, fd: int, count: int, offset: int) -> bytes:
        """Read `count` bytes, fewer only at the end of the file."""

    def write_durable(self, fd: int, data: bytes, offset: int) -> None:
        """Write, and return when the data survives a power loss. After an error any part may have been written."""

    def write_zeros(self, fd: int, count: int, offset: int) -> None:
        """Durably fill a range with zeros, to prepare it for being overwritten by small writes."""

    def rename(self, source: str, target: str) -> None: ...

    def remove(self, path: str) -> None: ...

    def sync_directory(self, directory: str) -> None:
        """Make creations, renames and removals in the directory durable."""


class RealDisk:
    """The operating system's files.

    Where the kernel supports it, `write_durable` is a single system call: pwritev2 with RWF_DSYNC. Overwriting previously
    written space changes no metadata, and costs about two thirds as much as an append with fdatasync.
    """

    def __init__(self) -> None:
        self._dsync = getattr(os, "RWF_DSYNC", 0)

    def make_directory(self, path: str) -> None:
        make_directory(path, strict=True)

    def list(self, directory: str) -> list[str]:
        return os.listdir(directory)

    def lock(self, directory: str) -> int:
        fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(fd)
            reason = "in use by another process; a log has one owner at a time, stop the other server first"
            raise OSError(errno.EBUSY, reason, directory) from None
        except OSError:
            os.close(fd)
            raise
        return fd

    def open(self, path: str, *, create: bool = False) -> int:
        return os.open(path, os.O_RDWR | (os.O_CREAT if create else 0), 0o600)

    def close(self, fd: int) -> None:
        os.close(fd)

    def size(self, fd: int) -> int:
        return os.fstat(fd).st_size

    def allocate(self, fd: int, size: int) -> None:
        try:
            os.posix_fallocate(fd, 0, size)
        except OSError as error:
            if error.errno not in _FLAG_UNSUPPORTED:
                raise
            if self.size(fd) < size:
                os.ftruncate(fd, size)

    def read(self, fd: int, count: int, offset: int) -> bytes:
        data = os.pread(fd, count, offset)
        if len(data) == count or not data:
            return data
        parts = [data]
        read_bytes = len(data)
        while read_bytes < count and (data := os.pread(fd, count - read_bytes, offset + read_bytes)):
            parts.append(data)
            read_bytes += len(data)
        return b"".join(parts)

    def write_durable(self, fd: int, data: bytes, offset: int) -> None:
        written = 0
        if self._dsync:
            try:
                written = os.pwritev(fd, (data,), offset, self._dsync)
                while written < len(data):
                    written += os.pwritev(fd, (memoryview(data)[written:],), offset + written, self._dsync)
            except OSError as error:
                if error.errno not in _FLAG_UNSUPPORTED:
                    raise
                self._dsync = 0
            else:
                return
        while written < len(data):
            written += os.pwrite(fd, memoryview(data)[written:], offset + written)
        os.fdatasync(fd)

    def write_zeros(self, fd: int, count: int, offset: int) -> None:
        end = offset + count
        while offset < end:
            offset += os.pwrite(fd, _ZEROS[: end - offset], offset)
        os.fdatasync(fd)

    def rename(self, source: str, target: str) -> None:
        os.rename(source, target)

    def remove(self, path: str) -> None:
        os.unlink(path)

    def sync_directory(self, directory: str) -> None:
        sync_directory(directory, strict=True)
