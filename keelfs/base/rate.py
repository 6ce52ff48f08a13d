"""Limits a rate of bytes, or of CPU time."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

_STEP_NS: Final = 10_000_000


class Pace:
    """A thread-safe rate limiter, in bytes per second across all callers. A rate of 0 is unlimited."""

    def __init__(
        self,
        bytes_per_s: int,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        self._bytes_per_s = bytes_per_s
        self._clock = clock
        self._sleep = sleep
        self._free_s = 0.0  # when the rate allows further bytes
        self._lock = threading.Lock()

    def take(self, count: int) -> None:
        """Block until `count` bytes may be transferred."""
        if not self._bytes_per_s:
            return
        with self._lock:
            now_s = self._clock()
            wait_s = max(self._free_s - now_s, 0.0)
            self._free_s = now_s + wait_s + count / self._bytes_per_s
        if wait_s:
            self._sleep(wait_s)


class CpuShare:
    """Limits background threads to a fraction of one core in total, because they compete with the event loop for the GIL."""

    def __init__(self, share: float) -> None:
        self._pace = Pace(int(share * 1e9))  # this Pace counts nanoseconds of CPU time instead of bytes

    @contextmanager
    def working(self) -> Iterator[Callable[[], None]]:
        """Charge the CPU time of the `with` block to the share.

        Yields a function to call between steps of the work, which may pause the thread once it has used `_STEP_NS` of CPU time.
        So a short job pauses only at its end, and does not queue behind every step of a long job.
        """
        charged_ns = time.thread_time_ns()

        def pause(min_ns: int = _STEP_NS) -> None:
            nonlocal charged_ns
            if (used_ns := time.thread_time_ns() - charged_ns) >= min_ns:
                charged_ns += used_ns
                self._pace.take(used_ns)

        try:
            yield pause
        finally:
            pause(0)
