"""Asks the cluster for visitors, at a bounded rate however many pages they load.

- An answer is kept for a moment, for the same login only. All requests that want it meanwhile share one call.
- Questions that scan something may take about a quarter of the time, the others have a fixed rate. Names take turns.
- Questions that read a whole tree have their own threads, and their answers are kept for long.
- If the cluster is slow or silent, a page gets the last answer and its age. A refusal removes that answer.
"""

from __future__ import annotations

import asyncio
import errno
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Generic, NamedTuple, TypeVar

from keelfs.admin.node.all_groups import Gathered
from keelfs.base.bounded import BoundedMap
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.tasks import BackgroundTasks

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable

    from keelfs.dashboard.clients import VisitorAccess

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)

FRESH_S: Final = 2.0
STALE_S: Final = 10.0  # after an answer has ceased to be fresh
CALL_COST_S: Final = 0.05
SCAN_COST: Final = 4  # times its duration
BURST_S: Final = 20.0
PENDING_MAX: Final = 32  # for each name
_SCAN_FRESH: Final = 20  # times its duration, so that an open page takes little of the leader's time
_WORK_MAX_S: Final = 0.5  # scans are bounded, so one that takes longer has waited for a busy leader
_FRESH_MAX_S: Final = 30.0
TREE_FRESH_S: Final = 900.0
_WAIT_S: Final = 15.0
_WAIT_WITH_ANSWER_S: Final = 0.7
_KEPT_MAX: Final = 512
_THREADS: Final = 8


@dataclass(frozen=True, slots=True)
class Question(Generic[T_co]):
    """A call whose answer is cached. `ask` gets a VisitorAccess and the arguments, runs in a thread, and raises ClientError."""

    ask: Callable[..., T_co | Gathered[T_co]]
    scans: bool = False  # its cost grows with the sessions, files or changes
    perishes: bool = False  # an old answer would mislead
    reads_tree: bool = False  # it may take minutes


class CachedAnswer(NamedTuple, Generic[T]):
    value: T
    at_s: float
    stale: str = ""  # why there is no newer one
    missing: tuple[str, ...] = ()  # about the Raft groups whose part it lacks


def is_refusal(error: ClientError) -> bool:
    """Whether the cluster has denied the call. Errors of TLS have the same exit code, but no errno."""
    return error.errno == errno.EACCES


def is_silence(error: ClientError) -> bool:
    return error.exit_code == ExitCode.UNAVAILABLE or (error.exit_code == ExitCode.DENIED and not error.errno)


class CostLimiter:
    """Spreads costs over time, after a burst."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._paid_s = 0.0

    def charge(self, cost_s: float) -> float:
        """Add a cost, and return how long to wait."""
        now_s = self._clock()
        self._paid_s = max(self._paid_s, now_s - BURST_S) + cost_s
        return max(self._paid_s - now_s, 0.0)


@dataclass(slots=True)
class _Kept:
    answer: CachedAnswer[Any] | None = None
    error: ClientError | None = None  # of the last call
    fresh_until_s: float = 0.0
    stale_from_s: float = 0.0
    call: asyncio.Task[None] | None = None


class AnswerCache:
    """Caches the answers to questions, on one event loop. `clock`: seconds, never running backwards."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._kept: BoundedMap[Hashable, _Kept] = BoundedMap(_KEPT_MAX)
        self._paces = {scans: CostLimiter(clock) for scans in (False, True)}
        self._turns: defaultdict[Hashable, asyncio.Semaphore] = defaultdict(lambda: asyncio.Semaphore(2))
        self._calls = BackgroundTasks(awaited=True)  # they outlast their requests, and their entries in `_kept`
        self._pending: Counter[str] = Counter()
        self._threads: dict[Hashable, ThreadPoolExecutor] = defaultdict(lambda: ThreadPoolExecutor(_THREADS, "ask"))

    def expire(self) -> None:
        """Drop all answers after an action, so that the next page shows its effect."""
        self._kept.clear()

    async def get(self, line: VisitorAccess, question: Question[T], *arguments: Hashable) -> CachedAnswer[T]:
        """The cached answer to a question, which is asked again if that is due. Raises ClientError."""
        kept = self._entry((line, question, arguments))
        if kept.call is None and self._clock() >= kept.fresh_until_s and self._pending[line.name] < PENDING_MAX:
            self._pending[line.name] += 1
            kept.call = self._calls.start(self._refresh(kept, line, question, arguments))
        if (call := kept.call) is not None:
            has_answer = kept.error is not None or self._clock() < kept.stale_from_s
            if (await asyncio.wait([call], timeout=_WAIT_WITH_ANSWER_S if has_answer else _WAIT_S))[0]:
                call.result()  # a defect surfaces here
        if kept.answer is not None and kept.error is None and self._clock() < kept.stale_from_s:
            return kept.answer
        error = kept.error or ClientError("the cluster or the dashboard is busy", exit_code=ExitCode.UNAVAILABLE)
        if kept.answer is None or question.perishes:
            raise ClientError(str(error), exit_code=error.exit_code, errno=error.errno)
        return kept.answer._replace(stale=str(error))

    def _entry(self, key: Hashable) -> _Kept:
        self._kept.put(key, kept := self._kept.get(key) or _Kept())
        return kept

    async def _refresh(
        self, kept: _Kept, line: VisitorAccess, question: Question[Any], arguments: tuple[Hashable, ...]
    ) -> None:
        lane, fresh_s = (question.scans, question.reads_tree), TREE_FRESH_S if question.reads_tree else FRESH_S
        pace, threads = self._paces[question.scans], self._threads[lane]
        try:
            async with self._turns[line.name, lane]:
                await asyncio.sleep(pace.charge(CALL_COST_S))
                began_s = self._clock()
                try:
                    value = await asyncio.get_running_loop().run_in_executor(threads, question.ask, line, *arguments)
                finally:
                    if question.scans:
                        took_s = self._clock() - began_s
                        pace.charge(SCAN_COST * min(took_s, _WORK_MAX_S))
                        fresh_s = min(max(fresh_s, _SCAN_FRESH * took_s), _FRESH_MAX_S)
        except ClientError as error:
            kept.answer, kept.error = kept.answer if is_silence(error) else None, error
            kept.fresh_until_s = self._clock() + FRESH_S
        else:
            found = value if isinstance(value, Gathered) else Gathered(value, {})
            kept.answer, kept.error = CachedAnswer(found.value, self._clock(), missing=tuple(found.notes())), None
            kept.fresh_until_s = self._clock() + fresh_s
            kept.stale_from_s = kept.fresh_until_s + STALE_S
        finally:
            kept.call = None
            self._pending[line.name] -= 1
