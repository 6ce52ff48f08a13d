"""What all sessions of one identity may have together. Tokens count towards their grant's name.

Memory is summed up once a second instead of with each request, so an identity can exceed those limits by a second's worth.
Administrators have a share of the time like others, but no limits on their sums. Their tokens and their mounts at mirrors
together have an ordinary budget.
"""

from __future__ import annotations

import asyncio
import errno
import math
from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, TypeVar

from metaserver.core.errors import FsError
from metaserver.limits.turns import ALONE, SHARED, UNLIMITED, Share
from metaserver.session import open_files
from metaserver.session.streams import OVERWATCHED, SLOW
from protos.lease_times import LEASE_S

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from metaserver.access.caller import Caller
    from metaserver.session.cache_interest import CacheInterest
    from metaserver.session.lock_counts import LockCounts
    from metaserver.session.open_files import OpenFiles
    from metaserver.session.sessions import Sessions
    from metaserver.session.streams import Stream

_T = TypeVar("_T")

UNSENT_BYTES_MAX: Final = 256 << 20
WATCHES_MAX: Final = 1 << 23
OPEN_MAX: Final = 1 << 20
LOCKS_MAX: Final = 1 << 18
#: Journals and resumed sessions cannot be refused. Above this number of open files, sessions are closed.
OPEN_FENCED: Final = 2 * OPEN_MAX
#: At this rate, one identity needs eight years to use up the slice numbers.
NUMBERS_PER_S: Final = 1 << 20
NUMBERS_CREDIT_S: Final = 64.0
SURVEY_S: Final = 1.0
_SESSIONS_PER_SURVEY: Final = 4096  # with more, surveys are less frequent
_RECOUNT_S: Final = 10.0  # counting locks is slow


@dataclass(slots=True, eq=False)
class Budget:
    share: Share
    is_admin: bool = False
    streams: set[Stream] = field(default_factory=set)  # including those that ended less than a lease period ago
    attaching: int = 0
    numbers_until_s: float = -math.inf
    locks_counted_s: float = -math.inf

    def take_numbers(self, count: int) -> FsError | None:
        """Count leased inode or slice numbers. Above the rate, returns the refusal instead."""
        now_s = self.share.clock()
        if self.numbers_until_s > now_s and not self.is_admin:
            return FsError(errno.EAGAIN, f"this identity leases more than {NUMBERS_PER_S} numbers a second; try again later")
        self.numbers_until_s = max(self.numbers_until_s, now_s - NUMBERS_CREDIT_S) + count / NUMBERS_PER_S
        return None


@dataclass(frozen=True, slots=True)
class Budgets:
    """For one leadership. Only names with a grant get an entry."""

    clock: Callable[[], float]
    sessions: Sessions
    open_files: OpenFiles
    locks: LockCounts
    interest: CacheInterest
    _by_name: dict[str, Budget] = field(default_factory=dict)
    _connected: set[Budget] = field(default_factory=set)
    _ended: deque[tuple[float, Stream]] = field(default_factory=deque)

    def of(self, caller: Caller) -> Budget:
        own = self._named(caller.name, caller)
        return self._named(f"{caller.name}/", caller) if own.is_admin and caller.limit is not None else own

    def set_admin(self, caller: Caller, is_admin: bool) -> None:
        """Note whether the caller's name has the role admin."""
        self._named(caller.name, caller).is_admin = is_admin

    def _named(self, name: str, caller: Caller) -> Budget:
        if name not in self._by_name:
            self._by_name[name] = Budget(Share(self.clock, UNLIMITED if caller.insecure else SHARED))
        return self._by_name[name]

    def join(self, budget: Budget, stream: Stream) -> None:
        budget.streams.add(stream)
        if budget not in self._connected:
            self._connected.add(budget)
            self._set_allowances()

    def leave(self, stream: Stream) -> None:
        """A stream has ended. Its connection and its watches may last for another lease period."""
        self._ended.append((self.clock() + LEASE_S, stream))

    def _forget_ended(self) -> None:
        while self._ended and self._ended[0][0] <= self.clock():
            _, stream = self._ended.popleft()
            stream.budget.streams.discard(stream)
            if not stream.budget.streams:
                self._connected.discard(stream.budget)
        self._set_allowances()

    def _set_allowances(self) -> None:
        for one in self._connected:
            if one.share.allowance is not UNLIMITED:
                one.share.allowance = ALONE if len(self._connected) == 1 else SHARED

    async def run(self, fence: Callable[[int, str], None]) -> None:
        while True:
            await asyncio.sleep(SURVEY_S * (1 + len(self.sessions) // _SESSIONS_PER_SURVEY))
            await self.survey(fence)

    async def survey(self, fence: Callable[[int, str], None]) -> None:
        """Enforce the limits on sums. `fence(session, why)` closes a session."""
        self._forget_ended()
        sessions: dict[Budget, list[int]] = {}
        for session in self.sessions:
            if session.permit is not None:
                sessions.setdefault(self.of(session.permit.caller), []).append(session.id)
        for budget in self._connected:
            if not budget.is_admin:
                self._limit_streams([one for one in budget.streams if one.ending is None])
        for budget, numbers in sessions.items():
            if not budget.is_admin:
                count = self.open_files.count_of_session
                self.open_files.restrict(numbers, sum(map(count, numbers)) >= OPEN_MAX)
                for number in _largest(numbers, count, OPEN_FENCED):
                    if count(number) > open_files.RESTRICTED_MAX:  # thousands of modest mounts are not an attack
                        fence(number, f"the sessions of its identity have more than {OPEN_FENCED} files open")
                await self._limit_locks(budget, numbers)

    def _limit_streams(self, streams: list[Stream]) -> None:
        for stream in _largest(streams, lambda one: one.backlog_bytes, UNSENT_BYTES_MAX):
            stream.drop_unsent()
            stream.end(SLOW)
        for stream in _largest(streams, self.interest.count, WATCHES_MAX):
            stream.end(OVERWATCHED)

    async def _limit_locks(self, budget: Budget, sessions: list[int]) -> None:
        if sum(map(self.locks.estimate, sessions)) < LOCKS_MAX:
            self.locks.restrict(sessions, False)
        elif self.clock() >= budget.locks_counted_s + _RECOUNT_S:
            budget.locks_counted_s = self.clock()
            counts = [self.locks.recount(one) async for one in budget.share.paced(sessions)]
            self.locks.restrict(sessions, sum(counts) >= LOCKS_MAX)


def _largest(holders: Iterable[_T], size: Callable[[_T], int], limit: int) -> Iterator[_T]:
    """The largest holders, until the others together are within the limit."""
    sizes = {one: size(one) for one in holders}
    total = sum(sizes.values())
    for largest in sorted(sizes, key=sizes.__getitem__, reverse=True) if total > limit else ():
        yield largest
        total -= sizes[largest]
        if total <= limit:
            return
