"""How long a metadata client waits."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Timeouts:
    """A session's timeouts, in seconds."""

    attach_s: float = 10.0  # one attempt at one node
    stagger_s: float = 0.3  # its head start, before the next node is tried in parallel
    proxy_s: float = 2.0  # the same for a proxy, which may wait for a link. Parallel attempts would replace each other
    review_s: float = 30.0  # about how often a client looks for a better node,
    return_s: float = 2.0  # and for the one that its user prefers
    election_s: float = 10.0  # how long the first attach waits for a leader,
    crowded_s: float = 60.0  # for a leader that is too busy to answer,
    full_s: float = 10.0  # and at a limit of sessions: the session of a crashed mount is replaced after so long
    read_s: float | None = None  # None: no limit
    change_s: float | None = None
    close_s: float = 5.0  # for the last answers, and again for the detach
