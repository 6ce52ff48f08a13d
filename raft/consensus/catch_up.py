"""The part of the log that a leader keeps for a follower that needs a state image.

An image is useless unless the log still has the entries after it by the time the follower has installed it. So the leader
retains the log from when it starts creating the image until the follower has caught up, however long that takes. It gives up
when the follower makes no progress for `Timing.stalled_s`, or when the log gets too large.

    phase                   what counts as progress
    creating the image      any reply from the follower
    sending the image       a request for a piece
    installing the image    any reply, because the follower reports nothing else until it is done
    sending later entries   an acknowledgement of new entries
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True)
class CatchUp:
    """Retains the log entries after `index` for a follower.

    `is_waiting` is set while the follower's image is being created or installed. `sent_bytes` is how much of that image has
    been sent.
    """

    index: int
    progress_at: float
    is_waiting: bool = False
    sent_bytes: int = 0

    def answered(self, match: int, now: float) -> None:
        """Record a reply from the follower, whose log is known to match the leader's up to `match`."""
        if match > self.index:
            self.index, self.progress_at, self.is_waiting, self.sent_bytes = match, now, False, 0
        elif self.is_waiting:
            self.progress_at = now
