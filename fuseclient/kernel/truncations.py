"""Refuses the truncations that no program has asked for.

When a direct write past the cached size fails, the kernel truncates the file to that size, which cuts off what other mounts
have appended. The request looks like ftruncate(2), so the caller's system call decides. That needs no state, and so works after
a takeover. If the call is unknown, the first truncation after a failed write is refused: the kernel ignores the error, and a
program can try again. One mark is enough, because the kernel locks the inode from such a write until its truncation.
"""

from __future__ import annotations

import errno

from keelfs.base.errors import FsError
from keelfs.fuseclient.kernel.callers import wants_truncation


class Truncations:
    """For the open files of one mount."""

    def __init__(self) -> None:
        self._failed: set[tuple[int, int]] = set()

    def write_failed(self, ino: int, fh: int) -> None:
        """Record a failed or short write that may have been direct."""
        self._failed.add((ino, fh))

    def forget(self, ino: int, fh: int) -> None:
        self._failed.discard((ino, fh))

    async def check(self, ino: int, fh: int, pid: int) -> None:
        """Raise FsError if a truncation through this handle seems to be the kernel's own."""
        has_failed = (ino, fh) in self._failed
        self.forget(ino, fh)
        is_wanted = await wants_truncation(pid)
        if is_wanted is False or (is_wanted is None and has_failed):
            raise FsError(errno.EINTR)
