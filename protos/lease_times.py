"""The lease durations, on which mounts and servers must agree (docs/internals/client-protocol.md, "The lease on caches").

LEASE_S exceeds TRUSTED_S + CACHED_S by a tenth. That covers clocks of different rates, and timers that fire late.
"""

from typing import Final

#: For this long after a mount's last frame, the leader assumes that programs may still see the mount's cached data.
LEASE_S: Final = 5.0
#: How long a mount answers from its caches, counted from when it sent the last renewal that was granted.
TRUSTED_S: Final = 3.5
#: A renewal with `rests` is trusted for this much less time. This lets a proxy grant it immediately if the proxy has renewed
#: its own link within this time.
LINK_AGE_S: Final = 0.75
#: How long, by default, the kernel caches the names and attributes that a mount returns.
CACHED_S: Final = 1.0
#: How long a mount shows the times of a busy directory after it has received them. They may lag by a second, and the rest of
#: that second is for their way to the mount.
BUSY_TIMES_S: Final = 0.5
#: How long a truncation waits for the mounts that follow its file, and then how long they wait for it.
ANNOUNCED_S: Final = 10.0
#: The maximum rate of the leader's clock relative to a mount's clock.
CLOCK_RATE_MAX: Final = 1.1
