"""The client's estimate of the leader's wall clock. All file times come from it, so the local clock need not be correct."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

from keelfs.base.time_of_day import following

#: The estimate runs slower than the local clock by one part in 2**10. That exceeds the drift between two clocks, so the
#: estimate cannot overtake the leader's clock.
_SLOWER_BITS: Final = 10


class ServerTime:
    """Extrapolates the leader's time from the timestamp of the last frame.

    The frame spent some time in transit, so the estimate is never ahead of the leader. It is also never behind a change that
    the leader has answered.
    """

    __slots__ = ("_last_ns", "_monotonic_ns", "_observed_at_ns", "_observed_ns")

    def __init__(self, monotonic_ns: Callable[[], int] = time.monotonic_ns) -> None:
        self._monotonic_ns = monotonic_ns
        self._observed_ns, self._observed_at_ns, self._last_ns = time.time_ns(), monotonic_ns(), 0

    def observe(self, now_ns: int) -> None:
        """Record the time in a frame that has arrived; 0 means that it had none."""
        if now_ns:
            self._observed_ns, self._observed_at_ns = now_ns, self._monotonic_ns()

    def now_ns(self) -> int:
        passed_ns = self._monotonic_ns() - self._observed_at_ns
        self._last_ns = following(self._last_ns, self._observed_ns + passed_ns - (passed_ns >> _SLOWER_BITS))
        return self._last_ns
