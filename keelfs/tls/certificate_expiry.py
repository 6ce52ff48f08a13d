"""The thresholds and wording of warnings about expiring certificates. A `certificate_expires_s` of 0 means no certificate."""

from __future__ import annotations

import time
from typing import Final

#: Warn this long before expiry, because replacing a CA touches every machine, and may have to wait for a maintenance window.
WARN_BEFORE_S: Final = 90 * 86400
#: A node's certificate that expires within this time makes the cluster unhealthy. Grants are often short-lived, so warnings
#: about them also start only this close to their expiry.
URGENT_BEFORE_S: Final = 7 * 86400
REMIND_S: Final = 6 * 3600
ADVICE: Final = "renew it with `keelfs cluster certs renew`, or replace the CA with `keelfs cluster certs add-ca`"


def is_near(expires_s: int, now_s: float, before_s: int = WARN_BEFORE_S) -> bool:
    return 0 < expires_s <= now_s + before_s


def date(expires_s: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(expires_s))


class Reminder:
    """Rate-limits the expiry warning in a log."""

    def __init__(self, subject: str = "the certificate or its CA", advice: str = ADVICE, before_s: int = WARN_BEFORE_S) -> None:
        self._subject = subject
        self._advice = advice
        self._before_s = before_s
        self._next_s = 0.0

    def due(self, expires_s: int, now_s: float) -> str:
        """The warning to log now, if any."""
        if not is_near(expires_s, now_s, self._before_s) or now_s < self._next_s:
            return ""
        self._next_s = now_s + REMIND_S
        return f"{self._subject} expires on {date(expires_s)}; {self._advice}"
