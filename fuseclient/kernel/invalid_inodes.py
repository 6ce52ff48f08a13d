"""Omits invalidations of inodes that are invalid in the kernel already.

The kernel ignores the answer to a GETATTR if any invalidation of the inode has overtaken the request, and goes on with the size
and the mode that it had before (fuse_change_attributes in fs/fuse/inode.c). After an earlier change these are out of date: a
read would stop at the old end of the file. A reconnect is the usual cause, because it invalidates every open file while the
requests wait for the servers.

So an inode gets no further invalidation until the driver has sent the kernel something to cache. Without it, the kernel would
accept an answer that is older than the change. The driver therefore asks for the attributes again, or sends the invalidation
just before such an answer.
"""

from __future__ import annotations

from collections.abc import Iterable

from keelfs.client.cache.staleness import Overtakes


class InvalidInodes:
    """The inodes of one mount for which the kernel has got nothing since their last invalidation."""

    def __init__(self) -> None:
        self.inodes: dict[int, bool] = {}  # whether the pages were dropped too
        self.omitted: Overtakes[int] = Overtakes()

    def needs(self, ino: int, *, data: bool) -> bool:
        """Whether an invalidation must be sent, which the caller then does. `data`: it drops the pages too."""
        has_no_pages = self.inodes.get(ino)
        if has_no_pages is None or (data and not has_no_pages):
            self.inodes[ino] = data
            return True
        self.omitted.mark(ino)
        return False

    def discard(self, inodes: Iterable[int]) -> None:
        """The kernel may cache something of these inodes again, or has evicted them."""
        for ino in inodes:
            self.inodes.pop(ino, None)
