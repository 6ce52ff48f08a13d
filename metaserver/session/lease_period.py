"""The lease period of a session. It is LEASE_S, unless release 0.2 has opened the session in a crowd.

That release promised a longer period, and logged it as one more byte of the secret. Its mounts rely on the promise for as long
as their session lasts.
"""

from __future__ import annotations

from keelfs.protos.lease_times import LEASE_MAX_S, LEASE_S
from keelfs.protos.session_limits import RANDOM_BYTES


def random_part(secret: bytes) -> bytes:
    return secret[:RANDOM_BYTES]


def is_long(secret: bytes) -> bool:
    return len(secret) > RANDOM_BYTES


def of_secret(secret: bytes) -> float:
    """Seconds."""
    return max(LEASE_S, min(secret[RANDOM_BYTES], LEASE_MAX_S)) if is_long(secret) else LEASE_S
