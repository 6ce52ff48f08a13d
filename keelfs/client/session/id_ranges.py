"""Inode and slice numbers, which the metadata service allocates in ranges, so that taking one seldom waits.

Each number is issued once. A range belongs to the session that requested it: when the session ends, `clear` drops the unused
numbers. A slice number is *settled* once the slice is committed, or is certain never to be committed. When all numbers of a
range are settled, the next allocation request returns the range. The service then knows that any uncommitted objects left in
that range are garbage.
"""

from __future__ import annotations

import asyncio
import errno
from bisect import bisect_right
from collections import deque
from typing import Final

from keelfs.base.errors import FsError
from keelfs.client.session.meta_api import MetaApi
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.url_limits import is_checkable

INODES: Final = 1
SLICES: Final = 2
RANGE: Final = 4096
LOW_WATER: Final = 1024
_RETURNED_MAX: Final = 1024  # the service accepts no more at a time


class IdRanges:
    def __init__(self, client: MetaApi, kind: int, count: int = RANGE, low_water: int = LOW_WATER) -> None:
        self.floor = 0  # lower numbers are no longer issued
        self._client = client
        self._kind = kind
        self._count = count
        self._low_water = low_water
        self._ranges: deque[range] = deque()
        self._remaining = 0
        self._allocation: asyncio.Future[pb.Response] | None = None
        self._range_starts: list[int] = []  # the starts of slice ranges that have unsettled numbers, ascending
        self._unsettled: dict[int, int] = {}  # the count of unsettled numbers, by the start of their range
        self._returned: list[int] = []

    def take(self, *, checkable: bool = False) -> int | None:
        """Return a number never issued before, or None if there is none right now (an allocation is then in flight).

        Set `checkable` for a slice of a compaction that the leader must verify against the original data (CheckCopy in
        meta.proto).
        """
        while (number := self._take_any()) is not None and self._kind == SLICES and is_checkable(number) != checkable:
            # A skipped number must be settled too, or its range would never be returned.
            self.settled(number)
        return number

    def _take_any(self) -> int | None:
        if self._remaining <= self._low_water and self._allocation is None:
            self._request_range()
        if not self._remaining:
            return None
        oldest_range = self._ranges[0]
        number = oldest_range[0]
        self._remaining -= 1
        if len(oldest_range) == 1:
            self._ranges.popleft()
        else:
            self._ranges[0] = oldest_range[1:]
        return number

    async def next(self, *, checkable: bool = False) -> int:
        """Return a number never issued before, waiting for an allocation if necessary. Raises FsError if that fails."""
        while (number := self.take(checkable=checkable)) is None:
            await self.available()
        return number

    async def available(self) -> None:
        """Wait for the allocation that is under way, after `take` has returned None. Raises FsError if it fails."""
        if self._allocation is not None:
            await _wait_for_allocation(self._allocation)

    def settled(self, number: int) -> None:
        """Record that a slice is committed, or never will be. A range is returned when all its numbers are settled."""
        index = bisect_right(self._range_starts, number) - 1
        if index < 0:
            return  # from a previous session
        first = self._range_starts[index]
        self._unsettled[first] -= 1
        if not self._unsettled[first]:
            del self._unsettled[first], self._range_starts[index]
            self._returned.append(first)

    def skip_to(self, first: int) -> None:
        """Discard the slice numbers below `first`, including those in ranges that arrive later."""
        self.floor = first
        while self._ranges and self._ranges[0][0] < first:
            skipped = self._ranges.popleft()
            self._remaining -= len(skipped)
            for number in skipped:
                self.settled(number)

    def clear(self) -> None:
        """Drop all ranges, which have ended with the session."""
        self._ranges.clear()
        self._range_starts.clear()
        self._unsettled.clear()
        self._returned.clear()
        self._remaining = 0
        self._allocation = None

    def _request_range(self) -> None:
        returned, self._returned = self._returned[:_RETURNED_MAX], self._returned[_RETURNED_MAX:]
        allocate = pb.AllocateIds(kind=pb.IdKind.ValueType(self._kind), count=self._count, returned=returned)
        allocation = self._client.change(pb.Request(allocate_ids=allocate))
        self._allocation = allocation
        allocation.add_done_callback(self._on_allocated)

    def _on_allocated(self, allocation: asyncio.Future[pb.Response]) -> None:
        # An allocation from before `clear` belongs to the old session, whose numbers the new session must not use.
        is_current = allocation is self._allocation
        if is_current:
            self._allocation = None
        if allocation.cancelled() or allocation.exception() is not None or not is_current:
            return
        response = allocation.result()
        if response.id_count:
            self._ranges.append(range(response.first_id, response.first_id + response.id_count))
            self._remaining += response.id_count
            if self._kind == SLICES:
                self._range_starts.append(response.first_id)
                self._unsettled[response.first_id] = response.id_count
                self.skip_to(self.floor)  # a resent request gets its original range, which may be below the floor


async def _wait_for_allocation(allocation: asyncio.Future[pb.Response]) -> None:
    """Wait for an allocation that others await too. Cancelling one waiter does not cancel it for the others."""
    await asyncio.wait([allocation])
    if not allocation.result().id_count:
        raise FsError(errno.EIO, "the metadata service allocated no numbers")
