"""How long a metadata client waits."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Timeouts:
    """A session's timeouts, in seconds."""

    attach_s: float = 10.0  # one attempt at one node
    stagger_s: float = 0.3  # an attempt's head start, before the next node is tried in parallel
    # Replaces `stagger_s` for an attempt at a proxy, which may have to wait for its link to the leader. It is longer because
    # parallel attempts would replace each other's streams.
    proxy_s: float = 2.0
    review_s: float = 30.0  # the average interval between checks for a better node
    return_s: float = 2.0  # replaces `review_s` if the user prefers a specific node
    election_s: float = 10.0  # how long the first attach waits for a leader to be elected
    crowded_s: float = 60.0  # how long the first attach waits for a leader that is too busy to answer
    # How long the first attach retries while the limit on sessions is reached. After this time, a new session can replace that
    # of a crashed mount.
    full_s: float = 10.0
    read_s: float | None = None  # None: no limit
    change_s: float | None = None
    close_s: float = 5.0  # how long `close` waits for the last answers, and then again for the detach

    @property
    def detach_s(self) -> float:
        """How long `close` repeats a detach that was not confirmed."""
        return 6 * self.close_s
