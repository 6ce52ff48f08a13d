"""Throttles clients that delay other mounts or send expensive changes.

The leader tracks both across a client's streams and sessions. A client is a token or certificate at one address. Without TLS,
each session counts as a client.

Delay and cost each have a leaky bucket, stored as the time at which it will be empty. They drain at a rate that lets a client
hold up others for a twentieth of the time.

A delay counts only once its mount is heard from while the change still waits. A mount that has died or is cut off stays silent,
and has not been slow. Its lease bounds the wait.

Each step of a run counts as a change. A run of cheap steps would otherwise look like one expensive change, and all mounts of
the client would be limited to one change in flight.
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Iterable
from dataclasses import dataclass, field
from typing import Final

from keelfs.protos.lease_times import LEASE_S

_DRAIN: Final = 20.0  # seconds that it takes to drain one second from a bucket
#: A client loses the right to cache when its bucket holds more than this many seconds of delay. A single freeze of a
#: mount does not reach this limit.
DELAY_MAX_S: Final = LEASE_S + 1.0
UNCACHED_S: Final = 60.0
#: A client whose changes take longer than this in one entry is paced: its changes in flight may together take only CHANGES_S,
#: but one change is always allowed.
LONG_S: Final = 0.02
_CHEAP_S: Final = 0.0005  # changes that are faster than this never cause pacing
CHANGES_S: Final = 0.01
PACED_MAX_S: Final = 60.0
#: Changes that are faster than this are not measured, because the size of an entry bounds their total cost.
ORDINARY_S: Final = 150e-6
#: The initial limit on a client's changes in flight. As in TCP's slow start, each result raises the limit by one, as long as
#: the client keeps hitting the limit.
CHANGES_FIRST: Final = 8


@dataclass(slots=True)
class Delay:
    """How long changes have been waiting for the mounts of one client. Time in which several of them are slow counts once."""

    _silent_s: dict[Hashable, float] = field(default_factory=dict)  # by slow mount: the wait since it was last heard from
    _unproven_s: float = 0.0
    _proven_s: float = 0.0

    def extend(self, mounts: Iterable[Hashable], seconds: float) -> None:
        """Record that changes have waited `seconds` more for these mounts, and no longer wait for the others."""
        self._silent_s = {mount: self._silent_s.get(mount, 0.0) + seconds for mount in mounts}
        self._unproven_s = min(self._unproven_s + seconds, max(self._silent_s.values(), default=0.0))

    def prove(self, mount: Hashable) -> None:
        """Record that a mount lives, so that the wait for it counts."""
        seconds = min(self._silent_s.pop(mount, 0.0), self._unproven_s)
        self._unproven_s -= seconds
        self._proven_s += seconds

    def take_proven(self) -> float:
        """Return the seconds that have come to count since the last call."""
        seconds, self._proven_s = self._proven_s, 0.0
        return seconds


@dataclass(slots=True, eq=False)
class Throttle:
    """The throttling state of one client. Times are from the leader's monotonic clock."""

    streams: int = 0
    delay_until_s: float = -math.inf
    uncached_until_s: float = -math.inf
    paced_until_s: float = -math.inf
    changes: int = 0  # the number of changes in flight
    changes_max: float = math.inf
    paced_max: float = math.inf  # the ceiling for `changes_max`
    is_waiting: bool = False  # whether the client has hit `changes_max` since the last review
    first_max: float = math.inf  # the initial `changes_max`, to which an unused limit decays

    def record_answers(self, count: int) -> None:
        self.changes -= count
        if self.is_waiting:
            self.changes_max = min(self.changes_max + count, self.paced_max)

    def record_delay(self, seconds: float, now_s: float) -> float:
        """Record that other mounts waited `seconds` for this client's acknowledgements. Returns the delay now in its bucket."""
        self.delay_until_s = max(self.delay_until_s, now_s) + seconds * _DRAIN
        delay_s = (self.delay_until_s - now_s) / _DRAIN
        if delay_s > DELAY_MAX_S:
            self.uncached_until_s = max(now_s + UNCACHED_S, self.delay_until_s - DELAY_MAX_S * _DRAIN)
        return delay_s

    def record_cost(self, count: int, seconds: float, now_s: float) -> None:
        """Record that `count` changes of this client took `seconds` of CPU time in one entry, and pace the client if needed."""
        if seconds <= _CHEAP_S * count:
            return
        affordable_count = max(CHANGES_S * count / seconds, 1.0)
        if (count > 1 and seconds > LONG_S) or affordable_count <= 2 * self.paced_max < math.inf:
            self.paced_max = min(self.paced_max, affordable_count)
            self.changes_max = min(self.changes_max, affordable_count)
            self.paced_until_s = min(max(self.paced_until_s, now_s) + seconds * _DRAIN, now_s + PACED_MAX_S)

    def review(self, now_s: float) -> bool:
        """Expire the pacing and decay an unused limit. Call this about once a second.

        Returns False if this object can be discarded.
        """
        if self.paced_until_s <= now_s:
            self.paced_max = math.inf
        if not self.is_waiting or self.changes_max < self.first_max:
            self.changes_max = min(max(self.changes_max / 2, self.first_max), self.paced_max)
        self.is_waiting = False
        return self.streams > 0 or max(self.delay_until_s, self.uncached_until_s, self.paced_until_s) > now_s
