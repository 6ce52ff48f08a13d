"""Makes sure that the kernel learns the new end of a file that another mount has shortened.

No notification sets a size. A program that reads below the old size causes only a READ, and the kernel takes a short answer for
the end of the file. But it ignores that end if the inode was invalidated, written or got new attributes since the READ began.
It then gives the program zeros up to the old size (fuse_read_update_size in fs/fuse/file.c). Once it has taken the end from one
short answer, it also ignores those of all other READs that are under way.

A READ keeps its pages locked, so a drop of pages that has overtaken it cannot end. While a drop is under way, the driver
therefore trusts no short READ, nor one that a change on this mount has overtaken, and begins a *round*. For that time it defers
the file's invalidations, their acknowledgements and the answers with its attributes. A round has three steps:
1. The driver refuses each short READ. The kernel's first try is a read-ahead, whose error no program sees, and the kernel
   repeats it page by page. The driver holds the repetitions until it has them all, or one with the real end.
2. It answers the one with the lowest end, which nothing can have overtaken, and waits until the kernel has processed that.
3. It answers the others, which are now beyond the end that the kernel knows.
A repetition that misses its round is refused again, and on rare occasions a first try is no read-ahead. Then a program gets
EINTR, not zeros.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass, field
from time import monotonic
from typing import Final

from keelfs.fuseclient.kernel.callers import is_busy
from keelfs.fuseclient.kernel.page_drops import PageDrops
from keelfs.fuseclient.kernel.replies import inval_inode

#: How long a step of a round waits after its last event. Other mounts' changes wait as long.
DEFER_S: Final = 0.4
_LOOK_AGAIN_S: Final = 0.001


@dataclass(slots=True)
class _Round:
    """One attempt to tell the kernel a file's end. `until_s`: the deadline of the present step."""

    until_s: float
    looked: asyncio.Future[None]  # held READs wait for it
    #: The bytes and the caller of each refused READ. A READ that begins in these bytes is its repetition.
    refused: list[tuple[range, int]] = field(default_factory=list)
    awaited: set[int] = field(default_factory=set)  # those callers, until their repetitions arrive
    held: dict[int, int] = field(default_factory=dict)  # the ends that held repetitions have found, by their offsets
    #: Callers that have repeated a whole page, and may go on to the next; and whether each was asleep at the last look.
    advancing: dict[int, bool] = field(default_factory=dict)
    passed: set[int] = field(default_factory=set)  # the offsets of those pages. Each prolongs the round only once
    reading: set[int] = field(default_factory=set)  # advancing callers, while their next READ waits for its data
    end: int | None = None  # of the one READ that was answered
    caller: int = 0  # of that READ
    is_learnt: bool = False  # the kernel has processed that answer

    def receive(self, offset: int, pid: int) -> bool:
        """Stop awaiting or holding a READ. Returns whether it is a repetition."""
        self.held.pop(offset, None)
        self.advancing.pop(pid, None)
        self.reading.discard(pid)
        repeated = {caller for refused, caller in self.refused if offset in refused}
        if repeated:
            self.awaited -= {pid, *repeated}  # any thread that waits for the page may repeat the READ
        return bool(repeated)

    def watch_advancing(self) -> None:
        """Forget the callers that were asleep at two looks. If one had sent another READ, the driver would have got it."""
        states = [(pid, was_asleep, not is_busy(pid)) for pid, was_asleep in self.advancing.items()]
        self.advancing = {pid: is_asleep for pid, was_asleep, is_asleep in states if not (was_asleep and is_asleep)}


