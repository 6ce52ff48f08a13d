"""Chooses how far a cluster's counters skip ahead when its state may have been rolled back (core/cluster/forks.py)."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from typing import Final

from keelfs.core.cluster.forks import APART, RESTART
from keelfs.core.entry import Item, Result, SkipNumbers
from keelfs.raft.errors import ReplicationError

#: A restart also skips a random share of the remaining numbers below _HORIZON. That share is at most 1/2048, so that a crash
#: loop cannot exhaust them.
_HORIZON: Final = 1 << 46


def spread() -> int:
    """The random part of a fork's distance."""
    return secrets.randbelow(APART)


def of_fork() -> int:
    return APART + spread()


class Restart:
    """Skips slice numbers after a restart.

    A server cannot distinguish its data directory from an old copy, whose next slice numbers may already be in use. So a server
    that starts with an existing state skips ahead before it allocates any.
    """

    def __init__(self) -> None:
        self._distance = 0
        self._is_in_flight = False

    def choose_distance(self, next_slice: int) -> None:
        """Choose the distance to skip. Call it if the server starts with an existing state."""
        self._distance = RESTART + secrets.randbelow(max((_HORIZON - next_slice) // 2048, RESTART))

    def skip(self, submit: Callable[[Item, Callable[[Result | ReplicationError], None]], None]) -> None:
        """Submit the SkipNumbers operation, unless it is unnecessary, in flight, or already applied."""
        if self._distance and not self._is_in_flight:
            self._is_in_flight = True
            submit(Item(0, 0, 0, SkipNumbers(self._distance)), self._answered)

    def _answered(self, outcome: Result | ReplicationError) -> None:
        self._is_in_flight = False
        if isinstance(outcome, Result) and not outcome.errno:
            self._distance = 0
