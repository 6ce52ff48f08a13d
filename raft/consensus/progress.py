"""A leader's knowledge of one follower's log, and its flow control. Lives for one leadership.

    probe       where the logs match is unknown: one message at a time
    replicate   it is known: entries are sent without waiting for answers, up to the limits in Flow
    state image    the leader's log begins after the follower's end: the follower receives the state

Rules: `match` only grows (section 5.3: what a follower acknowledged in this term stays there), and `match < next`. A lost
message shows when a later one does not fit: the follower refuses it and the leader goes back, to `match` at most. After a lost
connection the leader probes at the end of its own log, not at `match`: it may know nothing yet about a follower in this term,
and the answer tells it everything. So nothing is sent twice, and a short disconnection does not cause a state image.
"""

from __future__ import annotations

from collections import deque

from keelfs.raft.consensus.catch_up import CatchUp
from keelfs.raft.consensus.timing import Flow

NEVER = float("-inf")


class Progress:
    """A follower's progress. `match`: the last entry known to be durable there and equal to ours. `next`: the next to send."""

    __slots__ = (
        "applied",
        "catch_up",
        "commit_told",
        "given_up",
        "held_until",
        "inflight",
        "inflight_bytes",
        "last_contact_at",
        "match",
        "next",
        "offered",
        "probed",
        "probing",
        "round",
        "round_sent",
        "sent_at",
    )

    def __init__(self, next_index: int, now: float) -> None:
        self.match = 0
        self.applied = 0  # how far its state is, as it last reported; 0 = not known
        self.next = next_index
        self.probing = True
        self.round = 0  # the newest confirmation round that it answered
        self.round_sent = 0  # the newest confirmation round sent to it
        self.last_contact_at = now
        self.sent_at = NEVER
        self.commit_told = 0
        self.inflight: deque[tuple[int, int]] = deque()  # (last index, bytes) of unanswered messages with entries
        self.inflight_bytes = 0
        self.offered: tuple[int, float] | None = None  # the state image offered to it, and when it last requested a piece
        self.catch_up: CatchUp | None = None  # from the start of its state image until it has caught up
        self.given_up = False  # the log was released before it had caught up
        self.probed = 0  # the first entry of the unanswered probe, 0 = none was sent
        self.held_until = NEVER  # send no entries before then: it could not take them (a full disk)

    def has_applied(self, index: int) -> bool:
        """Whether its state has entry `index`, or nothing is known about its state."""
        return not self.applied or self.applied >= index

    def may_send(self, flow: Flow, now: float) -> bool:
        """Whether more entries may be sent now."""
        if self.probing:
            return not self.inflight and now >= self.held_until
        return len(self.inflight) < flow.inflight_messages and self.inflight_bytes < flow.inflight_bytes

    def sent(self, last: int, size: int) -> None:
        """Record that the entries up to `last` were sent."""
        self.probed = self.next if self.probing else 0
        self.inflight.append((last, size))
        self.inflight_bytes += size
        self.next = last + 1

    def told(self, now: float, round_: int, commit: int) -> None:
        """Record that a message with the current round and commit index was sent."""
        self.sent_at = now
        self.round_sent = round_
        self.commit_told = commit

    def acknowledged(self, match: int) -> None:
        """Record that the logs are equal up to `match`."""
        if match > self.match:
            self.match = match
        if self.next <= self.match:
            self.next = self.match + 1
        inflight = self.inflight
        while inflight and inflight[0][0] <= match:
            self.inflight_bytes -= inflight.popleft()[1]
        self.probing = False
        self.probed = 0
        if self.offered is not None and match >= self.offered[0]:
            self.offered = None

    def refused(self, hint: int, again_at: float) -> None:
        """Probe again with the entries after `hint`, because the follower has refused a message. If those are the entries it
        was just sent, it cannot take them now, and they are sent again at `again_at`."""
        probed = self.probed
        self.restart(min(hint, self.next - 2))
        if self.next == probed:
            self.held_until = again_at

    def restart(self, after: int) -> None:
        """Forget everything in flight, and probe again with the entries after `after`."""
        self.next = max(after, self.match) + 1
        self.probing = True
        self.probed = 0
        self.inflight.clear()
        self.inflight_bytes = 0
