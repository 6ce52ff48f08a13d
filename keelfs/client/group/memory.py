"""The parts of a client's memory that its cache group may use. For the event loop only.

Each kind of work has its own share, so a store that hangs does not delay answers from the disk, and no cycle of waits forms.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Iterator
from typing import Final

from keelfs.client.blocks.memory import BlockMemory

#: Work on a block counts as at least this, because it also takes a connection.
WORK_BYTES_MIN: Final = 1 << 20


class MemoryShare:
    """At most `limit_bytes` of `memory`, or one buffer of any size.

    `member` is the key of the member that decides how long the buffer is needed. It gets more only while it has less than is
    free. So a member that is frozen takes about half, and the others go on."""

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
        """Whether it fits or not."""
        self.used += size
        self._memory.reserve(size)
        if member and (held := self._by_member.pop(member, 0) + size):
            self._by_member[member] = held

    def give(self, size: int, member: bytes = b"") -> None:
        self.take(-size, member)
        for granted, wanted in list(self._waiting.items()):
            if not granted.done() and self.fits(*wanted):
                del self._waiting[granted]
                self.take(*wanted)
                granted.set_result(True)

    @contextlib.contextmanager
    def reserve(self, size: int, member: bytes = b"") -> Iterator[asyncio.Future[bool]]:
        """Reserve memory, and yield a future that is done when it is granted. The exit frees it, or ends the wait."""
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
    """Bounds the blocks that answers keep alive outside the shares. An asker decides for how long."""

    def __init__(self, blocks_max: int) -> None:
        self.blocks_max = blocks_max
        self._answers: Counter[int] = Counter()

    @contextlib.contextmanager
    def keeping(self, block_id: int) -> Iterator[bool]:
        """Whether an answer may keep the block that has this `id()`. Answers that share a block count once."""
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
    """A member's shares of `whole`, the memory that its data path also uses. `is_owner`: it keeps blocks for others."""

    def __init__(self, buffer_bytes: int, *, is_owner: bool) -> None:
        self.whole = BlockMemory(buffer_bytes)
        self.offers = MemoryShare(buffer_bytes // 8, self.whole)  # written blocks on their way to their owners
        self.received = MemoryShare(buffer_bytes // 16, self.whole)  # blocks that this member may still be asked to relay
        self.loading = MemoryShare(buffer_bytes // 4, self.whole)  # blocks on their way to this owner's disk
        self.loaded = MemoryShare(buffer_bytes // 32, self.whole)  # the same, for a moment afterwards
        self.sending = MemoryShare(buffer_bytes // 8, self.whole)  # this owner's answers
        self._shares = (self.offers, self.received, *((self.loading, self.loaded, self.sending) if is_owner else ()))
        self.limit_bytes = sum(share.limit_bytes for share in self._shares)

    @property
    def used(self) -> int:
        return sum(share.used for share in self._shares)