class FileEnds:
    """For the files of one mount, by node id."""

    def __init__(self, pages: PageDrops) -> None:
        self.old_sizes: dict[int, int] = {}  # of changed files: the largest size that the kernel may still have
        self._pages = pages
        self._rounds: dict[int, _Round] = {}

    def changed(self, nodeid: int, old_size: int) -> None:
        """Record that a file has changed, which had this size."""
        if old_size > self.old_sizes.get(nodeid, 0):
            self.old_sizes[nodeid] = old_size

    def forget(self, nodeids: Iterable[int]) -> None:
        """Forget inodes that the kernel has evicted."""
        for nodeid in nodeids:
            self.old_sizes.pop(nodeid, None)

    def is_deferred(self, nodeid: int) -> bool:
        return nodeid in self._rounds

    def begin_wait(self, nodeid: int, pid: int) -> None:
        """Record that a READ waits for its data. Its caller is asleep, but has not finished."""
        current = self._rounds.get(nodeid)
        if current is not None and current.advancing.pop(pid, None) is not None:
            current.reading.add(pid)

    def may_answer(
        self, nodeid: int, offset: int, size: int, length: int, pid: int, *, is_overtaken: bool = False
    ) -> bool | asyncio.Future[None]:
        """Decide on a buffered READ of `size` bytes that has found `length`. The caller must send the answer, or EINTR, before
        it returns to the event loop. If the result is a future, the caller must ask again when that is done.
        `is_overtaken`: the inode has changed while the READ waited."""
        end, old_size, is_dropping = offset + length, self.old_sizes.get(nodeid, 0), is_overtaken or self._pages.has(nodeid)
        current = self._rounds.get(nodeid)
        is_repetition = current is not None and current.receive(offset, pid)
        if length == size and end < old_size:
            if current is not None and is_repetition and pid:
                current.advancing[pid] = False
                if offset not in current.passed:
                    current.passed.add(offset)
                    current.until_s = monotonic() + DEFER_S
            return True
        has_real_end = length > 0 or not offset  # after an empty answer, the kernel takes `offset` for the size
        if end >= old_size or (has_real_end and not is_dropping):
            if not is_dropping:
                self.old_sizes.pop(nodeid, None)
            return True
        current = current or self._begin_round(nodeid)
        if current.end is not None:
            if current.is_learnt and end >= current.end:
                return True
        elif is_dropping and not is_repetition:
            self._pages.wait_until_begun(nodeid)
            current.refused.append((range(offset, offset + size), pid))
            current.awaited.add(pid)
            current.until_s = monotonic() + DEFER_S
            return False
        elif has_real_end or not (current.awaited or any(other < end for other in current.held.values())):
            current.end, current.caller, current.until_s = end, pid, monotonic() + DEFER_S
            return True
        if is_repetition:
            current.held[offset] = end
        return current.looked

    def _begin_round(self, nodeid: int) -> _Round:
        loop = asyncio.get_running_loop()
        begun = self._rounds[nodeid] = _Round(monotonic(), loop.create_future())
        self._pages.defer(nodeid, inval_inode(nodeid, data=True))
        loop.call_soon(self._look, nodeid)
        return begun

    def _look(self, nodeid: int) -> None:
        """Advance a round, and let its held READs ask again."""
        current, loop = self._rounds[nodeid], asyncio.get_running_loop()
        is_overdue = monotonic() >= current.until_s
        looked, current.looked = current.looked, loop.create_future()
        looked.set_result(None)
        if current.end is None:
            current.watch_advancing()
            is_over = not (current.awaited or current.held or current.advancing or current.reading)
            if is_overdue:  # nobody has waited for those read-aheads. READs that were held for their sake get another step
                is_over = not (current.awaited and current.held)
                current.awaited.clear()
                current.until_s = monotonic() + DEFER_S
        elif current.is_learnt:
            is_over = is_overdue or not (current.awaited or current.held)
        else:
            is_over = False
            if is_overdue or not is_busy(current.caller):  # the kernel processes an answer in the caller's thread
                current.is_learnt, current.until_s = True, monotonic() + DEFER_S
        if is_over:
            del self._rounds[nodeid]
            self._pages.resume(nodeid)
        else:
            loop.call_later(_LOOK_AGAIN_S, self._look, nodeid)
