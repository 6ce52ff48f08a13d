"""Describes a mount's requests for people: the recent ones, or each one as it ends.

The work is done in small pieces between the kernel's requests. A reader that is behind costs nothing: it misses requests.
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

HANGING_S: Final = 1.0  # a request without an answer is shown after so long
PAUSE_S: Final = 0.1
_PAUSE_MAX_S: Final = 1.0
_QUEUE_MAX: Final = 50_000
_PIECE: Final = 100
_RESULTS: Final = {**errno.errorcode, 0: "ok", WAITING: "waiting"}


class LoggedOperation(NamedTuple):
    """One request of the kernel. docs/reference/json.md explains the fields. `weight`: how many requests it stands for."""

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

    operations: Sequence[str] = ()  # names or groups
    process: str = ""  # a name or a number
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
    """Logged requests. `missed`: how many passed unseen before these. `span_ns`: the time that `recent` covers."""

    operations: Sequence[LoggedOperation] = ()
    missed: int = 0
    span_ns: Sequence[int] = ()


class OperationLog:
    """The operation log of one reader. `send` delivers a batch, and may wait. Its exceptions end the reading."""

    def __init__(self, statistics: Statistics, wanted: Filter, send: Callable[[OperationBatch], Awaitable[None]]) -> None:
        self._meter = statistics.requests
        self._paths = InodePaths(statistics.mountpoint, statistics.meta.root, statistics.dirs)
        self._wanted = wanted
        self._send = send
        self._queue: list[RequestSample] = []
        self._missed = 0
        self._searched_s = 0.0  # the duration of the last search for paths

    async def recent(self, seconds: float) -> None:
        """Send the samples of the last `seconds`, and the requests that wait. The last batch has the span."""
        self._meter.settle()
        now_s, now_ns, samples = time.monotonic(), time.time_ns(), list(self._meter.samples)
        if len(samples) == SAMPLES_MAX:  # older ones are gone
            seconds = min(seconds, now_s - samples[0].began_s - samples[0].duration_s)
        samples = [one for one in samples if one.began_s + one.duration_s >= now_s - seconds]
        async for operations in self._described([*samples, *self._meter.waiting(now_s)], weighted=True):
            await self._send(OperationBatch(operations))
        await self._send(OperationBatch(span_ns=(now_ns - round(seconds * 1e9), now_ns)))

    async def follow(self, is_ready: Callable[[], bool] = lambda: True) -> None:
        """Send an empty batch, then the requests as they end or begin to hang. `is_ready`: whether the reader takes more."""
        hanging_s = max(HANGING_S, self._wanted.from_s)
        shown_s = float("-inf")  # the start of the last request that was shown as hanging
        self._meter.tap(self._take, self._wanted.from_s)
        try:
            await self._send(OperationBatch())
            while True:
                await asyncio.sleep(min(PAUSE_S + 10 * self._searched_s, _PAUSE_MAX_S))
                if not is_ready():
                    await self._stand_by(is_ready)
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

    async def _stand_by(self, is_ready: Callable[[], bool]) -> None:
        """Look at no request until the reader is ready again."""
        before = self._meter.settle()
        self._meter.untap(self._take)
        try:
            while not is_ready():  # noqa: ASYNC110  # nothing signals it
                await asyncio.sleep(PAUSE_S)
        finally:
            self._meter.tap(self._take, self._wanted.from_s)
        self._missed += self._meter.settle() - before

    async def _described(self, samples: list[RequestSample], *, weighted: bool) -> AsyncIterator[list[LoggedOperation]]:
        paths, wanted = self._paths, self._wanted
        pieces = [samples[at : at + _PIECE] for at in range(0, len(samples), _PIECE)]
        inodes: set[int] = set()
        for piece in pieces:
            for sample in piece:
                paths.learn(sample)
                if wanted.accepts(sample):
                    inodes.update((sample.ino, sample.target[0]) if sample.target else (sample.ino,))
            await asyncio.sleep(0)
        began_s = time.monotonic()
        await paths.search(inodes)
        self._searched_s = time.monotonic() - began_s
        offset_ns = time.time_ns() - time.monotonic_ns()
        for piece in pieces:
            operations = []
            for sample in piece:
                paths.learn(sample)  # again, so that each request has the names of its time
                if wanted.accepts(sample) and wanted.covers(one := _describe(sample, paths, offset_ns, weighted)):
                    operations.append(one)
            if operations:
                yield operations
            await asyncio.sleep(0)


def _describe(sample: RequestSample, paths: InodePaths, offset_ns: int, weighted: bool) -> LoggedOperation:
    """Turn a sample into a log record. Any wait that is not for the store or a lock counts as the metadata service's."""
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
