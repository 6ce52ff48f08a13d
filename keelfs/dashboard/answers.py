"""Queries the cluster on behalf of visitors, at a bounded rate however many pages they load.

A *question* is a cacheable call to the cluster. A *scan* is a question whose cost grows with the number of sessions, files or
changes.

- An answer is cached briefly, separately for each login. Concurrent requests for it share one call.
- Scans may run for about a quarter of the wall-clock time. Other questions have a fixed rate limit. Visitors take turns.
- Questions that read a whole tree have their own threads, and an answer that took long is cached for up to 15 minutes.
- If the cluster is slow or unreachable, a page gets the last answer and its age. If the cluster refuses the call, the last
  answer is discarded.
"""

from __future__ import annotations

import asyncio
import errno
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from keelfs.admin.node.all_groups import Gathered
from keelfs.base.bounded import BoundedMap
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.tasks import BackgroundTasks

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable

    from keelfs.dashboard.clients import VisitorAccess


FRESH_S: Final = 2.0
STALE_S: Final = 10.0  # how long an expired answer is still served without being marked as stale
CALL_COST_S: Final = 0.05
SCAN_COST: Final = 4  # a scan is charged this multiple of its duration
BURST_S: Final = 20.0
PENDING_MAX: Final = 32  # calls per visitor name
_SCAN_FRESH: Final = 20  # a scan is cached for this multiple of its duration, which limits the load on the leader
# The longest duration for which a scan is charged. A scan's work is bounded, so any further time was spent waiting for a busy
# leader.
_WORK_MAX_S: Final = 0.5
_FRESH_MAX_S: Final = 30.0
_TREE_FRESH_MAX_S: Final = 900.0
_WAIT_S: Final = 15.0
_WAIT_WITH_ANSWER_S: Final = 0.7
_ENTRIES_MAX: Final = 512
_THREADS: Final = 8


@dataclass(frozen=True, slots=True)
class Question[T_co]:
    """A call whose answer is cached. `ask` gets a VisitorAccess and the arguments, runs in a thread, and raises ClientError."""

    ask: Callable[..., T_co | Gathered[T_co]]
    scans: bool = False  # its cost grows with the sessions, files or changes
    must_be_fresh: bool = False  # never serve a stale answer, because it would mislead
    reads_tree: bool = False  # the call reads a whole directory tree, which may take minutes


class CachedAnswer[T](NamedTuple):
    value: T
    at_s: float
    stale: str = ""  # why the answer could not be refreshed; empty if it is current
    missing: tuple[str, ...] = ()  # notes about the Raft groups that are missing from the answer


def is_refusal(error: ClientError) -> bool:
    """Whether the cluster has denied the call. Errors of TLS have the same exit code, but no errno."""
    return error.errno == errno.EACCES


def is_unreachable(error: ClientError) -> bool:
    return error.exit_code == ExitCode.UNAVAILABLE or (error.exit_code == ExitCode.DENIED and not error.errno)


