"""Checks every second whether space is short: in the data directory, the log, and the store.

Once space is short, the free space must exceed the reserve by a quarter before the shortage counts as over. Otherwise the
server would switch back and forth with every deletion.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from keelfs.base.log import get_logger
from keelfs.metaserver.resources import ServerResources

_log = get_logger(__name__)

INTERVAL_S: Final = 1.0
LOG_LOW_LOOKS: Final = 3
LOG_LOW_FREE_BYTES: Final = 256 << 20


def free_bytes(directory: Path) -> int:
    """The bytes that an unprivileged process can still write there."""
    stat = os.statvfs(directory)
    return stat.f_bavail * stat.f_frsize


class SpaceWatch:
    """Detects a shortage of space. `reason`: readable; None while there is none."""

    def __init__(self, resources: ServerResources) -> None:
        self._resources = resources
        self._reserve_bytes = resources.config.reserve_bytes
        self._log_low_looks = 0
        self.reason: str | None = None

    def look(self) -> bool:
        """Check the space. Returns whether `reason` has changed."""
        reason = self._find()
        if reason is not None and self.reason is None:
            _log.error("space is short: only operations that free space are accepted", reason=reason)
        elif reason is None and self.reason is not None:
            _log.info("there is space again")
        before, self.reason = self.reason, reason
        return reason != before

    def available_bytes(self) -> int:
        """What is left of the reserve."""
        return (
            0 if self._resources.pressure.full_reason else min(free_bytes(self._resources.config.data_dir), self._reserve_bytes)
        )

    def _find(self) -> str | None:
        if full := self._resources.pressure.full_reason:
            return f"the metadata store is full: {full}"
        free = free_bytes(self._resources.config.data_dir)
        needed = self._reserve_bytes if self.reason is None else self._reserve_bytes + self._reserve_bytes // 4
        if free < needed:
            return f"the metadata server's disk is nearly full: {free >> 20} MiB free, {needed >> 20} MiB kept in reserve"
        replicator = self._resources.replicator
        self._log_low_looks = self._log_low_looks + 1 if replicator.space_low else 0
        if self._log_low_looks:
            replicator.reserve()  # the log tries again only as it grows, and it does not grow while writes are refused
        # The log also lacks a spare segment while it prepares the next one. Space is short only if none appears for some time.
        if self._log_low_looks > LOG_LOW_LOOKS and free < LOG_LOW_FREE_BYTES:
            return "the metadata server's disk has no space for the log"
        return None
