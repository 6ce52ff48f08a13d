"""Decides whether a node has caught up: it has applied what the log held a moment ago. Does no I/O.

A number of entries cannot tell that. Applying one entry takes microseconds or seconds, and a node may hold the whole log long
before it has applied it. The health check judges by time too (vitals.py), and allows 10 s.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from keelfs.raft.api import ReplicatorStatus

#: A node has caught up when it lags less than this. That is well within the health check's limit, so it stays healthy.
CAUGHT_UP_S: Final = 2.0
#: From then on it counts as keeping up until the health check would object.
BEHIND_S: Final = 10.0


class Pace:
    """The recent ends of the leader's log, as one node knows them. Times are monotonic seconds."""

    def __init__(self) -> None:
        self.keeps_up = False  # this node itself
        self._ends: deque[tuple[float, int]] = deque()

    def sample(self, status: ReplicatorStatus, now_s: float, *, serves_as_leader: bool = False) -> None:
        """Call this several times a second."""
        if status.leader is not None:
            self._ends.append((now_s, _end(status)))
        while self._ends and self._ends[0][0] < now_s - BEHIND_S:
            self._ends.popleft()
        due = self.index_due(status, now_s, BEHIND_S if self.keeps_up else CAUGHT_UP_S)
        if status.leader is not None or not self._ends:  # an election says nothing about this node
            self.keeps_up = status.leader is not None and (serves_as_leader or status.index_applied >= due)

    def index_due(self, status: ReplicatorStatus, now_s: float, age_s: float = CAUGHT_UP_S) -> int:
        """Return the index that a node has applied if it lags less than `age_s`."""
        end = _end(status)  # it falls if a new leader replaces entries
        return min(next((index for at_s, index in self._ends if at_s >= now_s - age_s), end), end)


def _end(status: ReplicatorStatus) -> int:
    # The commit index would not do: a new leader does not know it yet, and a follower's ends with its own log.
    return max(status.index_last, status.index_announced)
