"""Chooses file timestamps from the wall clock, on the leader and on mounts."""

from __future__ import annotations

from typing import Final

#: A clock that changes by more than this at once has jumped: it was wrong before, or it is wrong now.
JUMP_NS: Final = 10_000_000_000


def following(last_ns: int, read_ns: int) -> int:
    """Return the next timestamp after `last_ns`, given the clock reading `read_ns`.

    Timestamps normally increase, so that changes keep their order. But if the clock has jumped back by more than JUMP_NS, the
    timestamps jump back too. Otherwise they would stay wrong long after the clock was corrected.
    """
    return last_ns + 1 if 0 <= last_ns - read_ns <= JUMP_NS else read_ns
