"""Limits of sessions, which clients, the decoder and the server share."""

from typing import Final

#: The length of a session's secret.
RANDOM_BYTES: Final = 32
#: The most files that a session holds open.
HELD_MAX: Final = 1 << 18
#: A cluster with more sessions than this has a *crowd*.
CROWD: Final = 1024
#: The sessions in one reply of Activity.Mounts.
MOUNTS_PAGE_DEFAULT: Final = 50
MOUNTS_PAGE_MAX: Final = 500
#: The most `logged_seqs`, and the most `seen_files`, that count in an Attach. A state that goes back loses the newest first.
EVIDENCE_MAX: Final = 64
