"""Produces a readable log of a mount's requests: either the recent samples, or each request as it finishes.

The work is done in small pieces between the kernel's requests. A reader that falls behind misses requests, and does not slow
the mount.
"""

from __future__ import annotations

import asyncio
import errno
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from keelfs.client.statistics.meter import GROUPS, SAMPLES_MAX, WAITING, RequestSample
from keelfs.client.statistics.paths import InodePaths

if TYPE_CHECKING:
    from keelfs.client.statistics.reports import Statistics

HANGING_S: Final = 1.0  # an unanswered request is shown after this time
PAUSE_S: Final = 0.1
_PAUSE_MAX_S: Final = 1.0
_QUEUE_MAX: Final = 50_000
_PIECE: Final = 100
_RESULTS: Final = {**errno.errorcode, 0: "ok", WAITING: "waiting"}


class LoggedOperation(NamedTuple):
    """One request of the kernel, which stands for `weight` requests. docs/reference/json.md explains the fields."""

    time_ns: int
    operation: str
    result: str
    duration_s: float
    meta_s: float
    store_s: float
    pid: int
    process: str
    uid: int | None
    path: str
    target: str
    bytes: int
    weight: int = 1


class Filter(NamedTuple):
    """Selects requests. The default selects all."""

    operations: Sequence[str] = ()  # names of requests, or of their groups (meter.GROUPS)
    process: str = ""  # a program's name or a PID
    uid: int | None = None
    path: str = ""  # this path, and all below it
    from_s: float = 0.0
    errors: bool = False

    def accepts(self, sample: RequestSample) -> bool:
        """Whether a sample passes all conditions but the path."""
        name, process = sample.lane.name, sample.process
        return (
            sample.duration_s >= self.from_s
            and (not self.errors or sample.errno > 0)
            and (not self.operations or name in self.operations or GROUPS[name] in self.operations)
            and (not self.process or self.process in (process.name, str(process.pid)))
            and self.uid in (None, sample.uid)
        )

    def covers(self, operation: LoggedOperation) -> bool:
        """Whether an operation passes the condition on the path."""
        return not self.path or any(f"{path}/".startswith(f"{self.path}/") for path in (operation.path, operation.target))


class OperationBatch(NamedTuple):
    """A batch of logged requests.

    `missed` is the number of requests that were skipped before this batch. `span_ns` is the start and end of the time that
    `recent` covers.
    """

    operations: Sequence[LoggedOperation] = ()
    missed: int = 0
    span_ns: Sequence[int] = ()


class OperationLog:
    """The operation log of one reader. `send` delivers a batch, and may wait. If it raises an exception, the log stops."""

    def __init__(
        self, statistics: Statistics, request_filter: Filter, send: Callable[[OperationBatch], Awaitable[None]]
    ) -> None:
        self._meter = statistics.requests
        self._paths = InodePaths(statistics.mountpoint, statistics.meta.root, statistics.dirs)
        self._filter = request_filter
        self._send = send
        self._queue: list[RequestSample] = []
        self._missed = 0
        self._searched_s = 0.0  # the duration of the last search for paths

    async def recent(self, seconds: float) -> None:
        """Send the samples of the last `seconds`, and the unanswered requests.

        A final batch has the time span that they cover.
        """
        self._meter.settle()
        now_s, now_ns, samples = time.monotonic(), time.time_ns(), list(self._meter.samples)
        if len(samples) == SAMPLES_MAX:  # older samples were dropped, so shorten the span
            seconds = min(seconds, now_s - samples[0].began_s - samples[0].duration_s)
        samples = [sample for sample in samples if sample.began_s + sample.duration_s >= now_s - seconds]
        async for operations in self._described([*samples, *self._meter.waiting(now_s)], weighted=True):
            await self._send(OperationBatch(operations))
        await self._send(OperationBatch(span_ns=(now_ns - round(seconds * 1e9), now_ns)))

    async def follow(self, is_ready: Callable[[], bool] = lambda: True) -> None:
        """Send an empty batch, and then each request as it finishes or begins to hang.

        `is_ready` returns whether the reader can accept more.
        """
        hanging_s = max(HANGING_S, self._filter.from_s)
        shown_s = float("-inf")  # the start of the last request that was shown as hanging
        self._meter.tap(self._take, self._filter.from_s)
        try:
            await self._send(OperationBatch())
            while True:
                await asyncio.sleep(min(PAUSE_S + 10 * self._searched_s, _PAUSE_MAX_S))
                if not is_ready():
                    await self._pause_until(is_ready)
                hanging = self._meter.waiting(time.monotonic(), hanging_s, shown_s)
                shown_s = hanging[-1].began_s if hanging else shown_s
                samples, self._queue = self._queue, []
                async for operations in self._described([*samples, *hanging], weighted=False):
                    await self._send(OperationBatch(operations))
                if missed := self._missed:
                    self._missed = 0
                    await self._send(OperationBatch(missed=missed))
        finally:
            self._meter.untap(self._take)

    def _take(self, sample: RequestSample) -> None:
        if len(self._queue) < _QUEUE_MAX:
            self._queue.append(sample)
        else:
            self._missed += 1

    async def _pause_until(self, is_ready: Callable[[], bool]) -> None:
        """Stop collecting requests until the reader is ready again, and count them as missed."""
        before = self._meter.settle()
        self._meter.untap(self._take)
        try:
            while not is_ready():  # noqa: ASYNC110  # nothing signals it
                await asyncio.sleep(PAUSE_S)
        finally:
            self._meter.tap(self._take, self._filter.from_s)
        self._missed += self._meter.settle() - before

    async def _described(self, samples: list[RequestSample], *, weighted: bool) -> AsyncIterator[list[LoggedOperation]]:
        paths, request_filter = self._paths, self._filter
        pieces = [samples[start : start + _PIECE] for start in range(0, len(samples), _PIECE)]
        inodes: set[int] = set()
        for piece in pieces:
            for sample in piece:
                paths.learn(sample)
                if request_filter.accepts(sample):
                    inodes.update((sample.ino, sample.target[0]) if sample.target else (sample.ino,))
            await asyncio.sleep(0)
        began_s = time.monotonic()
        await paths.search(inodes)
        self._searched_s = time.monotonic() - began_s
        offset_ns = time.time_ns() - time.monotonic_ns()
        for piece in pieces:
            operations = []
            for sample in piece:
                paths.learn(sample)  # learn the names again in order, so that each request shows its path at that time
                if request_filter.accepts(sample):
                    operation = _describe(sample, paths, offset_ns, weighted)
                    if request_filter.covers(operation):
                        operations.append(operation)
            if operations:
                yield operations
            await asyncio.sleep(0)


def _describe(sample: RequestSample, paths: InodePaths, offset_ns: int, weighted: bool) -> LoggedOperation:
    """Turn a sample into a log record. A wait that is not for the store or a lock is attributed to the metadata service."""
    lane, duration_s = sample.lane, round(sample.duration_s, 7)
    store_s = min(round(sample.store_s, 7), duration_s)
    return LoggedOperation(
        round(sample.began_s * 1e9) + offset_ns,
        lane.name,
        _RESULTS.get(sample.errno) or str(sample.errno),
        duration_s,
        round(duration_s - store_s, 7) if lane.waits and lane.name != "setlkw" else 0.0,
        store_s,
        *sample.process,
        sample.uid,
        paths.of(sample.ino, sample.name),
        paths.of(*sample.target) if sample.target else "",
        sample.size,
        sample.weight if weighted else 1,
    )
