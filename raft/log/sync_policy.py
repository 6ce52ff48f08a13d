"""Decides where a sync runs: on the event loop or in a separate thread.

Syncing on the loop saves two thread switches, which are a large part of the cost on a fast disk, but it blocks everything else.
So it pays off only while syncs are short.

Pure decisions: the caller measures and reports. No clock, no I/O here.
"""

from __future__ import annotations

from typing import Final, Protocol

_ENTER_S: Final = 0.0007
_LEAVE_S: Final = 0.001
_IDLE_S: Final = 0.005
_WEIGHT: Final = 0.1  # the weight of the latest sync in the moving average
_INLINE_BYTES_MAX: Final = 256 << 10


class SyncPolicy(Protocol):
    def inline(self, batch_bytes: int, *, idle: bool = False) -> bool:
        """Whether the next sync, of `batch_bytes`, should run on the loop. `idle` means that the loop expects no other work."""

    def observe(self, seconds: float) -> None:
        """Record the duration of a sync, wherever it ran."""


class AdaptivePolicy:
    """Syncs on the loop while the moving average of the sync time is low. Uses the thread until the disk has proved fast.

    The threshold for leaving the loop is higher than that for returning to it, which prevents frequent switching. Large batches
    are never synced on the loop, because the time grows with their size. Blocking an idle loop delays nothing, so an idle loop
    syncs by itself up to an average of _IDLE_S.
    """

    def __init__(self) -> None:
        self._inline = False
        self.average_seconds = 2 * _LEAVE_S

    def inline(self, batch_bytes: int, *, idle: bool = False) -> bool:
        fast = self._inline or (idle and self.average_seconds < _IDLE_S)
        return fast and batch_bytes <= _INLINE_BYTES_MAX

    def observe(self, seconds: float) -> None:
        self.average_seconds += _WEIGHT * (seconds - self.average_seconds)
        self._inline = self.average_seconds < (_LEAVE_S if self._inline else _ENTER_S)
