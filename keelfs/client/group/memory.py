"""The parts of a client's memory that its cache group may use. For the event loop only.

Each kind of work has its own share. So loads that wait for a hanging store cannot take the memory of answers from the disk, and
different kinds of work cannot deadlock.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Iterator
from typing import Final

from keelfs.client.blocks.memory import BlockMemory

#: Work on a block is charged at least this many bytes, because it also occupies a connection.
WORK_BYTES_MIN: Final = 1 << 20


class MemoryShare:
    """A budget of `limit_bytes` within `memory`. While nothing is reserved, one buffer of any size fits.

    The parameter `member` is the key of the remote member whose speed determines how long a buffer is needed. A member gets
    more memory only while its own reservations are smaller than the free part of the budget. So a frozen member ties up about
    half of the budget, and the other members can continue.
    """

    def __init__(self, limit_bytes: int, memory: BlockMemory) -> None:
        self.limit_bytes = limit_bytes
        self.used = 0
        self._memory = memory
        self._by_member: dict[bytes, int] = {}
        self._waiting: dict[asyncio.Future[bool], tuple[int, bytes]] = {}

    def fits(self, size: int, member: bytes = b"") -> bool:
        free = self.limit_bytes - self.used
        return not self.used or (size <= free and self._by_member.get(member, 0) < free)

    def take(self, size: int, member: bytes = b"") -> None:
        """Reserve `size` bytes, even if that exceeds the limit."""
        self.used += size
        self._memory.reserve(size)
        if member and (member_bytes := self._by_member.pop(member, 0) + size):
            self._by_member[member] = member_bytes

    def give(self, size: int, member: bytes = b"") -> None:
        """Release `size` bytes, and grant the waiting reservations that now fit."""
        self.take(-size, member)
        for granted, reservation in list(self._waiting.items()):
            if not granted.done() and self.fits(*reservation):
                del self._waiting[granted]
                self.take(*reservation)
                granted.set_result(True)

    @contextlib.contextmanager
    def reserve(self, size: int, member: bytes = b"") -> Iterator[asyncio.Future[bool]]:
        """Reserve memory, and yield a future that is done when it is granted. On exit, release it or stop waiting for it."""
        granted: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        if self.fits(size, member):
            self.take(size, member)
            granted.set_result(True)
        else:
            self._waiting[granted] = size, member
        try:
            yield granted
        finally:
            if self._waiting.pop(granted, None) is None:
                self.give(size, member)


class Overdraft:
    """Limits the number of blocks that are kept in memory for answers, without being charged to a share.

    The limit is needed because a slow requester can prolong an answer.
    """

    def __init__(self, blocks_max: int) -> None:
        self.blocks_max = blocks_max
        self._answers: Counter[int] = Counter()

    @contextlib.contextmanager
    def keeping(self, block_id: int) -> Iterator[bool]:
        """Yield whether an answer may keep the block that has this `id()`. Answers that share a block count once."""
        if block_id not in self._answers and len(self._answers) >= self.blocks_max:
            yield False
            return
        self._answers[block_id] += 1
        try:
            yield True
        finally:
            self._answers[block_id] -= 1
            if not self._answers[block_id]:
                del self._answers[block_id]


class GroupMemory:
    """A member's shares of `whole`, the memory that its data path also uses.

    `is_owner` is set if the member caches blocks for other members.
    """

    def __init__(self, buffer_bytes: int, *, is_owner: bool) -> None:
        self.whole = BlockMemory(buffer_bytes)
        self.offers = MemoryShare(buffer_bytes // 8, self.whole)  # written blocks on their way to their owners
        self.received = MemoryShare(buffer_bytes // 16, self.whole)  # blocks that this member may still be asked to relay
        self.loading = MemoryShare(buffer_bytes // 4, self.whole)  # blocks on their way to this owner's disk
        self.loaded = MemoryShare(buffer_bytes // 32, self.whole)  # blocks that stay in memory briefly after loading
        self.sending = MemoryShare(buffer_bytes // 8, self.whole)  # this owner's answers
        self._shares = (self.offers, self.received, *((self.loading, self.loaded, self.sending) if is_owner else ()))
        self.limit_bytes = sum(share.limit_bytes for share in self._shares)

    @property
    def used(self) -> int:
        return sum(share.used for share in self._shares)
