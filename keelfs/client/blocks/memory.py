"""Memory limits for data waiting to be uploaded (WriteBudget) and for blocks that were read (BlockMemory).

Used on the event loop only.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import NamedTuple

from keelfs.objects.block import Buffer, segment_count


class BlockRef(NamedTuple):
    """Block `number` of `slice`, with `size` bytes. Identifies one object forever."""

    slice: int
    number: int
    size: int


class WriteBudget:
    """Counts the bytes written but not yet uploaded, of all files together.

    `take` never fails, because a write's data must be copied before the write can wait. If the budget is `over` then, the
    writer waits afterwards. So the limit is exceeded by at most one write for each request that the kernel has in flight.
    """

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self.used = 0
        self.uploading = 0  # the part of `used` that is being uploaded
        self.peak = 0
        self._waiters: list[asyncio.Future[None]] = []

    @property
    def over(self) -> bool:
        return self.used > self.limit_bytes

    @property
    def idle_is_much(self) -> bool:
        """Whether waiting is not enough, because too much data is not even being uploaded."""
        return self.used - self.uploading > self.limit_bytes // 2

    def take(self, size: int) -> None:
        self.used += size
        self.peak = max(self.peak, self.used)

    def give(self, size: int) -> None:
        self.used -= size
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


class BlockMemory:
    """A cache of verified block segments. The least recently used block is dropped first."""

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._blocks: dict[BlockRef, list[Buffer | None]] = {}  # in the order of use
        self.used = 0

    def segments(self, ref: BlockRef) -> list[Buffer | None] | None:
        """The segments of a block, None for missing ones. Counts as a use."""
        segments = self._blocks.pop(ref, None)
        if segments is not None:
            self._blocks[ref] = segments
        return segments

    def holds(self, ref: BlockRef) -> bool:
        """Whether the whole block is cached. Does not count as a use."""
        segments = self._blocks.get(ref)
        return segments is not None and None not in segments

    def add(self, ref: BlockRef, first: int, segments: Sequence[Buffer]) -> None:
        """Cache `segments`, the first of which has number `first`."""
        known = self._blocks.pop(ref, None)
        if known is None:
            known = [None] * segment_count(ref.size)
        for number, segment in enumerate(segments, first):
            old = known[number]
            if old is not None:
                self.used -= len(old)
            known[number] = segment
            self.used += len(segment)
        self._blocks[ref] = known
        while self.used > self._limit_bytes and len(self._blocks) > 1:
            self.drop(next(iter(self._blocks)))

    def drop(self, ref: BlockRef) -> None:
        for segment in self._blocks.pop(ref, ()):
            if segment is not None:
                self.used -= len(segment)
