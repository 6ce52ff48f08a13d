"""What the leader remembers of a client across its streams and sessions: how long it has made others wait, and what its changes
cost. A client is a token or certificate at one address. A server without TLS cannot tell more than sessions apart.

Each of the two is a leaky bucket, stored as the time at which it will be empty. So a client may hold up others for a twentieth
of the time.

Each step of a run counts as a change. A run of cheap steps would otherwise look like one costly change, and all mounts of the
client would get only one change under way.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from keelfs.protos.lease_times import LEASE_S

_DRAIN: Final = 20.0  # seconds in which one second is forgiven
#: Above so many seconds of delay, a client loses the right to cache. A mount that dies or freezes once stays below.
DELAY_MAX_S: Final = LEASE_S + 1.0
UNCACHED_S: Final = 60.0
#: A client whose changes take longer than this in one entry gets only CHANGES_S worth of them under way, at least one.
LONG_S: Final = 0.02
_CHEAP_S: Final = 0.0005  # a change that needs no pacing
CHANGES_S: Final = 0.01
PACED_MAX_S: Final = 60.0
#: Changes that take less are not measured. They are bounded by the size of an entry.
ORDINARY_S: Final = 150e-6
#: As in TCP's slow start, a client begins with so many changes under way, and each result that it has waited for adds one.
CHANGES_FIRST: Final = 8


@dataclass(slots=True, eq=False)
class Throttle:
    """Times are by the leader's monotonic clock."""

    streams: int = 0
    delay_until_s: float = -math.inf
    uncached_until_s: float = -math.inf
    paced_until_s: float = -math.inf
    changes: int = 0  # without a result
    changes_max: float = math.inf
    paced_max: float = math.inf  # up to which `changes_max` may grow
    is_waiting: bool = False  # for `changes_max`, since the last review
    first_max: float = math.inf

    def answered(self, count: int) -> None:
        self.changes -= count
        if self.is_waiting:
            self.changes_max = min(self.changes_max + count, self.paced_max)

    def delayed(self, seconds: float, now_s: float) -> float:
        """Changes of others have waited for this client's acknowledgements. Returns its delay that is not forgiven yet."""
        self.delay_until_s = max(self.delay_until_s, now_s) + seconds * _DRAIN
        delay_s = (self.delay_until_s - now_s) / _DRAIN
        if delay_s > DELAY_MAX_S:
            self.uncached_until_s = max(now_s + UNCACHED_S, self.delay_until_s - DELAY_MAX_S * _DRAIN)
        return delay_s

    def applied(self, count: int, seconds: float, now_s: float) -> None:
        """So many of its changes in one entry have taken so much CPU time."""
        if seconds <= _CHEAP_S * count:
            return
        fitting = max(CHANGES_S * count / seconds, 1.0)
        if (count > 1 and seconds > LONG_S) or fitting <= 2 * self.paced_max < math.inf:
            self.paced_max = min(self.paced_max, fitting)
            self.changes_max = min(self.changes_max, fitting)
            self.paced_until_s = min(max(self.paced_until_s, now_s) + seconds * _DRAIN, now_s + PACED_MAX_S)

    def review(self, now_s: float) -> bool:
        """Call this every second or so. Returns whether anything is left to remember."""
        if self.paced_until_s <= now_s:
            self.paced_max = math.inf
        if not self.is_waiting or self.changes_max < self.first_max:
            self.changes_max = min(max(self.changes_max / 2, self.first_max), self.paced_max)
        self.is_waiting = False
        return self.streams > 0 or max(self.delay_until_s, self.uncached_until_s, self.paced_until_s) > now_s
