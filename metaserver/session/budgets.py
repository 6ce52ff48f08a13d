"""Limits the resources of all sessions of one identity together, and divides them among its tokens (owners.py).

Open files, locks and watches are summed up once a second instead of with each request, so an identity can exceed those limits
by a second's worth. An administrator gets the same share of the leader's time as others, but is exempt from these limits. The
exemption does not cover the administrator's tokens and mounts at mirrors, which together get one ordinary budget.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from keelfs.base.log import get_logger
from keelfs.core.entry import Item, change_count
from keelfs.metaserver.access.caller import RemoteCaller
from keelfs.metaserver.limits.owners import CERTIFICATE, TokenOwner, excess, largest, owner_of
from keelfs.metaserver.limits.throttle import CHANGES_FIRST, DELAY_MAX_S, ORDINARY_S, Delay, Throttle
from keelfs.metaserver.session import open_files
from keelfs.metaserver.session.cache_interest import CacheInterest
from keelfs.metaserver.session.endings import CACHES_AGAIN, UNCACHED
from keelfs.metaserver.session.lock_counts import LockCounts
from keelfs.metaserver.session.open_files import OpenFiles
from keelfs.metaserver.session.sessions import LiveSession, Sessions
from keelfs.metaserver.session.streams import NUMBERS_CREDIT_S, Stream, StreamBudget
from keelfs.metaserver.session.turns import ALONE, SHARED, UNLIMITED, Share
from keelfs.protos.lease_times import LEASE_S

_log = get_logger(__name__)

WATCHES_MAX: Final = 1 << 22
OPEN_MAX: Final = 1 << 20
LOCKS_MAX: Final = 1 << 18
#: Above this number of open files, an identity's sessions are closed. OPEN_MAX alone is not enough, because the opens in a
#: journal or in a resumed session's list cannot be refused.
OPEN_FENCED: Final = 2 * OPEN_MAX
SURVEY_S: Final = 1.0
_EVICTIONS_PER_SURVEY: Final = 1 << 16
_SESSIONS_PER_SURVEY: Final = 512  # with more sessions than this, surveys are less frequent


@dataclass(frozen=True, slots=True)
class Budgets:
    """The identities' budgets during one leadership. Only names with a grant get an entry."""

    clock: Callable[[], float]
    sessions: Sessions
    open_files: OpenFiles
    locks: LockCounts
    interest: CacheInterest
    _by_name: dict[str, StreamBudget] = field(default_factory=dict)
    # The budgets of directories and tokens, keyed by (enclosing budget, TokenOwner). For a directory's budget, the TokenOwner
    # has no label.
    _parts: dict[tuple[StreamBudget, TokenOwner], StreamBudget] = field(default_factory=dict)
    _throttles: dict[Hashable, Throttle] = field(default_factory=dict)
    _delays: dict[Throttle, tuple[Delay, list[Stream]]] = field(default_factory=dict)  # with the client's slow streams
    _connected: set[StreamBudget] = field(default_factory=set)  # the identities that have streams
    _places: set[StreamBudget] = field(default_factory=set)  # the directories and certificates that have streams
    _ended: deque[tuple[float, Stream]] = field(default_factory=deque)

    def of(self, caller: RemoteCaller) -> StreamBudget:
        """Return the caller's narrowest budget. Do not keep it: a budget without streams or attaches may be discarded."""
        budget = self._of_identity(caller)
        owner = owner_of(caller)
        for part in (TokenOwner(owner.place), owner) if owner != CERTIFICATE else ():
            if (budget, part) not in self._parts:
                self._parts[budget, part] = StreamBudget(budget.share, budget.levels, part)
            budget = self._parts[budget, part]
        return budget

    def _of_identity(self, caller: RemoteCaller) -> StreamBudget:
        budget = self._named(caller.name, caller)
        return self._named(f"{caller.name}/", caller) if budget.is_admin and caller.limit is not None else budget

    def throttle_of(self, caller: RemoteCaller, session: int) -> Throttle:
        """Return the client's throttle, creating it if necessary.

        All streams of a throttle must have the same Share, because a finished change wakes only the streams of its own Share.
        So the key contains the Share instead of the identity's name: an administrator has two Shares.
        """
        client = session if caller.insecure else (self._of_identity(caller).share, owner_of(caller), caller.address)
        first_max = math.inf if caller.insecure else CHANGES_FIRST
        return self._throttles.setdefault(client, Throttle(changes_max=first_max, first_max=first_max))

    def set_admin(self, caller: RemoteCaller, is_admin: bool) -> None:
        """Note whether the caller's name has the role admin."""
        self._named(caller.name, caller).is_admin = is_admin

    def _named(self, name: str, caller: RemoteCaller) -> StreamBudget:
        if name not in self._by_name:
            self._by_name[name] = StreamBudget(Share(self.clock, UNLIMITED if caller.insecure else SHARED))
        return self._by_name[name]

    def join(self, budget: StreamBudget, stream: Stream) -> None:
        stream.lane.throttle.streams += 1
        self.heard_from(stream)
        for level in budget.levels:
            level.streams.add(stream)
        if (place := budget.levels[:2][-1]) not in self._places:
            self._places.add(place)
            self._connected.add(budget.levels[0])
            self._set_allowances()

    def leave(self, stream: Stream) -> None:
        """Schedule the removal of an ended stream after one lease period. Its connection and watches may last that long."""
        self._ended.append((self.clock() + LEASE_S, stream))

    def _forget_ended(self) -> None:
        now_s = self.clock()
        while self._ended and self._ended[0][0] <= now_s:
            _, stream = self._ended.popleft()
            stream.lane.throttle.streams -= 1
            stream.lane.release_stream()
            for level in stream.budget.levels:
                level.streams.discard(stream)
                if not level.streams:
                    self._connected.discard(level)
                    self._places.discard(level)
        for key, part in tuple(self._parts.items()):
            if not part.streams and not part.attaching and part.numbers_until_s < now_s - NUMBERS_CREDIT_S:
                del self._parts[key]
        for client in [client for client, throttle in self._throttles.items() if not throttle.review(now_s)]:
            del self._throttles[client]
        self._set_allowances()

    def _set_allowances(self) -> None:
        for budget in self._connected:
            if budget.share.allowance is not UNLIMITED:
                budget.share.allowance = ALONE if len(self._places) == 1 else SHARED

    # --- throttling ---

    def heard_from(self, stream: Stream) -> None:
        """Note that the stream's mount lives, because it has attached or sent a frame."""
        if (delayed := self._delays.get(stream.lane.throttle)) is not None:
            delayed[0].prove(_mount_of(stream))

    def charge_delay(self, streams: list[Stream], seconds: float) -> None:
        """Record that other mounts' changes have waited `seconds` more for these streams, and charge the delays that count."""
        by_client: dict[Throttle, list[Stream]] = {throttle: [] for throttle in self._delays}
        for stream in streams:
            if stream.session > 0:  # a proxy throttles its mounts itself
                by_client.setdefault(stream.lane.throttle, []).append(stream)
        for throttle, slow_streams in by_client.items():
            # The frame that proves a delay is often the acknowledgement, after which its stream is no longer among the slow.
            delay, were_slow = self._delays.pop(throttle) if throttle in self._delays else (Delay(), [])
            delay.extend(map(_mount_of, slow_streams), seconds)
            if slow_streams:
                self._delays[throttle] = delay, slow_streams
            if proven_s := delay.take_proven():
                self._charge(throttle, were_slow, proven_s)

    def _charge(self, throttle: Throttle, slow_streams: list[Stream], seconds: float) -> None:
        """Charge a client for a delay.

        When it loses the right to cache, its slow streams are ended, so that they attach again without caches. If it keeps
        causing delays, all its caching streams are ended.
        """
        session, now_s = self.sessions.get(slow_streams[0].session), self.clock()
        could_cache = throttle.uncached_until_s <= now_s
        delay_s = throttle.record_delay(seconds, now_s)
        if delay_s <= DELAY_MAX_S:
            return
        if could_cache:
            log_fields = {"identity": session.identity, "client": session.client} if session is not None else {}
            _log.warning(
                "a client acknowledges too slowly, and may not cache for a while", session=slow_streams[0].session, **log_fields
            )
        for stream in slow_streams if delay_s <= 2 * DELAY_MAX_S else slow_streams[0].budget.streams:
            if stream.acknowledges and stream.lane.throttle is throttle:
                stream.end(UNCACHED)

    def charge_costs(self, items: Sequence[Item], costs: Mapping[int, float]) -> None:
        """Charge the costly changes of an entry to their clients. `costs` has their CPU seconds, by position."""
        clients: dict[Throttle, tuple[int, float]] = {}
        for position, seconds in costs.items():
            if seconds <= ORDINARY_S * (changes := change_count(items[position].op)):
                continue  # skip a run of cheap steps, which would lower the average cost
            if (session := self.sessions.get(items[position].session)) is not None and session.permit is not None:
                stream = session.stream  # a stream keeps its share and throttle when its identity gets another role
                throttle = self.throttle_of(session.permit.caller, session.id) if stream is None else stream.lane.throttle
                count, before_s = clients.get(throttle, (0, 0.0))
                clients[throttle] = count + changes, before_s + seconds
        for throttle, (count, seconds) in clients.items():
            throttle.record_cost(count, seconds, self.clock())

    # --- sums ---

    async def run(self, fence: Callable[[int, str], None], all_sessions: Callable[[], Sequence[LiveSession]]) -> None:
        while True:
            await asyncio.sleep(SURVEY_S * (1 + len(all_sessions()) // _SESSIONS_PER_SURVEY))
            await self.survey(fence, all_sessions())

    async def survey(self, fence: Callable[[int, str], None], all_sessions: Iterable[LiveSession]) -> None:
        """Enforce each identity's limits on watches, open files and locks.

        `fence(session, reason)` closes a session. `all_sessions` includes those that this node forwards, because they open
        files here too.
        """
        self._forget_ended()
        sessions: dict[StreamBudget, dict[int, RemoteCaller]] = {}
        for session in all_sessions:
            if session.permit is not None:
                sessions.setdefault(self._of_identity(session.permit.caller), {})[session.id] = session.permit.caller
        for budget in self._connected:
            for stream in budget.streams:
                if stream.is_uncached and stream.lane.throttle.uncached_until_s <= self.clock():
                    stream.end(CACHES_AGAIN)
            if not budget.is_admin:
                self._limit_watches([stream for stream in budget.streams if stream.ending is None])
        for budget, callers in sessions.items():
            if not budget.is_admin:
                self._limit_open_files(callers, fence)
                await self._limit_locks(
                    budget, {number: caller for number, caller in callers.items() if self.sessions.get(number)}
                )

    def _limit_watches(self, streams: list[Stream]) -> None:
        """Evict the oldest watches of the largest streams. Mounts that watch the same inodes share the memory for them."""
        count = self.interest.count
        if min(self.interest.watches, sum(map(count, streams))) > WATCHES_MAX:
            for token_streams, fair_part in excess([(stream.lane.token, stream) for stream in streams], count, WATCHES_MAX):
                largest_streams = list(largest(token_streams, count, fair_part))
                step = -(-_EVICTIONS_PER_SURVEY // max(len(largest_streams), 1))
                self.interest.evict(
                    {stream: max(count(stream) - step, int(fair_part) // len(token_streams)) for stream in largest_streams}
                )

    def _limit_open_files(self, callers: dict[int, RemoteCaller], fence: Callable[[int, str], None]) -> None:
        count = self.open_files.count_of_session
        self.open_files.restrict(callers, False)
        for token_sessions, _ in _excess(callers, count, OPEN_MAX):
            self.open_files.restrict(token_sessions, True)
        for token_sessions, fair_part in _excess(callers, count, OPEN_FENCED):
            for number in largest(token_sessions, count, fair_part):
                if count(number) > open_files.RESTRICTED_MAX:  # thousands of modest mounts are not an attack
                    fence(number, f"the sessions of its identity have more than {OPEN_FENCED} files open")

    async def _limit_locks(self, budget: StreamBudget, callers: dict[int, RemoteCaller]) -> None:
        counts = {session: self.locks.count(session) async for session in budget.share.paced(callers)}
        self.locks.restrict(callers, False)
        for token_sessions, _ in _excess(callers, counts.__getitem__, LOCKS_MAX):
            self.locks.restrict(token_sessions, True)


def _mount_of(stream: Stream) -> tuple[int, int]:
    """Identify a mount among those of its client: by its process, or by its session if it names none.

    A process outlives its streams and sessions. A successor that resumes or ends a dead mount's session is another process.
    """
    return (stream.process, 0) if stream.process else (0, stream.session)


def _excess(callers: dict[int, RemoteCaller], size: Callable[[int], int], limit: int) -> list[tuple[list[int], float]]:
    """Return (session numbers, fair share) for each token that has used up its share of `limit`.

    The list is empty while all sessions together are below the limit.
    """
    if sum(map(size, callers)) < limit:
        return []
    return list(excess([(owner_of(caller), number) for number, caller in callers.items()], size, limit))
