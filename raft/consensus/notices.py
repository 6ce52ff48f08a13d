"""Limits each repeated log message to one per minute, so that peers cannot fill the disk with log lines."""

from __future__ import annotations

import time
from collections.abc import Hashable
from typing import Final

from keelfs.base.bounded import BoundedMap

INTERVAL_S: Final = 60.0
KEYS_MAX: Final = 256


class LogThrottle:
    def __init__(self) -> None:
        self._silent_until: BoundedMap[Hashable, float] = BoundedMap(KEYS_MAX)

    def due(self, *key: Hashable) -> bool:
        """Whether the message with this key may be logged now. Remembers up to 256 keys, and forgets the oldest."""
        now = time.monotonic()
        if now < self._silent_until.get(key, now):
            return False
        self._silent_until.put(key, now + INTERVAL_S)
        return True
