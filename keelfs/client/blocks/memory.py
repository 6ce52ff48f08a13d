"""The memory of the data path: verified data that was fetched (BlockMemory), and data that waits for its upload (WriteBudget).

Both share one limit. Written data and running transfers reserve memory, and fetched data is evicted to make room for them. Use
these classes only on the event loop.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left, bisect_right
from collections import OrderedDict
from dataclasses import dataclass
from operator import attrgetter
from typing import Final, NamedTuple

from keelfs.client.blocks.fair_shares import USER, HeldByUser

_START: Final = attrgetter("start")


class BlockRef(NamedTuple):
    """Block `number` of `slice`, with `size` bytes. Identifies one object forever."""

    slice: int
    number: int
    size: int


@dataclass(slots=True, eq=False, repr=False)
class Fragment:
    """The bytes from `start` to `end` of a block. `unread` counts the bytes that a read stream has not consumed yet."""

    ref: BlockRef
    start: int
    end: int
    data: memoryview
    unread: int


class BlockMemory:
    """The memory cache of block fragments.

    Fragments that were read ahead for a stream have priority, because they are certain to be needed. All other fragments take
    at most a third of the limit. Among these, fragments that a stream has consumed take at most a sixteenth of the limit: they
    are rarely read again, and memory that is reused at once is faster. Each kind is evicted in LRU order.
    """

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        # Each list is sorted by start. No fragment covers another, so it is also sorted by end.
        self._fragments: dict[BlockRef, list[Fragment]] = {}
        self._ahead: OrderedDict[Fragment, None] = OrderedDict()
        self._others: OrderedDict[Fragment, None] = OrderedDict()
        self._others_bytes = 0
        self._passed: OrderedDict[Fragment, None] = OrderedDict()  # the subset of `_others` that a stream has consumed
        self._passed_bytes = 0
        self._reserved = 0
        self.used = 0

    def find(self, ref: BlockRef, offset: int) -> Fragment | None:
        """Return a fragment that contains the byte at `offset`, without changing the LRU order."""
        fragments = self._fragments.get(ref, ())
        index = bisect_right(fragments, offset, key=_START)
        return fragments[index - 1] if index and offset < fragments[index - 1].end else None

    def take(self, fragment: Fragment, start: int, end: int) -> memoryview:
        """Read the block's bytes from `start` to `end`, as far as the fragment has them. This works even after its eviction."""
        part = fragment.data[start - fragment.start : end - fragment.start]
        if fragment in self._ahead:
            fragment.unread -= len(part)
            if fragment.unread > 0:
                self._ahead.move_to_end(fragment)
            else:
                del self._ahead[fragment]
                self._add_other(fragment)
                self._passed[fragment] = None
                self._passed_bytes += len(fragment.data)
                self._make_room()
        elif fragment in self._others:
            self._others.move_to_end(fragment)
        return part

    def add(self, ref: BlockRef, start: int, data: memoryview, *, for_stream: bool) -> Fragment:
        fragment = Fragment(ref, start, start + len(data), data, len(data))
        if (larger := self.find(ref, start)) and larger.end >= fragment.end and len(larger.data) > len(data):
            return larger
        fragments = self._fragments.get(ref, [])
        index = bisect_left(fragments, start, key=_START)
        while index < len(fragments) and fragments[index].end <= fragment.end:
            self._drop(fragments[index])
        self._fragments.setdefault(ref, []).insert(index, fragment)
        self.used += len(data)
        if for_stream:
            self._ahead[fragment] = None
        else:
            self._add_other(fragment)
        self._make_room()
        return fragment

    def reserve(self, size: int) -> None:
        """Make room for data that is kept elsewhere. A negative size gives the memory back."""
        self._reserved += size
        if self.used + self._reserved > self.limit_bytes:
            self._make_room()

    def _add_other(self, fragment: Fragment) -> None:
        self._others[fragment] = None
        self._others_bytes += len(fragment.data)

    def _make_room(self) -> None:
        limit = self.limit_bytes
        while self._passed_bytes > limit // 16 and len(self._passed) > 1:
            self._drop(next(iter(self._passed)))
        while self._others_bytes > limit // 3 and len(self._others) > 1:
            self._drop(next(iter(self._others)))
        while self.used + self._reserved > limit and len(self._ahead) + len(self._others) > 1:
            # Streams that have ended leave unread fragments in `_ahead`. Stop evicting from `_others` at a sixteenth of the
            # limit, or those leftovers could displace everything else.
            if self._others_bytes > limit // 16:
                self._drop(next(iter(self._others)))
            # Requests to a hung store reserve memory without using it. Stop evicting at a quarter of the limit, so that cached
            # reads still work.
            elif self.used > limit // 4:
                self._drop(next(iter(self._ahead)))
            else:
                break

    def _drop(self, fragment: Fragment) -> None:
        self.used -= len(fragment.data)
        if fragment in self._others:
            del self._others[fragment]
            self._others_bytes -= len(fragment.data)
            if fragment in self._passed:
                del self._passed[fragment]
                self._passed_bytes -= len(fragment.data)
        else:
            del self._ahead[fragment]
        self._fragments[fragment.ref].remove(fragment)
        if not self._fragments[fragment.ref]:
            del self._fragments[fragment.ref]


