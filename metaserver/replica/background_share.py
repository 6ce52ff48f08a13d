"""The share of the leader that all background work has together. It grows with the backlog.

Work runs in *steps*, one at a time and in the order of their arrival. Two things enforce the share:
 - Steps rest in proportion to the CPU time that they have used. That leaves the rest to clients.
 - A step's operations overtake those of clients, which get only the rest of each log entry (writes.py). Otherwise a step would
   wait for one change of every mount, and deletion would fall behind as mounts are added.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from typing import Final, TypeVar

from keelfs.metaserver.replica.writes import Writes

_T = TypeVar("_T")

SHARE_MIN: Final = 0.2
#: Deleting a file can be several times the work of creating it, so half would not keep up.
SHARE_MAX: Final = 0.9
#: With so many inodes or slices waiting, the share is SHARE_MAX.
BACKLOG_FULL: Final = 10_000
#: Users size their steps to take less than this.
STEP_MAX_S: Final = 0.05
#: A walk needs no log entry, so longer steps would gain nothing.
WALK_S: Final = 0.002


class BackgroundShare:
    """Schedules the steps of one leadership. `wait_for_store`: Checkpointer.wait_for_capacity, because background work can
    make changes faster than the disk saves them."""

    def __init__(self, writes: Writes, wait_for_store: Callable[[float], Awaitable[None]]) -> None:
        self._writes = writes
        self._wait_for_store = wait_for_store
        self._turn = asyncio.Lock()
        self._backlogs: list[int] = []  # of the running step and the waiting ones
        self._charged_s = 0.0  # in total
        self._rested_s = -math.inf  # when the steps so far have had their rest

    @property
    def share(self) -> float:
        return SHARE_MIN + (SHARE_MAX - SHARE_MIN) * min(sum(self._backlogs) / BACKLOG_FULL, 1)

    @property
    def is_contended(self) -> bool:
        """Whether another step waits for the running one."""
        return len(self._backlogs) > 1

    @contextlib.asynccontextmanager
    async def step(self, backlog: int) -> AsyncIterator[None]:
        """Wait for a turn, and run one step. `backlog`: about how many inodes or slices the caller has left.

        All other steps wait meanwhile, so await nothing but `Writes.call` with `overtakes`."""
        self._backlogs.append(backlog)
        self._writes.reserved = self.share
        try:
            async with self._turn:
                await self._wait_for_store(self.share)
                # The credit lets a single removal free its space at once.
                if (rest_s := self._rested_s - asyncio.get_running_loop().time()) > STEP_MAX_S:
                    await asyncio.sleep(rest_s - STEP_MAX_S)
                began_cpu_s = time.thread_time()
                yield
                self._charge(time.thread_time() - began_cpu_s)
        finally:
            self._backlogs.remove(backlog)
            self._writes.reserved = self.share if self._backlogs else 0.0

    async def paced(self, items: Iterable[_T], backlog: Callable[[], int] = lambda: 0) -> AsyncIterator[_T]:
        """Yield the items of a walk, and charge the caller's work on them. The caller may take steps in between."""
        began_s, began_cpu_s = time.monotonic(), time.thread_time() - self._charged_s
        for item in items:
            yield item
            if time.monotonic() - began_s > WALK_S:
                used_s = time.thread_time() - self._charged_s - began_cpu_s
                await asyncio.sleep(0)
                async with self.step(backlog()):
                    self._charge(used_s)
                began_s, began_cpu_s = time.monotonic(), time.thread_time() - self._charged_s

    def _charge(self, used_s: float) -> None:
        """Add the rest for CPU time that has just been used. Beyond STEP_MAX_S, that is the time of requests in between."""
        self._charged_s += (used_s := max(used_s, 0.0))
        used_s = min(used_s, STEP_MAX_S)
        self._rested_s = max(self._rested_s, asyncio.get_running_loop().time() - used_s) + used_s / self.share
