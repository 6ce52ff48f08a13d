"""Divides a client's buffers, requests and bandwidth among its users. A user who is alone gets everything.

For the event loop only. docs/concepts/data-path.md, "Users of one mount", describes the effect.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from contextvars import ContextVar
from typing import Final

from keelfs.base.clock import Clock

#: The user on whose behalf the current code runs. A driver sets it for each request, and tasks inherit it. It is used only for
#: accounting, and grants no rights.
USER: Final = ContextVar("user", default=0)
#: Pseudo-users for the work that serves all users.
PACKS: Final = -1
COMPACTION: Final = -2

_EXTRA_TURNS_MAX: Final = 8
_TIMER_S: Final = 0.001  # the resolution of the event loop's timers


class HeldByUser(dict[int, int]):
    """How much of something each user holds. Users who hold nothing have no entry."""

    def add(self, user: int, amount: int) -> None:
        if total := self.pop(user, 0) + amount:
            self[user] = total

    def must_wait(self, user: int, used: int, limit: int) -> bool:
        """Return whether this user must wait for space in a buffer.

        Even if the buffer is over its limit, a user may hold half of an equal share, until the buffer reaches twice its limit.
        Users who hold more wait until their data has drained.
        """
        if used <= limit:
            return False
        if 2 * len(self) * self.get(user, 0) > limit:
            return True
        # Count at most `limit` per user. Otherwise one user's many blocked writers would block all other users.
        return used > 2 * limit and sum(min(amount, limit) for amount in self.values()) > 2 * limit


class FairTurns:
    """A semaphore that gives each free slot, or *turn*, to the waiting user who holds the fewest.

    A user without a turn can take one of a few extra turns. Otherwise that user would have to wait for a running request to
    finish, which takes seconds on a slow link.
    """

    def __init__(self, at_once: int) -> None:
        self._free = at_once  # negative while extra turns are in use
        self._extra = min(at_once // 2, _EXTRA_TURNS_MAX)
        self._held = HeldByUser()
        self._waiting: dict[int, deque[asyncio.Future[None]]] = {}  # the most recently served user is at the end

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        """Wait for a turn of the current user, and hold it."""
        user, granted = USER.get(), asyncio.get_running_loop().create_future()
        self._waiting.setdefault(user, deque()).append(granted)
        self._grant()
        try:
            await granted
            yield
        finally:
            granted.cancel()  # without effect if the turn was granted
            if not granted.cancelled():
                self._free += 1
                self._held.add(user, -1)
                self._grant()

    def _grant(self) -> None:
        while self._waiting:
            user = min(self._waiting, key=lambda candidate: self._held.get(candidate, 0))
            if self._free <= (0 if user in self._held else -self._extra):
                return
            queue = self._waiting.pop(user)
            granted = queue.popleft()
            if queue:
                self._waiting[user] = queue
            if not granted.cancelled():
                self._free -= 1
                self._held.add(user, 1)
                granted.set_result(None)


class FairPace:
    """Limits a rate, in bytes per second; 0 = unlimited. This is fair queueing: it simulates a link that serves all busy users
    equally, and a transfer may begin when that link has carried the earlier bytes of the same user."""

    def __init__(self, bytes_per_s: int, clock: Clock) -> None:
        self._bytes_per_s = bytes_per_s
        self._clock = clock
        self._served = 0.0  # The virtual time: how many bytes the link would have carried for a user who was always busy.
        self._served_at_s = 0.0
        # Maps each busy user to the virtual time at which all their bytes have been transferred.
        self._ends: dict[int, float] = {}

    def charge(self, count: int) -> float:
        """Charge bytes to the current user without waiting. Return the virtual time at which their transfer may begin."""
        if not self._bytes_per_s:
            return 0.0
        self._advance()
        start = self._ends.get(USER.get(), self._served)
        self._ends[USER.get()] = start + count
        return start

    async def take(self, count: int) -> None:
        """Wait until the current user may transfer `count` bytes."""
        start = self.charge(count)
        # Check again after each sleep, because users who have arrived meanwhile prolong the wait.
        while (ahead := sum(min(end, start) - self._served for end in self._ends.values())) > _TIMER_S * self._bytes_per_s:
            await self._clock.sleep(ahead / self._bytes_per_s)
            self._advance()

    def _advance(self) -> None:
        now_s = self._clock.time()
        carried = (now_s - self._served_at_s) * self._bytes_per_s
        self._served_at_s = now_s
        for user in sorted(self._ends, key=self._ends.__getitem__):
            needed = (self._ends[user] - self._served) * len(self._ends)
            if carried < needed:
                self._served += carried / len(self._ends)
                return
            carried -= needed
            self._served = self._ends.pop(user)
