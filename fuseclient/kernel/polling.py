"""Polls /dev/fuse for a moment before the event loop goes to sleep.

A program that has got its answer often sends the next request within microseconds. Sleeping and being woken costs more than
that, above all in a virtual machine. A poll that finds nothing is wasted, and delays a caller that needs the same processor. So
every miss doubles the number of polls that are skipped, and every hit halves it.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

SKIPS_MAX: Final = 64


class Poller:
    def __init__(self, read: Callable[[], int | None], poll_s: float, clock: Callable[[], float] = time.monotonic) -> None:
        """`read` returns the size of a request, or None if there is none."""
        self._read = read
        self._poll_s = poll_s
        self._clock = clock
        self._backoff = 0  # polls to skip after the next miss
        self._skips = 0

    def poll(self) -> int | None:
        """Read the next request if it comes within `poll_s`. Returns its size, or None."""
        if self._skips:
            self._skips -= 1
            return None
        until_s = self._clock() + self._poll_s
        while self._clock() < until_s:
            size = self._read()
            if size is not None:
                self._backoff >>= 1
                return size
        self._skips = self._backoff
        self._backoff = min(2 * self._backoff + 1, SKIPS_MAX)
        return None
