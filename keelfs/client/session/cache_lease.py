"""The lease under which a mount answers from its caches. Pure logic: the caller supplies the time.

- A lease counts from when the attach or the renewal was sent, so a delayed answer does not extend it.
- The leader grants a renewal in the stream, behind all earlier notifications. A mount that misses those gets no renewal.
- The lease cannot lapse before the stream has delivered an answer, because nothing is cached until then. So each stream makes
  progress, even if the cluster needs longer than a lease for every answer.
- A lease that *rests* is renewed only when it is needed. Its lapse does no harm, because every use waits for a renewal, and so
  for the notifications before that.
"""

from __future__ import annotations

import math
import time
from functools import partial
from typing import Final

from keelfs.protos.lease_times import LINK_AGE_S, TRUSTED_S

#: A renewal is due after so long. Slightly less than two ticks (redial.py), so that every second tick sends one.
RENEW_S: Final = 0.9

#: Seconds. The event loop's clock is cached, and does not count the time for which the machine was suspended.
lease_time: Final = partial(time.clock_gettime, time.CLOCK_BOOTTIME)


class CacheLease:
    """The lease of one stream, whose attach was sent at `attached_s`. Without that time, it never lapses and needs no renewal.
    From `lapses_s` on, nothing that the stream has delivered may be used."""

    __slots__ = ("_asked_s", "_due_s", "_until_s", "lapses_s", "rests")

    def __init__(self, attached_s: float = math.inf) -> None:
        self.lapses_s = math.inf
        self.rests = False  # as the last renewal has told the node
        self._until_s = attached_s + TRUSTED_S
        self._due_s = attached_s  # the first renewal tells the leader that the caches of earlier streams are gone
        self._asked_s: float | None = None

    @property
    def is_renewing(self) -> bool:
        return self._asked_s is not None

    @property
    def ends_s(self) -> float | None:
        """When the lease ends, used or not. None if the servers have granted none."""
        return None if self._until_s == math.inf else self._until_s

    def is_refused(self, now_s: float) -> bool:
        """Whether a renewal has waited for longer than it would be good for. A lease that rests can ask again."""
        return self._asked_s is not None and now_s >= self._asked_s + TRUSTED_S * (1 + self.rests)

    def is_over(self, now_s: float) -> bool:
        """Whether the lease has ended, used or not."""
        return now_s >= self._until_s

    def is_valid(self, now_s: float) -> bool:
        """Whether a node has granted the lease, and it has not ended."""
        return now_s < self._until_s < math.inf

    def overdue_s(self, now_s: float) -> float:
        """The seconds for which a renewal has been due. Negative if none is."""
        return -math.inf if self.is_renewing else now_s - self._due_s

    def used(self) -> None:
        """Start to enforce the lease's end, because the stream has delivered an answer that may be cached."""
        self.lapses_s = self._until_s

    def ask(self, now_s: float) -> bool:
        """Whether the caller must send a renewal now. At most one is under way."""
        if self.overdue_s(now_s) < 0:
            return False
        self._asked_s, self._due_s = now_s, now_s + RENEW_S
        return True

    def renewed(self) -> None:
        """Extend the lease after the leader has granted the renewal."""
        if self._asked_s is not None:
            self._until_s, self._asked_s = self._asked_s + TRUSTED_S - LINK_AGE_S * self.rests, None
            self.lapses_s = max(self.lapses_s, self._until_s)
