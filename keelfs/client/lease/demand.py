"""Decides when a mount asks for the lease on an existing directory.

A mount asks after a few changes in a row. A directory is contended while other mounts change it or recall it: then the mount
waits for a quiet time, which doubles with each recall. So mounts that take turns in a directory do not pass a lease back and
forth. After a refusal, the mount asks again when it has made twice as many changes.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from keelfs.base.bounded import Recent

CHANGES_MIN: Final = 4
CHANGES_MAX: Final = 1024
QUIET_S: Final = 2.0
QUIET_MAX_S: Final = 60.0
#: Loading this many entries costs about as much as one change at the service. A large directory needs more changes first.
ENTRIES_PER_CHANGE: Final = 32
_KNOWN_MAX: Final = 20_000


@dataclass(slots=True)
class _History:
    needed: int
    changes: int = 0
    quiet_s: float = 0.0
    contended_until_s: float = -math.inf


class Demand:
    """Decides which directories are worth a lease. `clock`: monotonic seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._known: Recent[int, _History] = Recent(_KNOWN_MAX)

    def count(self, ino: int, *, saves_lease: bool) -> int:
        """Count a change in a directory without a lease. Returns how many entries a lease is worth now; 0: do not ask.
        `saves_lease`: the change also needs a directory that the mount holds and would otherwise have to return."""
        history = self._history(ino)
        if self._clock() < history.contended_until_s:
            return 0
        history.changes += 1
        if history.changes < history.needed and not (saves_lease and history.needed == CHANGES_MIN):
            return 0
        worth = history.needed * ENTRIES_PER_CHANGE
        history.changes, history.needed = 0, min(2 * history.needed, CHANGES_MAX)
        return worth

    def changed_elsewhere(self, ino: int) -> None:
        """Mark a directory that another mount has changed as contended."""
        history = self._history(ino)
        history.changes = 0
        history.contended_until_s = max(history.contended_until_s, self._clock() + QUIET_S)

    def recalled(self, ino: int) -> None:
        """Back off from a directory that another mount needs, for longer each time that this recurs."""
        history, now_s = self._history(ino), self._clock()
        if now_s > history.contended_until_s + QUIET_MAX_S:
            history.quiet_s, history.needed = QUIET_S, CHANGES_MIN
        else:
            history.quiet_s = min(max(2 * history.quiet_s, QUIET_S), QUIET_MAX_S)
        history.changes, history.contended_until_s = 0, now_s + history.quiet_s

    def _history(self, ino: int) -> _History:
        history = self._known.get(ino)
        if history is None:
            history = _History(CHANGES_MIN)
            self._known.put(ino, history)
        return history
