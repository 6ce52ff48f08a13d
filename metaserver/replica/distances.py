"""Chooses how far a cluster's counters skip ahead when its state may have been rolled back (core/cluster/forks.py)."""

from __future__ import annotations

import contextlib
import secrets
from typing import Final

from keelfs.core import keys, numbers
from keelfs.core.cluster.forks import APART, RESTART
from keelfs.core.entry import Result, SkipNumbers
from keelfs.core.errors import CorruptState
from keelfs.core.txn import ReadTxn
from keelfs.raft.errors import ReplicationError

#: A restart also skips a random share of the remaining numbers below _HORIZON. That share is at most 1/2048, so that a crash
#: loop cannot exhaust them.
_HORIZON: Final = 1 << 46


def spread() -> int:
    """The random part of a fork's distance."""
    return secrets.randbelow(APART)


def of_fork() -> int:
    return APART + spread()


def new_epoch() -> int:
    """Return the epoch of a new leadership. It is random, because a server that starts from an old disk repeats Raft terms."""
    return 1 + secrets.randbelow(keys.U64_MAX)


class Restart:
    """The skip of inode and slice numbers that a server's process makes once, in the first entry that it logs.

    A server cannot tell whether its state comes from an old copy of a disk, be it its own or that of the node that it joined.
    The next numbers may then be in use already: by objects in the store, or by files that programs still have open.
    """

    def __init__(self) -> None:
        self.pending: SkipNumbers | None = None  # None if the skip is unnecessary or has been applied
        self._has_led = False

    def begin_leadership(self, txn: ReadTxn) -> None:
        """Choose the distance at the process's first leadership, unless the state has never had a volume."""
        if not self._has_led and txn.get(keys.NEXT_INO) is not None:
            remaining = _HORIZON
            with contextlib.suppress(CorruptState):
                remaining -= numbers.counter(txn, keys.NEXT_SLICE)
            self.pending = SkipNumbers(RESTART + secrets.randbelow(max(remaining // 2048, RESTART)))
        self._has_led = True

    def on_result(self, outcome: Result | ReplicationError) -> None:
        """Record the outcome of the skip. After a failure, it stays pending."""
        if isinstance(outcome, Result) and not outcome.errno:
            self.pending = None
