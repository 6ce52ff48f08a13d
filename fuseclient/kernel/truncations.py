"""Refuses the truncations that no program has asked for.

When a direct write past the cached size fails, the kernel truncates the file to that size, which cuts off what other mounts
have appended. The request looks like ftruncate(2), so the caller's system call decides.
If the call is unknown, the first truncation after a failed write is refused: the kernel ignores the error, and a
program can try again. One mark is enough, because the kernel locks the inode from such a write until its truncation.
"""

from __future__ import annotations

import errno
from collections.abc import Iterable

from keelfs.base.errors import FsError
from keelfs.fuseclient.kernel.callers import wants_truncation


class Truncations:
    """For the open files of one mount. `marks` are a predecessor's."""

    def __init__(self, marks: Iterable[bytes] = ()) -> None:
        self._marks = set(marks)

    def _save(self, mark: bytes, is_set: bool) -> None:
        """Record a change for a successor, if the mount can have one."""

    def write_failed(self, ino: int, fh: int) -> None:
        """Mark a handle after a failed or short write that may have been direct."""
        if (mark := _mark(ino, fh)) not in self._marks:
            self._marks.add(mark)
            self._save(mark, True)

    def forget(self, ino: int, fh: int) -> None:
        if self._marks and (mark := _mark(ino, fh)) in self._marks:
            self._marks.remove(mark)
            self._save(mark, False)

    async def check(self, ino: int, fh: int, pid: int) -> None:
        """Raise FsError if a truncation through this handle seems to be the kernel's own. Then answer, and call `forget`."""
        is_wanted = await wants_truncation(pid)
        if is_wanted is None:
            is_wanted = _mark(ino, fh) not in self._marks
        if not is_wanted:
            raise FsError(errno.EINTR)
        self.forget(ino, fh)


def _mark(ino: int, fh: int) -> bytes:
    return ino.to_bytes(8) + fh.to_bytes(8)
