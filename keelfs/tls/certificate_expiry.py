"""When servers, mounts and commands warn about `certificate_expires_s`, and in which words. 0 means no certificate."""

from __future__ import annotations

import time
from typing import Final

WARN_BEFORE_S: Final = 7 * 86400
REMIND_S: Final = 6 * 3600
ADVICE: Final = "renew it with `keelfs cluster certs renew`, or replace the CA with `keelfs cluster certs add-ca`"


def is_near(expires_s: int, now_s: float) -> bool:
    return 0 < expires_s <= now_s + WARN_BEFORE_S


def date(expires_s: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(expires_s))


class Reminder:
    """Limits the rate of the warning in a log."""

    def __init__(self, what: str = "the certificate or its CA", advice: str = ADVICE) -> None:
        self._what = what
        self._advice = advice
        self._next_s = 0.0

    def due(self, expires_s: int, now_s: float) -> str:
        """The warning to log now, if any."""
        if not is_near(expires_s, now_s) or now_s < self._next_s:
            return ""
        self._next_s = now_s + REMIND_S
        return f"{self._what} expires on {date(expires_s)}; {self._advice}"
