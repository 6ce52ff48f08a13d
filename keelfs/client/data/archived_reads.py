"""Logs the reads that fail because their data is archived. A program only gets an errno, so the log says what to do."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final, Protocol

from keelfs.base.log import get_logger

if TYPE_CHECKING:
    from keelfs.base.clock import Clock
    from keelfs.base.tasks import BackgroundTasks

_WARN_EVERY_S: Final = 10.0

_log = get_logger(__name__)


class _PathFinder(Protocol):
    async def find_current(self, ino: int) -> str:
        """Search for the present path of an inode."""


class ArchivedReads:
    """Logs at most one line in _WARN_EVERY_S. Without `paths`, a line has only the inode number."""

    def __init__(self, clock: Clock, tasks: BackgroundTasks) -> None:
        self.paths: _PathFinder | None = None
        self._clock = clock
        self._tasks = tasks
        self._quiet_until_s = -math.inf
        self._count = 0

    def note(self, ino: int) -> None:
        """Count a failed read of this file, and log it within the rate limit. The path is looked up in the background."""
        self._count += 1
        if self._clock.time() >= self._quiet_until_s:
            self._quiet_until_s = self._clock.time() + _WARN_EVERY_S
            self._tasks.start(self._warn(ino))

    async def _warn(self, ino: int) -> None:
        path = f"[inode {ino}]" if self.paths is None else await self.paths.find_current(ino)
        _log.warning("cannot read an archived file; bring it back with `keelfs file recall`", path=path, reads=self._count)
