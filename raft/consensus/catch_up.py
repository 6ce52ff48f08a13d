"""The part of the log that a leader keeps for a follower that needs a state image.

An image is useless unless the log still continues it when the follower has installed it. So the leader keeps the log from the
moment at which it begins the image until the follower has caught up, however long that takes. It gives up when the follower
makes no progress for `Timing.stalled_s`, or when the log gets too large.

    phase                       progress is
    the state image is made        any answer of the follower
    it is pulled                a request for a piece
    it is installed             any answer: the follower reports nothing else until it is done
    the log is sent after it    an acknowledgement of new entries
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True)
class CatchUp:
    """Keeps the entries after `index` for a follower. `is_waiting`: its image is being made or installed. `sent_bytes`: of that
    image."""

    index: int
    progress_at: float
    is_waiting: bool = False
    sent_bytes: int = 0

    def answered(self, match: int, now: float) -> None:
        """Record an answer of the follower, whose log is known to be equal up to `match`."""
        if match > self.index:
            self.index, self.progress_at, self.is_waiting, self.sent_bytes = match, now, False, 0
        elif self.is_waiting:
            self.progress_at = now
