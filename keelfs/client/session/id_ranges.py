"""Inode and slice numbers, which the metadata service allocates in ranges, so that taking one seldom waits.

Each number is issued once. A range belongs to the session that requested it: when the session ends, `clear` drops the rest. A
slice number is settled once the slice is committed or never will be. When all numbers of a range are settled, it is returned
with the next allocation. The service then knows that any uncommitted objects left in that range are garbage.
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
        self.floor = 0  # lower numbers are given up
        self._client = client
        self._kind = kind
        self._count = count
        self._low_water = low_water
        self._ranges: deque[range] = deque()
        self._left = 0
        self._allocation: asyncio.Future[pb.Response] | None = None
        self._firsts: list[int] = []  # of slice ranges with numbers that are not settled, ascending
        self._unsettled: dict[int, int] = {}  # first -> how many
        self._returned: list[int] = []

    def take(self, *, checkable: bool = False) -> int | None:
        """Return a number never issued before, or None if there is none right now (an allocation is then under way).
        `checkable`: for a copy that the leader is to check."""
        while (number := self._take_any()) is not None and self._kind == SLICES and is_checkable(number) != checkable:
            self.settled(number)
        return number

    def _take_any(self) -> int | None:
        if self._left <= self._low_water and self._allocation is None:
            self._request_range()
        if not self._left:
            return None
        first = self._ranges[0]
        number = first[0]
        self._left -= 1
        if len(first) == 1:
            self._ranges.popleft()
        else:
            self._ranges[0] = first[1:]
        return number

    async def next(self, *, checkable: bool = False) -> int:
        """Return a number never issued before, waiting for an allocation if necessary. Raises FsError if that fails."""
        while (number := self.take(checkable=checkable)) is None:
            await self.available()
        return number

    async def available(self) -> None:
        """Wait for the allocation that is under way, after `take` has returned None. Raises FsError if it fails."""
        if self._allocation is not None:
            await _answered(self._allocation)

    def settled(self, number: int) -> None:
        """Record that a slice is committed, or never will be. A range is returned when all its numbers are settled."""
        at = bisect_right(self._firsts, number) - 1
        if at < 0:
            return  # from a previous session
        first = self._firsts[at]
        self._unsettled[first] -= 1
        if not self._unsettled[first]:
            del self._unsettled[first], self._firsts[at]
            self._returned.append(first)

    def skip_to(self, first: int) -> None:
        """Give up the slice numbers below `first`, also those that arrive later."""
        self.floor = first
        while self._ranges and self._ranges[0][0] < first:
            skipped = self._ranges.popleft()
            self._left -= len(skipped)
            for number in skipped:
                self.settled(number)

    def clear(self) -> None:
        """Drop all ranges, which have ended with the session."""
        self._ranges.clear()
        self._firsts.clear()
        self._unsettled.clear()
        self._returned.clear()
        self._left = 0
        self._allocation = None

    def _request_range(self) -> None:
        returned, self._returned = self._returned[:_RETURNED_MAX], self._returned[_RETURNED_MAX:]
        wanted = pb.AllocateIds(kind=pb.IdKind.ValueType(self._kind), count=self._count, returned=returned)
        allocation = self._client.change(pb.Request(allocate_ids=wanted))
        self._allocation = allocation
        allocation.add_done_callback(self._on_allocated)

    def _on_allocated(self, allocation: asyncio.Future[pb.Response]) -> None:
        current = allocation is self._allocation
        if current:
            self._allocation = None
        if allocation.cancelled() or allocation.exception() is not None or not current:
            return
        response = allocation.result()
        if response.id_count:
            self._ranges.append(range(response.first_id, response.first_id + response.id_count))
            self._left += response.id_count
            if self._kind == SLICES:
                self._firsts.append(response.first_id)
                self._unsettled[response.first_id] = response.id_count
                self.skip_to(self.floor)  # a repeated request gets its first answer


async def _answered(allocation: asyncio.Future[pb.Response]) -> None:
    """Wait for an allocation that others await too. Cancelling one waiter does not cancel it for the others."""
    await asyncio.wait([allocation])
    if not allocation.result().id_count:
        raise FsError(errno.EIO, "the metadata service allocated no numbers")
