"""Runs the syncs of one log, one at a time: on the event loop while the disk is fast, otherwise in a thread of its own."""

from __future__ import annotations

import asyncio
import bisect
import contextlib
import queue
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from keelfs.protos.latency import BOUNDS_S, BUCKETS
from keelfs.raft.log.sync_policy import AdaptivePolicy, SyncPolicy

#: Called on the loop when a sync has ended, with the exception that it raised, if any.
Synced = Callable[[Exception | None], None]


@dataclass(slots=True)
class SyncCounters:
    """Counters of syncs, for metrics; they only grow."""

    inline: int = 0
    in_thread: int = 0
    seconds: float = 0.0
    counts: list[int] = field(default_factory=lambda: [0] * BUCKETS)  # a histogram of the durations of successful syncs


class Syncer:
    """Runs a log's syncs. Create it on the event loop.

    It uses a dedicated thread, because the overhead of an executor is as high as the cost of a fast sync.
    """

    def __init__(self, policy: SyncPolicy | None = None) -> None:
        self.counters = SyncCounters()
        self.busy = False
        self.last_s = 0.0  # how long the last sync took
        self.in_thread = False  # whether the current or last sync used the thread
        self._policy = policy or AdaptivePolicy()
        self._loop = asyncio.get_running_loop()
        self._jobs: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None

    def run(self, sync: Callable[[], object], size: int, synced: Synced, *, idle: bool = False) -> None:
        """Call `sync`, which makes `size` bytes durable, and then `synced`, either before returning or later on the loop.

        The log must not be touched while the syncer is `busy`. For `idle`, see SyncPolicy.
        """
        assert not self.busy
        self.in_thread = not self._policy.inline(size, idle=idle)
        if not self.in_thread:
            self.counters.inline += 1
            self._end(synced, *self._measure(sync))
            return
        self.counters.in_thread += 1
        self.busy = True
        if self._thread is None:
            self._thread = threading.Thread(target=self._work, name="wal-writer", daemon=True)
            self._thread.start()
        self._jobs.put(lambda: self._run_in_thread(sync, synced))

    def close(self) -> None:
        """Wait for any running sync, and stop the thread."""
        if self._thread is not None:
            self._jobs.put(None)
            self._thread.join()
            self._thread = None

    def _measure(self, sync: Callable[[], object]) -> tuple[Exception | None, float]:
        started = time.perf_counter()
        error: Exception | None = None
        try:
            sync()
        except Exception as raised:
            error = raised
        return error, time.perf_counter() - started

    def _end(self, synced: Synced, error: Exception | None, seconds: float) -> None:
        self.busy, self.last_s = False, seconds
        if error is None:
            self._policy.observe(seconds)
            self.counters.seconds += seconds
            self.counters.counts[bisect.bisect_left(BOUNDS_S, seconds)] += 1
        synced(error)

    def _work(self) -> None:
        while (job := self._jobs.get()) is not None:
            job()

    def _run_in_thread(self, sync: Callable[[], object], synced: Synced) -> None:
        outcome = self._measure(sync)
        # RuntimeError means that the event loop was closed without stopping the replicator, so no caller is waiting.
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._end, synced, *outcome)
