"""Makes sure that the kernel learns the new end of a file that another mount has shortened.

No notification sets a size. A program that reads below the old size causes only a READ, and the kernel takes a short answer for
the end of the file. But it ignores that end if the inode was invalidated, or got new attributes, since the request began. It
then gives the program zeros up to the old size (fuse_read_update_size in fs/fuse/file.c).

A READ keeps its pages locked, so a drop of pages that has overtaken it cannot end. While a drop is under way, the driver
therefore refuses a short READ. The kernel's first try is a read-ahead, whose error no program sees, and the kernel repeats it.
Nothing may overtake that repetition. So the driver defers the file's invalidations, their acknowledgements and the answers
with its attributes until the kernel has processed the repetition. If that takes too long, a program gets EINTR, not zeros.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from time import monotonic
from typing import Final

from keelfs.fuseclient.kernel.callers import is_busy
from keelfs.fuseclient.kernel.page_drops import PageDrops

#: The longest wait for the repetition, and again for the caller to wake up. Other mounts' changes wait as long.
DEFER_S: Final = 0.4
_LOOK_AGAIN_S: Final = 0.001


@dataclass(slots=True)
class _Repetition:
    until_s: float
    refused: list[range] = field(default_factory=list)  # the bytes of refused READs; a READ that begins there repeats one
    is_awaited: bool = False  # the repetition has not arrived yet
    callers: set[int] = field(default_factory=set)  # of the repetitions that were answered


class FileEnds:
    """For the files of one mount, by node id. `drop` returns the notification that drops a file's pages."""

    def __init__(self, pages: PageDrops, drop: Callable[[int], bytes]) -> None:
        self.old_sizes: dict[int, int] = {}  # of changed files: the largest size that the kernel may still have
        self._pages = pages
        self._drop = drop
        self._repetitions: dict[int, _Repetition] = {}

    def changed(self, nodeid: int, old_size: int) -> None:
        """Record that a file has changed, which had this size."""
        if old_size > self.old_sizes.get(nodeid, 0):
            self.old_sizes[nodeid] = old_size

    def forget(self, nodeids: Iterable[int]) -> None:
        """Forget inodes that the kernel has evicted."""
        for nodeid in nodeids:
            self.old_sizes.pop(nodeid, None)

    def is_deferred(self, nodeid: int) -> bool:
        return nodeid in self._repetitions

    def may_answer(self, nodeid: int, offset: int, size: int, length: int, pid: int) -> bool:
        """Decide on a buffered READ of `size` bytes that has found `length`, of a file in `old_sizes`. The caller must send the
        answer, or EINTR, before it returns to the event loop."""
        is_dropping = self._pages.has(nodeid)
        if length == size or offset + length >= self.old_sizes[nodeid]:
            if not is_dropping and offset + length >= self.old_sizes[nodeid]:
                del self.old_sizes[nodeid]
            return True
        # After an empty answer, the kernel takes `offset` for the size. That overtakes the READ that has the real end.
        is_beyond_end = offset > 0 and not length
        if not is_dropping and not is_beyond_end:
            del self.old_sizes[nodeid]
            return True
        repetition = self._defer(nodeid)
        if is_dropping and not any(offset in one for one in repetition.refused):
            self._pages.wait_until_begun(nodeid)
            repetition.refused.append(range(offset, offset + size))
            repetition.is_awaited, repetition.until_s = True, monotonic() + DEFER_S
            return False
        if is_dropping:
            repetition.callers.add(pid)
            if repetition.is_awaited:
                repetition.is_awaited, repetition.until_s = False, monotonic() + DEFER_S
        if is_beyond_end:
            repetition.refused.clear()
        return True

    def _defer(self, nodeid: int) -> _Repetition:
        repetition = self._repetitions.get(nodeid)
        if repetition is None:
            repetition = self._repetitions[nodeid] = _Repetition(monotonic())
            self._pages.defer(nodeid, self._drop(nodeid))
            asyncio.get_running_loop().call_soon(self._resume_when_done, nodeid)
        return repetition

    def _resume_when_done(self, nodeid: int) -> None:
        """The kernel processes a repetition in the caller's thread, which the answer has made runnable."""
        repetition = self._repetitions[nodeid]
        if monotonic() < repetition.until_s and (repetition.is_awaited or any(map(is_busy, repetition.callers))):
            asyncio.get_running_loop().call_later(_LOOK_AGAIN_S, self._resume_when_done, nodeid)
        else:
            del self._repetitions[nodeid]
            self._pages.resume(nodeid)
