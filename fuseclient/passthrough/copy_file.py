"""The local file that holds a passthrough copy. Its methods may block, and raise OSError.

When the copy is complete, the mount sets the file's modification time to 0. Any other time shows that another program has
written to the file.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import mmap
import os
import signal
import struct
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from crc32c import crc32c

from keelfs.base import libc
from keelfs.base.buffers import Buffer
from keelfs.base.local_files import open_fd

#: The unit in which copies are written and verified.
SEGMENT_BYTES: Final = 4 << 20
#: The open(2) flags of a descriptor that is registered as a backing file. On Linux, access mode 3 (O_ACCMODE) checks for read
#: and write permission, but gives a descriptor that can neither read nor write.
FOR_KERNEL: Final = os.O_ACCMODE | os.O_DIRECT
_SYS_CACHESTAT: Final = 451  # the same on all architectures
_CACHESTAT_RANGE: Final = struct.Struct("=2Q")  # offset, length
_CACHESTAT: Final = struct.Struct("=5Q")  # counts of pages, of which the first is that of cached pages


class CopyFile:
    def __init__(self, path: Path, *, is_new: bool) -> None:
        self._path = path
        if is_new:
            self.unlink()  # an earlier worker may have created the file, and died before recording it
        self._fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | (os.O_CREAT | os.O_EXCL if is_new else 0), 0o600)

    @property
    def size(self) -> int:
        return os.fstat(self._fd).st_size

    def is_touched(self, size: int) -> bool:
        """Return whether the file's time or size has changed since `finish(size)`."""
        file_stat = os.fstat(self._fd)
        return bool(file_stat.st_mtime_ns) or file_stat.st_size != size

    def evicted_segments(self) -> list[int]:
        """Return the numbers of the segments that are not completely in the page cache."""
        size = self.size
        if self._is_in_memory(0, size):
            return []
        starts = range(0, size, SEGMENT_BYTES)
        return [start // SEGMENT_BYTES for start in starts if not self._is_in_memory(start, min(SEGMENT_BYTES, size - start))]

    def _is_in_memory(self, offset: int, size: int) -> bool:
        """Return whether the page cache has all of a range. False if the kernel or a seccomp filter refuses cachestat(2)."""
        answer = ctypes.create_string_buffer(_CACHESTAT.size)
        try:
            libc.call("syscall", _SYS_CACHESTAT, self._fd, _CACHESTAT_RANGE.pack(offset, size), answer, 0)
        except OSError:
            return False
        cached_pages: int = _CACHESTAT.unpack(answer.raw)[0]
        return cached_pages * mmap.PAGESIZE >= size

    def for_kernel(self) -> contextlib.AbstractContextManager[int]:
        """Open a descriptor to register as the backing file. It counts as neither a reader nor a writer.

        The kernel reopens the file with the flags of each program, so the disk must support O_DIRECT.
        """
        return self._opened(FOR_KERNEL)

    def has_users(self) -> bool:
        """Return whether a program has the file open or mapped.

        A mapping outlasts its FUSE handle, so counting handles is not enough. Instead this tries to take a file lease
        (F_SETLEASE), which the kernel refuses for a file in use. Do not call this while the kernel may be opening the file: the
        lease would make an open with O_NONBLOCK fail.
        """
        try:
            # A concurrent open would break the lease, and the default signal for that, SIGIO, would kill this process.
            fcntl.fcntl(self._fd, fcntl.F_SETSIG, signal.SIGURG)
            fcntl.fcntl(self._fd, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        except OSError:
            return True
        with contextlib.suppress(OSError):
            fcntl.fcntl(self._fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)
        return False

    def checksum(self, segment: int) -> int:
        """Read a segment, and return its CRC."""
        return crc32c(os.pread(self._fd, SEGMENT_BYTES, segment * SEGMENT_BYTES))

    def write(self, offset: int, pieces: Sequence[Buffer]) -> int:
        """Write `pieces` from `offset` on, and return their CRC."""
        data = b"".join(pieces)
        # A descriptor that stayed open would count in `has_users`.
        with self._opened(os.O_WRONLY) as fd:
            view = memoryview(data)
            while view:
                count = os.pwrite(fd, view, offset)
                view, offset = view[count:], offset + count
        return crc32c(data)

    def finish(self, size: int) -> None:
        """End the file at `size`, and mark it as untouched."""
        with self._opened(os.O_WRONLY) as fd:
            os.ftruncate(fd, size)
            os.fdatasync(fd)  # otherwise nobody would learn that the disk has refused the data
            os.utime(fd, ns=(0, 0))

    def unlink(self) -> None:
        """Remove the file's name. This is quick, because its blocks are freed only when it is closed."""
        self._path.unlink(missing_ok=True)

    def close(self) -> None:
        os.close(self._fd)

    def _opened(self, flags: int) -> contextlib.AbstractContextManager[int]:
        return open_fd(f"/proc/self/fd/{self._fd}", flags)  # works even if the cache directory was emptied
