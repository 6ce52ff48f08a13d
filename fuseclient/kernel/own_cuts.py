"""Holds back the short READs of a file while this mount truncates it.

The mount shortens the file at once, but the kernel keeps the old size until the truncating thread has processed its answer.
Meanwhile it would pad a short READ with zeros up to that size. So such a READ waits, and then runs again. The thread sets the
new size before it waits for the READ's pages (fuse_do_setattr and fuse_open).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from time import monotonic

from keelfs.fuseclient.kernel import file_ends
from keelfs.fuseclient.kernel.callers import is_busy


@dataclass(slots=True)
class _Cut:
    """The last truncation of a file."""

    pid: int
    fh: int | None = None  # the new handle of an open with O_TRUNC
    until_s: float = 0.0  # once it is answered: when to assume that a thread that the mount cannot see has run


class OwnCuts:
    """The files of one mount whose truncation the kernel may not have completed."""

    def __init__(self, is_locked: Callable[[int], bool]) -> None:
        """`is_locked` returns whether a system call holds an inode's lock."""
        self.files: dict[int, _Cut] = {}
        self._is_locked = is_locked

    def begin(self, ino: int, pid: int) -> None:
        self.files[ino] = _Cut(pid)

    def note_answer(self, ino: int, fh: int | None) -> None:
        """Record that a truncation is being answered. `fh` is None unless it is an open."""
        cut = self.files.setdefault(ino, _Cut(0))
        cut.fh, cut.until_s = fh, monotonic() + file_ends.DEFER_S

    def note_handle(self, ino: int, fh: int) -> None:
        """Record a request through a handle, which proves that its open has returned."""
        if (cut := self.files.get(ino)) is not None and cut.fh == fh:
            cut.until_s = 0.0

    def forget(self, inodes: Iterable[int]) -> None:
        for ino in inodes:
            self.files.pop(ino, None)

    def is_waking(self, ino: int) -> bool:
        """Return whether the file's last truncation is answered, but its thread may not have set the size yet."""
        cut = self.files.get(ino)
        if cut is None or monotonic() >= cut.until_s or not is_busy(cut.pid):
            return False
        return cut.fh is not None or self._is_locked(ino)  # unlike an open, truncate(2) holds the lock until it returns

    async def wait(self, ino: int, unanswered: list[asyncio.Future[object]]) -> None:
        """Wait for these truncations of a file, and until the kernel has its new size."""
        if unanswered:
            await asyncio.wait(unanswered)
        while self.is_waking(ino):  # noqa: ASYNC110  # the kernel reports nothing
            await asyncio.sleep(file_ends.POLL_S)
