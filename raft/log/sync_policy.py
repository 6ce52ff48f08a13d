"""Decides where a sync runs: on the event loop or in a separate thread.

On the loop it saves two thread switches, a large part of a sync's cost on a fast disk, but it blocks everything else. So it is
right while syncs are short, and wrong as soon as the disk is slow.

Pure decisions: the caller measures and reports. No clock, no I/O here.
"""

from __future__ import annotations

from typing import Protocol


class SyncPolicy(Protocol):
    def inline(self, batch_bytes: int, *, idle: bool = False) -> bool:
        """Whether the next sync, of this many bytes, should run on the loop. `idle`: the loop expects no other work."""

    def observe(self, seconds: float) -> None:
        """Record the duration of a sync, wherever it ran."""


class FixedPolicy:
    """Always the same answer: for tests, and for a disk of known speed."""

    def __init__(self, *, inline: bool) -> None:
        self._inline = inline

    def inline(self, batch_bytes: int, *, idle: bool = False) -> bool:
        return self._inline

    def observe(self, seconds: float) -> None:
        pass


class AdaptivePolicy:
    """Inline while the moving average of recent syncs is short. Starts in the thread, until the disk has proved fast.

    Two thresholds prevent frequent switching. Large batches never run on the loop, because their time grows with their size.
    An idle loop delays nobody, so it takes syncs of up to `idle_seconds`.
    """

    def __init__(
        self,
        *,
        enter_seconds: float = 0.0007,
        leave_seconds: float = 0.001,
        idle_seconds: float = 0.005,
        weight: float = 0.1,
        inline_bytes_max: int = 256 << 10,
    ) -> None:
        if not 0 < enter_seconds <= leave_seconds or not 0 < weight <= 1:
            raise ValueError("thresholds must be positive and in order, the weight between 0 and 1")
        self._enter = enter_seconds
        self._leave = leave_seconds
        self._idle = idle_seconds
        self._weight = weight
        self._inline_bytes_max = inline_bytes_max
        self._inline = False
        self.average_seconds = 2 * leave_seconds

    def inline(self, batch_bytes: int, *, idle: bool = False) -> bool:
        fast = self._inline or (idle and self.average_seconds < self._idle)
        return fast and batch_bytes <= self._inline_bytes_max

    def observe(self, seconds: float) -> None:
        self.average_seconds += self._weight * (seconds - self.average_seconds)
        self._inline = self.average_seconds < (self._leave if self._inline else self._enter)
