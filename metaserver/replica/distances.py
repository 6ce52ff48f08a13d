"""How many numbers a cluster skips when its state may have gone back (core/cluster/forks.py)."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from typing import Final

from keelfs.core.cluster.forks import APART, RESTART
from keelfs.core.entry import Item, Result, SkipNumbers
from keelfs.raft.errors import ReplicationError

#: A start adds a random part of the numbers below _HORIZON, at most a 2,048th: a crash loop must not use up all.
_HORIZON: Final = 1 << 46


def spread() -> int:
    """The random part of a fork's distance."""
    return secrets.randbelow(APART)


def of_fork() -> int:
    return APART + spread()


class Restart:
    """The numbers to skip after a restart. A server cannot tell its data directory from an old copy of it. So a server that
    starts with a state skips slice numbers before it allocates the first ones."""

    def __init__(self) -> None:
        self._distance = 0
        self._is_under_way = False

    def found_state(self, next_slice: int) -> None:
        self._distance = RESTART + secrets.randbelow(max((_HORIZON - next_slice) // 2048, RESTART))

    def skip(self, submit: Callable[[Item, Callable[[Result | ReplicationError], None]], None]) -> None:
        """Submit the operation, unless that was done."""
        if self._distance and not self._is_under_way:
            self._is_under_way = True
            submit(Item(0, 0, 0, SkipNumbers(self._distance)), self._answered)

    def _answered(self, outcome: Result | ReplicationError) -> None:
        self._is_under_way = False
        if isinstance(outcome, Result) and not outcome.errno:
            self._distance = 0
