"""Limits each repeated log message to one per minute, so that peers cannot fill the disk with log lines."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Final

from keelfs.base.bounded import BoundedMap

INTERVAL_S: Final = 60.0
KEYS_MAX: Final = 256


class Notices:
    def __init__(self, clock: Callable[[], float], interval_s: float = INTERVAL_S) -> None:
        self._clock = clock
        self._interval_s = interval_s
        self._silent_until: BoundedMap[Hashable, float] = BoundedMap(KEYS_MAX)

    def due(self, *what: Hashable) -> bool:
        """Whether the message may be logged (again). Remembers 256 different messages and forgets the oldest."""
        now = self._clock()
        if now < self._silent_until.get(what, now):
            return False
        self._silent_until.put(what, now + self._interval_s)
        return True
