"""Omits or delays invalidations that would make the kernel ignore the answer to a pending GETATTR.

The kernel ignores the answer to a GETATTR if the inode is invalidated after the request is created and before the caller wakes
up. The system call then continues with the previously cached size and mode (fuse_change_attributes in fs/fuse/inode.c). If an
earlier change has made these stale, a read would stop at the old end of the file. So the driver invalidates only what the
kernel has cached:
- If the kernel has received nothing to cache since the last invalidation, the next invalidation is omitted. The kernel would
  then accept an answer that is older than the change. So the driver repeats the requests that were in flight, or sends the
  invalidation just before their answers.
- If an answer has just been sent, the invalidation waits until the caller has run.

This cannot cover every case. Pages must be dropped when a lease ends, even if a GETATTR is waiting for the servers. Each
notification that drops pages also makes the kernel ignore the answer to that GETATTR (fuse_reverse_inval_inode). The driver
cannot correct this afterwards: no notification sets a mode, and failing the GETATTR would make read(2) fail instead of
retrying. docs/reference/filesystem.md lists the remaining cases.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from time import monotonic
from typing import Final

from keelfs.base.bounded import BoundedMap
from keelfs.fuseclient.kernel.callers import wait_until_run

#: How long an invalidation waits for a caller to run. It counts from the answer, so it also limits the total wait in a burst of
#: invalidations.
WAKE_MAX_S: Final = 0.1
#: The share of the event loop's time that these waits may take in the long run. Without this limit, one program that is starved
#: of CPU time could stall the whole mount.
_WAITING_SHARE: Final = 0.1
_RECENT_MAX: Final = 1024


class InvalidInodes:
    """The inodes of one mount for which the kernel has received no attributes since their last invalidation."""

    def __init__(self) -> None:
        self.inodes: dict[int, bool] = {}  # the value is True if the inode's pages were dropped too
        self.tick = 0  # counts the omitted invalidations
        self._omitted: dict[int, int] = {}  # by inode: the tick of its last omitted invalidation
        #: Threads that may not have processed their last answer yet. Maps a thread ID to the time of that answer and the inodes
        #: in it. The thread's next request removes the entry.
        self.waking: BoundedMap[int, tuple[float, Collection[int]]] = BoundedMap(_RECENT_MAX)
        #: Inodes whose attributes were sent in the answer to a change, such as SETATTR or LINK. The kernel accepts such an
        #: answer even after a newer invalidation, so it may still have attributes cached. Invalidations of these inodes are
        #: therefore always sent, until the kernel asks for the attributes again.
        self._changed: BoundedMap[int, None] = BoundedMap(_RECENT_MAX)
        self._repaid_s = 0.0  # when the waits so far will amount to only _WAITING_SHARE of the elapsed time

    def must_invalidate(self, ino: int, *, data: bool) -> bool:
        """Return whether an invalidation must be sent, and if so, record it as sent. With `data`, it drops the pages too.

        This may block for up to WAKE_MAX_S, until the kernel has processed recent answers about the inode.
        """
        has_no_pages = self.inodes.get(ino)
        if has_no_pages is not None and (has_no_pages or not data) and ino not in self._changed:
            # The kernel has nothing to drop. Sending the invalidation could only make it ignore a GETATTR in flight.
            self._omitted[ino] = self.tick = self.tick + 1
            return False
        self._wait_for_callers(ino)
        self.inodes[ino] = data or bool(has_no_pages)
        return True

    def _wait_for_callers(self, ino: int) -> None:
        """Block until the kernel has processed the recent answers about an inode.

        The wait is short, because the calling threads only need to be scheduled. It blocks the event loop on purpose, because
        later answers and acknowledgements rely on the invalidation having been sent.
        """
        now_s = monotonic()
        # Recent waits count as a debt that shortens this one, which keeps their sum within _WAITING_SHARE.
        debt_s = max(0.0, self._repaid_s - now_s) * _WAITING_SHARE
        for pid, (answered_s, inodes) in list(self.waking.items()):
            if now_s >= answered_s + WAKE_MAX_S:
                del self.waking[pid]
            elif ino in inodes:
                del self.waking[pid]
                wait_until_run(pid, answered_s + WAKE_MAX_S - debt_s)
                waited_s = min(monotonic() - now_s, WAKE_MAX_S)  # a longer time means that this process was paused
                self._repaid_s = now_s + (debt_s + waited_s) / _WAITING_SHARE

    def was_omitted(self, ino: int, tick: int) -> bool:
        """Whether an invalidation of the inode was omitted after `tick`."""
        return self._omitted.get(ino, 0) > tick

    def note_getattr(self, ino: int) -> None:
        """Record that the kernel asks for an inode's attributes."""
        self._changed.pop(ino, None)

    def note_answer(self, pid: int, inodes: Collection[int], *, is_change: bool) -> None:
        """Record that a thread gets the attributes of these inodes."""
        self.waking.put(pid, (monotonic(), inodes))
        for ino in inodes:
            self.inodes.pop(ino, None)
            if is_change:
                if len(self._changed) == _RECENT_MAX:
                    # The oldest entry is about to be evicted. The kernel may still have that inode's attributes, so its next
                    # invalidation must not be omitted.
                    self.inodes.pop(next(iter(self._changed)), None)
                self._changed.put(ino, None)

    def note_cache_fill(self, ino: int, *, acls: bool) -> None:
        """Record that the kernel may cache pages of an invalidated inode again, or with `acls`, its ACLs.

        Cached ACLs count as cached attributes.
        """
        if acls:
            del self.inodes[ino]
        else:
            self.inodes[ino] = False

    def forget(self, inodes: Iterable[int]) -> None:
        """Forget inodes that the kernel has evicted."""
        for ino in inodes:
            self.inodes.pop(ino, None)
            self._omitted.pop(ino, None)
