"""Limits a rate of bytes."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable


class Pace:
    """Limits the total rate of all who use it, in bytes per second; 0 = unlimited. Thread-safe."""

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
