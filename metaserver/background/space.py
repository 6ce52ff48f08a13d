"""Checks every second whether space is short: in the data directory, the log, and the store.

Once space is short, the free space must exceed the reserve by a quarter before the shortage counts as over. Otherwise the
server would switch back and forth with every deletion.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Final

from keelfs.base.log import get_logger

_log = get_logger(__name__)

INTERVAL_S: Final = 1.0
LOG_LOW_LOOKS: Final = 3
LOG_LOW_FREE_BYTES: Final = 256 << 20


def free_bytes(directory: Path) -> int:
    """The bytes that an unprivileged process can still write there."""
    stat = os.statvfs(directory)
    return stat.f_bavail * stat.f_frsize


class SpaceWatch:
    """Detects a shortage of space. `report` is called with a readable reason when space becomes short, and with None when the
    shortage is over."""

    def __init__(
        self,
        *,
        free: Callable[[], int],
        reserve_bytes: int,
        store_full: Callable[[], str],
        log_low: Callable[[], bool],
        report: Callable[[str | None], None],
    ) -> None:
        self._free = free
        self._reserve_bytes = reserve_bytes
        self._store_full = store_full
        self._log_low = log_low
        self._report = report
        self._log_low_looks = 0
        self.reason: str | None = None

    def look(self) -> None:
        """Check the space and report a change."""
        reason = self._find()
        if reason is not None and self.reason is None:
            _log.error("space is short: only operations that free space are accepted", reason=reason)
        elif reason is None and self.reason is not None:
            _log.info("there is space again")
        if reason != self.reason:
            self.reason = reason
            self._report(reason)

    def available_bytes(self) -> int:
        """What is left of the reserve."""
        return 0 if self._store_full() else min(self._free(), self._reserve_bytes)

    def _find(self) -> str | None:
        full = self._store_full()
        if full:
            return f"the metadata store is full: {full}"
        free = self._free()
        needed = self._reserve_bytes if self.reason is None else self._reserve_bytes + self._reserve_bytes // 4
        if free < needed:
            return f"the metadata server's disk is nearly full: {free >> 20} MiB free, {needed >> 20} MiB kept in reserve"
        # The log also lacks a spare segment while it prepares the next one. Space is short only if none appears for some time.
        self._log_low_looks = self._log_low_looks + 1 if self._log_low() else 0
        if self._log_low_looks > LOG_LOW_LOOKS and free < LOG_LOW_FREE_BYTES:
            return "the metadata server's disk has no space for the log"
        return None
