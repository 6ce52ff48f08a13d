"""The time of day as files get it, on the leader and on a mount."""

from __future__ import annotations

from typing import Final

#: A clock that changes by more than this at once has jumped: it was wrong before, or it is wrong now.
JUMP_NS: Final = 10_000_000_000


def following(last_ns: int, read_ns: int) -> int:
    """The time to use after `last_ns`, when the clock reads `read_ns`. It is later than `last_ns`, so that changes keep their
    order, unless the clock has jumped back: waiting for it would make a wrong clock outlast its correction."""
    return last_ns + 1 if 0 <= last_ns - read_ns <= JUMP_NS else read_ns
