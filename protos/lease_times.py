"""The times of a lease, on which mounts and servers must agree (docs/internals/client-protocol.md, "The lease on caches").

LEASE_S exceeds TRUSTED_S + CACHED_S by a tenth. That covers clocks of different rates, and timers that fire late.
"""

from typing import Final

#: For so long after a mount's last frame, the leader assumes that programs there see what the mount has cached.
LEASE_S: Final = 5.0
#: For so long after it sent a renewal that was granted, a mount answers from its caches.
TRUSTED_S: Final = 3.5
#: A renewal with `rests` is trusted for so much less. So a proxy grants it at once, if it has renewed its link that recently.
LINK_AGE_S: Final = 0.75
#: For so long, a kernel keeps the names and attributes of such an answer by default.
CACHED_S: Final = 1.0
#: The leader's clock may run so many times as fast as a mount's.
CLOCK_RATE_MAX: Final = 1.1
