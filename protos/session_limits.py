"""Limits of sessions, which clients, the decoder and the server share."""

from typing import Final

#: The length of a session's secret.
RANDOM_BYTES: Final = 32
#: The maximum number of open files per session.
HELD_MAX: Final = 1 << 18
#: A cluster with more sessions than this has a *crowd*.
CROWD: Final = 1024
#: The number of sessions in one reply of Activity.Mounts.
MOUNTS_PAGE_DEFAULT: Final = 50
MOUNTS_PAGE_MAX: Final = 500
