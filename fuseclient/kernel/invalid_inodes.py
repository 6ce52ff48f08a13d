"""Keeps invalidations from making the kernel ignore the attributes for which it has asked.

The kernel ignores the answer to a GETATTR if the inode is invalidated between the creation of the request and the moment when
the caller wakes up. The call goes on with the size and the mode from before (fuse_change_attributes in fs/fuse/inode.c). After
an earlier change these are out of date: a read would stop at the old end of the file. So the driver invalidates only what the
kernel has taken:
- If the kernel has got nothing to cache since the last invalidation, the next one is omitted. The kernel would now accept an
  answer that is older than the change. The driver therefore repeats the requests that were under way, or sends the
  invalidation just before their answers.
- If an answer has just been sent, the invalidation waits until the caller has run.

This cannot cover every case. Pages must be dropped when a lease ends, even if a GETATTR is waiting for the servers, and each
notification that drops pages also voids that request (fuse_reverse_inval_inode). Nothing repairs the call afterwards: no
notification sets a mode, and read(2) returns any error of its GETATTR instead of trying again. docs/reference/filesystem.md
lists what remains.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from time import monotonic
from typing import Final

from keelfs.base.bounded import BoundedMap
from keelfs.fuseclient.kernel.callers import wait_until_run

#: Counted from the answer, so it also limits the sum of the waits in a burst of invalidations.
WAKE_MAX_S: Final = 0.1
#: Of the event loop's time, in the long run. Otherwise one program without a CPU could stall the whole mount.
_WAITING_SHARE: Final = 0.1
_RECENT_MAX: Final = 1024


class InvalidInodes:
    """The inodes of one mount for which the kernel has got no attributes since their last invalidation."""

    def __init__(self) -> None:
        self.inodes: dict[int, bool] = {}  # whether the kernel has no pages either
        self.tick = 0  # counts the omitted invalidations
        self._omitted: dict[int, int] = {}  # the tick of each inode's last one
        #: By thread, until its next request: the time of its last answer, and the inodes in it.
        self.waking: BoundedMap[int, tuple[float, Collection[int]]] = BoundedMap(_RECENT_MAX)
        #: Inodes in the answers to changes, such as SETATTR and LINK. The kernel takes these whatever has overtaken them, so an
        #: invalidation may have had no effect. None is omitted until the kernel asks for the attributes.
        self._changed: BoundedMap[int, None] = BoundedMap(_RECENT_MAX)
        self._repaid_s = 0.0  # when the waits so far will be within their share

    def needs(self, ino: int, *, data: bool) -> bool:
        """Whether an invalidation must be sent, which the caller then does. `data`: it drops the pages too."""
        has_no_pages = self.inodes.get(ino)
        if has_no_pages is not None and (has_no_pages or not data) and ino not in self._changed:
            self._omitted[ino] = self.tick = self.tick + 1
            return False
        self._wait_for_callers(ino)
        self.inodes[ino] = data or bool(has_no_pages)
        return True

    def _wait_for_callers(self, ino: int) -> None:
        """Block until the kernel has processed the answers about an inode. Their callers need only a CPU for that. The event
        loop must not go on meanwhile, because later answers and acknowledgements rely on the invalidation."""
        now_s = monotonic()
        debt_s = max(0.0, self._repaid_s - now_s) * _WAITING_SHARE
        for pid, (answered_s, inodes) in list(self.waking.items()):
            if now_s >= answered_s + WAKE_MAX_S:
                del self.waking[pid]
            elif ino in inodes:
                del self.waking[pid]
                wait_until_run(pid, answered_s + WAKE_MAX_S - debt_s)
                waited_s = min(monotonic() - now_s, WAKE_MAX_S)  # any more was a pause of this process
                self._repaid_s = now_s + (debt_s + waited_s) / _WAITING_SHARE

    def was_omitted(self, ino: int, tick: int) -> bool:
        """Whether an invalidation of the inode was omitted after `tick`."""
        return self._omitted.get(ino, 0) > tick

    def asked(self, ino: int) -> None:
        """Record that the kernel asks for an inode's attributes."""
        self._changed.pop(ino, None)

    def answered(self, pid: int, inodes: Collection[int], *, is_change: bool) -> None:
        """Record that a thread gets the attributes of these inodes."""
        self.waking.put(pid, (monotonic(), inodes))
        for ino in inodes:
            self.inodes.pop(ino, None)
            if is_change:
                if len(self._changed) == _RECENT_MAX:  # the kernel may still have the attributes of the oldest
                    self.inodes.pop(next(iter(self._changed)), None)
                self._changed.put(ino, None)

    def fills(self, ino: int, *, acls: bool) -> None:
        """Record that the kernel may cache pages of an invalid inode, or its ACLs, which count as attributes."""
        if acls:
            del self.inodes[ino]
        else:
            self.inodes[ino] = False

    def forget(self, inodes: Iterable[int]) -> None:
        """Forget inodes that the kernel has evicted."""
        for ino in inodes:
            self.inodes.pop(ino, None)
            self._omitted.pop(ino, None)
