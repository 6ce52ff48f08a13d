"""Chooses how far a cluster's counters skip ahead when its state may have been rolled back (core/cluster/forks.py)."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from typing import Final

from keelfs.core.cluster.forks import APART, RESTART
from keelfs.core.declaration import DiskUse
from keelfs.core.entry import AllocateIds, Item, Op, Result, SkipNumbers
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
    """Skips inode and slice numbers after a restart.

    A server cannot distinguish its data directory from an old copy, whose next numbers may already be in use: by objects in the
    store, or by files that programs still have open. So a server that starts with an existing state skips ahead before it
    assigns any.
    """

    def __init__(self) -> None:
        self._distance = 0
        self._is_in_flight = False

    def choose_distance(self, next_slice: int) -> None:
        """Choose the distance to skip. Call it if the server starts with an existing state."""
        self._distance = RESTART + secrets.randbelow(max((_HORIZON - next_slice) // 2048, RESTART))

    def skip_before(self, op: Op, submit: Callable[[Item, Callable[[Result | ReplicationError], None]], None]) -> None:
        """Submit SkipNumbers if `op` may take numbers, unless it is unnecessary, in flight, or already applied."""
        if not self._distance or self._is_in_flight:
            return
        # Any operation that needs space may create an inode. Even an unlink does, for a directory of the trash.
        if type(op) is AllocateIds or op.declared.disk is not DiskUse.FREE:
            self._is_in_flight = True
            submit(Item(0, 0, 0, SkipNumbers(self._distance)), self._answered)

    def _answered(self, outcome: Result | ReplicationError) -> None:
        self._is_in_flight = False
        if isinstance(outcome, Result) and not outcome.errno:
            self._distance = 0
