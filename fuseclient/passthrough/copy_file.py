"""The local file that holds a passthrough copy.

Methods raise OSError. Methods that read or write data are blocking, and only one of them may run at a time.

After each of its own writes, the mount resets the file's modification time to 0. Any other time shows that another program has
written to the file.

A copy is *exposed* while a program could map it for writing. The kernel does not report such writes. So a second file then
holds a digest of each segment as the mount wrote it, and a segment with another digest has been changed through a mapping.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import hashlib
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from keelfs.base.errors import ignoring
from keelfs.base.local_files import open_fd

SEGMENT_BYTES: Final = 64 << 10
_DIGEST_BYTES: Final = 16
# The digest of an all-zero segment. It is all zeros too, so that holes in the copy can be holes in the file of digests.
_ZEROS_DIGEST: Final = bytes(_DIGEST_BYTES)
_INVALID_DIGEST: Final = b"\xff" * _DIGEST_BYTES  # matches no data, so the segment keeps counting as changed
#: The open(2) flags of a descriptor that is registered as a backing file. On Linux, access mode 3 (O_ACCMODE) checks for read
#: and write permission, but gives a descriptor that can neither read nor write.
FOR_KERNEL: Final = os.O_ACCMODE | os.O_DIRECT


def _digest(segment: bytes) -> bytes:
    """Hash a segment without its trailing zeros, so that extending the file does not change the digest.

    A CRC would not do: it misses changes to pages that contain their own CRC.
    """
    data = segment.rstrip(b"\0")
    return hashlib.sha256(data).digest()[:_DIGEST_BYTES] if data else _ZEROS_DIGEST


def _write_all(fd: int, data: bytes, offset: int) -> None:
    view = memoryview(data)
    while view:
        count = os.pwrite(fd, view, offset)
        view, offset = view[count:], offset + count


class CopyFile:
    def __init__(self, path: Path, *, is_new: bool, is_exposed: bool = False) -> None:
        self._path = path
        self._digests_path = path.with_suffix(".digests")
        self._digests = os.open(self._digests_path, os.O_RDWR) if is_exposed else None
        self._was_touched = is_exposed
        if is_new:
            self.unlink()  # an earlier worker may have created the file, and died before recording it
        self._fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | (os.O_CREAT | os.O_EXCL if is_new else 0), 0o600)
        if is_new:
            self.mark_untouched()

    @property
    def size(self) -> int:
        return os.fstat(self._fd).st_size

    @property
    def is_exposed(self) -> bool:
        return self._digests is not None

    @property
    def is_touched(self) -> bool:
        """Whether another program has written to the file since `mark_untouched`."""
        return self._was_touched or bool(os.fstat(self._fd).st_mtime_ns)

    def mark_untouched(self) -> None:
        os.utime(self._fd, ns=(0, 0))
        self._was_touched = False

    def for_kernel(self) -> contextlib.AbstractContextManager[int]:
        """Open a descriptor to register as the backing file. It counts as neither a reader nor a writer.

        The kernel reopens the file with the flags of each program, so the disk must support O_DIRECT.
        """
        return self._opened(FOR_KERNEL)

    def has_users(self, *, writers: bool = False) -> bool:
        """Return whether a program has the file open or mapped. With `writers`, only write access counts.

        A mapping outlasts its FUSE handle, so counting handles is not enough. Instead this tries to take a file lease
        (F_SETLEASE), which the kernel refuses for a file in use. Do not call this while the kernel may be opening the file: the
        lease would make an open with O_NONBLOCK fail.
        """
        try:
            # A concurrent open would break the lease, and the default signal for that, SIGIO, would kill this process.
            fcntl.fcntl(self._fd, fcntl.F_SETSIG, signal.SIGURG)
            fcntl.fcntl(self._fd, fcntl.F_SETLEASE, fcntl.F_RDLCK if writers else fcntl.F_WRLCK)
        except OSError:
            return True
        with contextlib.suppress(OSError):
            fcntl.fcntl(self._fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)
        return False

    # contents

    def read(self, offset: int, size: int) -> bytes:
        return os.pread(self._fd, size, offset)

    def write(self, offset: int, data: bytes, *, overrides: bool) -> None:
        """Write to the copy. Segments that were changed through a mapping are skipped, unless `overrides` is set."""
        with self._writing() as fd:
            if self._digests is None:
                _write_all(fd, data, offset)
                return
            end = offset + len(data)
            for base in range(offset - offset % SEGMENT_BYTES, end, SEGMENT_BYTES):
                start = max(base, offset)
                self._merge(fd, base, start - base, data[start - offset : base + SEGMENT_BYTES - offset], overrides)

    def resize(self, size: int) -> None:
        with self._writing() as fd:
            if self._digests is not None and size < self.size:
                full_segments, tail_bytes = divmod(size, SEGMENT_BYTES)
                self._merge(
                    fd, size - tail_bytes, tail_bytes, bytes(min(SEGMENT_BYTES - tail_bytes, self.size - size)), overrides=True
                )
                os.ftruncate(self._digests, (full_segments + 1) * _DIGEST_BYTES)
            os.ftruncate(fd, size)

    def _merge(self, fd: int, base: int, offset: int, data: bytes, overrides: bool) -> None:
        """Write `data` at byte `offset` of the segment that begins at `base`, and update the digest."""
        old = self.read(base, SEGMENT_BYTES).ljust(offset, b"\0")
        is_changed = _digest(old) != self._digest_at(base)
        if old[offset : offset + len(data)] != data and (overrides or not is_changed):
            _write_all(fd, data, base + offset)
        if not is_changed:
            self.accept(base, old[:offset] + data + old[offset + len(data) :])
        elif overrides:
            self._set_digest(base, _INVALID_DIGEST)

    # writes through mappings

    def expose(self) -> None:
        """Record the digest of each segment. This reads the whole file except its holes, which may be terabytes long."""
        self._digests = os.open(self._digests_path, os.O_RDWR | os.O_CREAT | os.O_TRUNC, 0o600)
        try:
            base = self._segment_with_data(0)
            while base is not None:
                self.accept(base, self.read(base, SEGMENT_BYTES))
                base = self._segment_with_data(base + SEGMENT_BYTES)
        except OSError:
            self._close_digests()
            raise

    def _segment_with_data(self, offset: int) -> int | None:
        with ignoring(errno.ENXIO, of=OSError):
            return os.lseek(self._fd, offset, os.SEEK_DATA) // SEGMENT_BYTES * SEGMENT_BYTES
        return None

    def changed(self, offset: int, size: int) -> list[tuple[int, bytes]]:
        """Return (offset, bytes) of each segment in a range that a mapping has changed. `offset` must be segment-aligned."""
        segments = ((base, self.read(base, SEGMENT_BYTES)) for base in range(offset, offset + size, SEGMENT_BYTES))
        return [(base, data) for base, data in segments if data and _digest(data) != self._digest_at(base)]

    def accept(self, base: int, segment: bytes) -> None:
        """Record a segment's digest, so that these bytes no longer count as changed through a mapping."""
        self._set_digest(base, _digest(segment))

    def end_exposure(self) -> None:
        self._close_digests()
        self.mark_untouched()

    def _digest_at(self, base: int) -> bytes:
        assert self._digests is not None
        return os.pread(self._digests, _DIGEST_BYTES, base // SEGMENT_BYTES * _DIGEST_BYTES) or _ZEROS_DIGEST

    def _set_digest(self, base: int, digest: bytes) -> None:
        assert self._digests is not None
        _write_all(self._digests, digest, base // SEGMENT_BYTES * _DIGEST_BYTES)

    def _close_digests(self) -> None:
        if self._digests is not None:
            os.close(self._digests)
            self._digests = None
            self._digests_path.unlink(missing_ok=True)

    # cleanup

    def unlink(self) -> None:
        """Remove the file's name. This is quick, because its blocks are freed only when it is closed."""
        self._path.unlink(missing_ok=True)

    def close(self) -> None:
        self._close_digests()
        os.close(self._fd)

    @contextlib.contextmanager
    def _writing(self) -> Iterator[int]:
        """Open the file for one write. If the descriptor stayed open, `has_users` would count it as a user."""
        with self._opened(os.O_WRONLY) as fd:
            self._was_touched = self.is_touched
            try:
                yield fd
            finally:
                os.utime(fd, ns=(0, 0))

    def _opened(self, flags: int) -> contextlib.AbstractContextManager[int]:
        return open_fd(f"/proc/self/fd/{self._fd}", flags)  # works even if the cache directory was emptied