class WriteBudget:
    """Counts the bytes written but not yet uploaded, of all files together.

    `take` never fails, because a write's data must be copied before the write can wait. If that exceeds the budget (`over`),
    the writer waits after the copy. So the limit can be exceeded by one write for each request that the kernel has in flight.
    In addition, users who have little buffered data may keep writing (FileBudget).
    """

    def __init__(self, limit_bytes: int, memory: BlockMemory) -> None:
        self.limit_bytes = limit_bytes
        self._memory = memory
        self.used = 0
        self.uploading = 0  # the part of `used` that is being uploaded
        self.by_user = HeldByUser()
        self.peak = 0
        self.lent = 0  # the bytes in use by volumes that are attached at junctions (BorrowedBudget)
        self._waiters: list[asyncio.Future[None]] = []

    @property
    def over(self) -> bool:
        return self.used > self.limit_bytes

    @property
    def needs_flush(self) -> bool:
        """Whether writers must flush before they wait, because data that is not being uploaded exceeds half of the limit."""
        return self.used - self.uploading > self.limit_bytes // 2

    def take(self, size: int) -> None:
        self.used += size
        self.peak = max(self.peak, self.used)
        self._memory.reserve(size)

    def give(self, size: int) -> None:
        self.used -= size
        self._memory.reserve(-size)
        if self._waiters and not self.over:
            self.wake()

    def wake(self) -> None:
        """Wake all waiters, so that they check again."""
        waiters, self._waiters = self._waiters, []
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)

    async def changed(self) -> None:
        """Wait until there is room or `wake` is called."""
        waiter = asyncio.get_running_loop().create_future()
        self._waiters.append(waiter)
        await waiter


class FileBudget:
    """One file's part of a WriteBudget.

    The whole part is charged to `user`: the user who wrote first when the file had no buffered data.
    """

    __slots__ = ("_used", "user", "whole")

    def __init__(self, whole: WriteBudget) -> None:
        self.whole = whole
        self.user = self._used = 0

    @property
    def over(self) -> bool:
        """Whether the file's writers have to wait."""
        whole = self.whole
        return whole.by_user.must_wait(self.user, whole.used, whole.limit_bytes)

    def take(self, size: int) -> None:
        if not self._used:
            self.user = USER.get()
        self._used += size
        self.whole.by_user.add(self.user, size)
        self.whole.take(size)

    def give(self, size: int) -> None:
        was_over = self.over
        self._used -= size
        self.whole.by_user.add(self.user, -size)
        self.whole.give(size)
        if was_over and not self.over:
            self.whole.wake()


class BorrowedBudget(WriteBudget):
    """The budget of an attached volume: the part of `whole` that the client's other volumes do not use.

    It is at least `least_bytes`, so that a volume whose store hangs does not block the others.
    """

    def __init__(self, whole: WriteBudget, memory: BlockMemory, least_bytes: int) -> None:
        super().__init__(whole.limit_bytes, memory)
        self._whole, self._least_bytes = whole, least_bytes

    def take(self, size: int) -> None:
        self._lend(size)
        super().take(size)

    def give(self, size: int) -> None:
        self._lend(-size)
        super().give(size)

    def _lend(self, size: int) -> None:
        whole = self._whole
        limit_bytes = max(whole.limit_bytes - whole.used - (whole.lent - self.used), self._least_bytes)
        if limit_bytes != self.limit_bytes:
            self.limit_bytes = limit_bytes
            self.wake()  # a waiter may have to flush more now
        whole.lent += size
