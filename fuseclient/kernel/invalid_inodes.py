"""Omits an invalidation that would only make the kernel ignore the attributes for which it is waiting.

The kernel ignores the answer to a GETATTR if any invalidation of the inode has overtaken the request, and goes on with the size
and the mode that it had before (fuse_change_attributes in fs/fuse/inode.c). After an earlier change these are out of date: a
read would stop at the old end of the file. A reconnect is the usual cause, because it invalidates every open file while the
requests wait for the servers.

So the driver omits an invalidation while a GETATTR waits, if the kernel has got nothing to cache since the last one. The kernel
would now accept an answer that is older than the change. The driver therefore repeats the requests that were under way, or
sends the invalidation just before their answers.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from keelfs.client.cache.staleness import Overtakes


class InvalidInodes:
    """The inodes of one mount for which the kernel has got nothing since their last invalidation."""

    def __init__(self) -> None:
        self.inodes: dict[int, bool] = {}  # whether the pages were dropped too
        self.omitted: Overtakes[int] = Overtakes()
        self._asked: Counter[int] = Counter()  # the GETATTRs that wait

    def needs(self, ino: int, *, data: bool) -> bool:
        """Whether an invalidation must be sent, which the caller then does. `data`: it drops the pages too."""
        has_no_pages = self.inodes.get(ino)
        if has_no_pages is not None and (has_no_pages or not data) and ino in self._asked:
            self.omitted.mark(ino)
            return False
        self.inodes[ino] = data or bool(has_no_pages)
        return True

    def discard(self, inodes: Iterable[int]) -> None:
        """Stop treating these inodes as invalid: the kernel may cache something of them again, or has evicted them."""
        for ino in inodes:
            self.inodes.pop(ino, None)

    def begin_wait(self, ino: int) -> None:
        self._asked[ino] += 1

    def end_wait(self, ino: int) -> None:
        self._asked[ino] -= 1
        if not self._asked[ino]:
            del self._asked[ino]
