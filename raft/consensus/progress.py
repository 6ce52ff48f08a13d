"""A leader's knowledge of one follower's log, and the flow control for that follower. Each new leadership starts afresh.

    probe         the match index is unknown, so one message is sent at a time
    replicate     the match index is known, so entries are pipelined, up to the limits in Flow
    state image   the follower needs entries that the leader has trimmed, so it receives the whole state

Invariants: `match < next`, and `match` only grows, because a follower keeps what it has acknowledged in this term (section
5.3).

A lost message is detected when the follower rejects a later one. The leader then backs up, but never below `match`. After a
reconnect, the leader probes at the end of its own log, and the reply reveals the follower's position. Restarting from `match`,
which may still be 0 in this term, would resend entries, and could cause a state image after a short disconnection.
"""

from __future__ import annotations

from collections import deque

from keelfs.raft.consensus.catch_up import CatchUp
from keelfs.raft.consensus.timing import Flow

NEVER = float("-inf")


class Progress:
    """A follower's replication progress.

    `match` is the last entry known to be durable on the follower and equal to the leader's. `next` is the next entry to send.
    """

    __slots__ = (
        "applied",
        "catch_up",
        "commit_sent",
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
        self.applied = 0  # the applied index that the follower last reported; 0 if unknown
        self.next = next_index
        self.probing = True
        self.round = 0  # the newest heartbeat round for reads (reads.py) that the follower has answered
        self.round_sent = 0  # the newest such round that was sent to the follower
        self.last_contact_at = now
        self.sent_at = NEVER
        self.commit_sent = 0
        self.inflight: deque[tuple[int, int]] = deque()  # (last index, bytes) of unanswered messages with entries
        self.inflight_bytes = 0
        # The index of the state image that was offered to the follower, and the time of the offer or of the last request for a
        # piece.
        self.offered: tuple[int, float] | None = None
        self.catch_up: CatchUp | None = None  # set from when the follower needs a state image until it has caught up
        self.given_up = False  # the leader stopped retaining the log before the follower had caught up
        self.probed = 0  # the first entry of the unanswered probe, 0 = none was sent
        self.held_until = NEVER  # no entries are sent before this time, because the follower's disk was full

    def has_applied(self, index: int) -> bool:
        """Whether the follower has applied entry `index`. Also true if its applied index is unknown."""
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

    def record_message(self, now: float, round_: int, commit: int) -> None:
        """Record that a message with the current round and commit index was sent."""
        self.sent_at = now
        self.round_sent = round_
        self.commit_sent = commit

    def acknowledged(self, match: int) -> None:
        """Record that the logs are equal up to `match`."""
        # Replies can be late or duplicated. Moving `match` or `next` back would resend entries that are in flight (hazard E3 in
        # docs/internals/raft.md).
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

    def refused(self, hint: int, retry_at: float) -> None:
        """Handle a rejected Append by probing again with the entries after `hint`."""
        probed = self.probed
        # Back up by at least one entry, whatever the hint says, unless `match` is reached.
        self.restart(min(hint, self.next - 2))
        # If the follower asks for the very entries that it was just sent, it cannot store them now. Resending them at once
        # would be a busy loop.
        if self.next == probed:
            self.held_until = retry_at

    def restart(self, after: int) -> None:
        """Forget everything in flight, and probe again with the entries after `after`."""
        self.next = max(after, self.match) + 1
        self.probing = True
        self.probed = 0
        self.inflight.clear()
        self.inflight_bytes = 0
