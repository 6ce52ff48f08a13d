"""The lease period of a session: longer if it is opened in a crowd, so that renewals do not use up the leader (decision 0043).

A new leader must wait for each session as long as the old one has promised. So the period is fixed when the session is opened,
and logged with it: as one more byte of its secret, which mounts and the state treat as opaque.
"""

from __future__ import annotations

from typing import Final

from keelfs.protos.lease_times import LEASE_MAX_S, LEASE_S
from keelfs.protos.session_limits import RANDOM_BYTES

#: The period grows by a second for each SESSIONS_PER_S open sessions beyond CROWD.
CROWD: Final = 1024
SESSIONS_PER_S: Final = 64
_PERIODS_PER_TTL: Final = 3


def choose(sessions: int, ttl_s: float) -> int:
    """Seconds, for a session that is opened beside so many others."""
    wanted_s = LEASE_S + (sessions - CROWD) / SESSIONS_PER_S
    return int(max(LEASE_S, min(wanted_s, ttl_s / _PERIODS_PER_TTL, LEASE_MAX_S)))


def secret_with(random: bytes, period_s: int) -> bytes:
    """The secret of a session with this period."""
    return random if period_s <= LEASE_S else random + bytes([period_s])


def random_part(secret: bytes) -> bytes:
    return secret[:RANDOM_BYTES]


def is_long(secret: bytes) -> bool:
    return len(secret) > RANDOM_BYTES


def of_secret(secret: bytes) -> float:
    """Seconds."""
    return max(LEASE_S, min(secret[RANDOM_BYTES], LEASE_MAX_S)) if is_long(secret) else LEASE_S