class CostLimiter:
    """A rate limiter for costs in seconds, which allows a burst of `BURST_S`."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._paid_s = 0.0

    def charge(self, cost_s: float) -> float:
        """Add a cost, and return how long to wait."""
        now_s = self._clock()
        self._paid_s = max(self._paid_s, now_s - BURST_S) + cost_s
        return max(self._paid_s - now_s, 0.0)


@dataclass(slots=True)
class _CacheEntry:
    answer: CachedAnswer[Any] | None = None
    error: ClientError | None = None  # of the last call
    fresh_until_s: float = 0.0
    stale_from_s: float = 0.0
    call: asyncio.Task[None] | None = None


class AnswerCache:
    """Caches the answers to questions, on one event loop. `clock` returns monotonic seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._entries: BoundedMap[Hashable, _CacheEntry] = BoundedMap(_ENTRIES_MAX)
        self._limiters = {scans: CostLimiter(clock) for scans in (False, True)}
        self._turns: defaultdict[Hashable, asyncio.Semaphore] = defaultdict(lambda: asyncio.Semaphore(2))
        self._calls = BackgroundTasks(awaited=True)  # calls can outlive their requests and their cache entries
        self._pending: Counter[str] = Counter()
        self._threads: dict[Hashable, ThreadPoolExecutor] = defaultdict(lambda: ThreadPoolExecutor(_THREADS, "ask"))

    def expire(self) -> None:
        """Drop all answers after an action, so that the next page shows its effect."""
        self._entries.clear()

    def discard(self, access: VisitorAccess, question: Question[Any], *arguments: Hashable) -> None:
        """Drop one answer. A call that is under way goes on, and gives the next one."""
        if (entry := self._entries.get((access, question, arguments))) is not None:
            entry.answer = entry.error = None
            entry.fresh_until_s = entry.stale_from_s = 0.0

    async def get[T](self, access: VisitorAccess, question: Question[T], *arguments: Hashable) -> CachedAnswer[T]:
        """Return the cached answer to a question, after refreshing it if it has expired. Raises ClientError."""
        entry = self._entry((access, question, arguments))
        if entry.call is None and self._clock() >= entry.fresh_until_s and self._pending[access.name] < PENDING_MAX:
            self._pending[access.name] += 1
            entry.call = self._calls.start(self._refresh(entry, access, question, arguments))
        if (call := entry.call) is not None:
            has_answer = entry.error is not None or self._clock() < entry.stale_from_s
            if (await asyncio.wait([call], timeout=_WAIT_WITH_ANSWER_S if has_answer else _WAIT_S))[0]:
                call.result()  # re-raise unexpected exceptions
        if entry.answer is not None and entry.error is None and self._clock() < entry.stale_from_s:
            return entry.answer
        error = entry.error or ClientError("the cluster or the dashboard is busy", exit_code=ExitCode.UNAVAILABLE)
        if entry.answer is None or question.must_be_fresh:
            raise ClientError(str(error), exit_code=error.exit_code, errno=error.errno)
        return entry.answer._replace(stale=str(error))

    def _entry(self, key: Hashable) -> _CacheEntry:
        entry = self._entries.get(key) or _CacheEntry()
        self._entries.put(key, entry)
        return entry

    async def _refresh(
        self, entry: _CacheEntry, access: VisitorAccess, question: Question[Any], arguments: tuple[Hashable, ...]
    ) -> None:
        lane = question.scans, question.reads_tree
        fresh_s = FRESH_S
        limiter, threads = self._limiters[question.scans], self._threads[lane]
        try:
            async with self._turns[access.name, lane]:
                await asyncio.sleep(limiter.charge(CALL_COST_S))
                began_s = self._clock()
                try:
                    value = await asyncio.get_running_loop().run_in_executor(threads, question.ask, access, *arguments)
                finally:
                    took_s = self._clock() - began_s
                    if question.scans:
                        limiter.charge(SCAN_COST * min(took_s, _WORK_MAX_S))
                        fresh_s = min(max(fresh_s, _SCAN_FRESH * took_s), _FRESH_MAX_S)
                    elif question.reads_tree:
                        fresh_s = min(max(fresh_s, _SCAN_FRESH * took_s), _TREE_FRESH_MAX_S)
        except ClientError as error:
            if not is_unreachable(error):
                entry.answer = None
            entry.error = error
            entry.fresh_until_s = self._clock() + FRESH_S
        else:
            gathered = value if isinstance(value, Gathered) else Gathered(value, {})
            entry.answer, entry.error = CachedAnswer(gathered.value, self._clock(), missing=tuple(gathered.notes())), None
            entry.fresh_until_s = self._clock() + fresh_s
            entry.stale_from_s = entry.fresh_until_s + STALE_S
        finally:
            entry.call = None
            self._pending[access.name] -= 1
