"""Refuses the truncations that no program has asked for.

When a direct write past the cached size fails, the kernel truncates the file to that size, which would cut off what other
mounts have appended. The request is identical to that of ftruncate(2), so the driver checks which system call the caller is in.

If that cannot be determined, as in a pod, the client decides by the size and by the requests that came before. For that, the
driver marks each handle on which a write has failed. One mark per handle is enough, because the kernel keeps the inode locked
from the failed write until the truncation. The kernel ignores a refusal, and a program can call fstat(2) and try again.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterable

from keelfs.base.errors import FsError
from keelfs.fuseclient.kernel.callers import wants_truncation


class Truncations:
    """Marks the file handles of one mount on which a direct write has failed. `marks` are inherited from an earlier worker."""

    def __init__(self, marks: Iterable[bytes] = ()) -> None:
        self._marks = set(marks)

    def _save(self, mark: bytes, is_set: bool) -> None:
        """Save or remove a mark for the next worker. Only a mount with takeover overrides this."""

    def write_failed(self, ino: int, fh: int) -> None:
        """Mark a handle after a failed or short write that may have been direct."""
        if (mark := _mark(ino, fh)) not in self._marks:
            self._marks.add(mark)
            self._save(mark, True)

    def forget(self, ino: int, fh: int) -> None:
        if self._marks and (mark := _mark(ino, fh)) in self._marks:
            self._marks.remove(mark)
            self._save(mark, False)

    async def check(self, ino: int, fh: int, pid: int, is_suspect: Callable[[bool], bool] = bool) -> None:
        """Raise FsError if a truncation through this handle seems to be the kernel's own.

        `is_suspect` decides if the caller is unknown. Its argument is whether the handle is marked.
        After sending that error, the driver must call `forget`, so that an ftruncate(2) refused by mistake succeeds on retry.
        """
        is_from_program = await wants_truncation(pid)
        if is_from_program is None:
            is_from_program = not is_suspect(_mark(ino, fh) in self._marks)
        if not is_from_program:
            raise FsError(errno.ESTALE, "this size is outdated, and the kernel sends it after a failed write; call fstat first")
        self.forget(ino, fh)


def _mark(ino: int, fh: int) -> bytes:
    return ino.to_bytes(8) + fh.to_bytes(8)
