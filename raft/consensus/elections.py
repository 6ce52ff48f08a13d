"""Leader election: terms, votes, PreVote, leader stickiness, CheckQuorum, and leadership transfer.

Raft (extended version) sections 5.1, 5.2, 5.4.1; thesis 3.10 (transfer), 6.2 (CheckQuorum), 9.6 (PreVote), 4.2.3 (stickiness).
Rules:
- A term or a vote is durable before any other node can learn of it: `set_term` returns when it is, and `flush` sends answers.
- A node that accepts a leader records that leader as its vote. Otherwise a node whose disk was replaced could vote again in a
  term in which it had voted with its old disk, and help to elect a second leader.
- A node increments its term only after a majority has agreed to vote for it (PreVote), and nodes that still hear from a leader
  do not agree. So a node that rejoins the cluster does not depose the leader.
- A leader that has not heard from a majority for an election timeout steps down: it could not commit anything, and its
  clients should ask another node.

This is one layer of the node: replication.py builds on it, node.py completes it. It runs in flush() and tick(), on one thread,
with the clock and the random numbers that it was given.
"""

from __future__ import annotations

import errno
import random
from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import Protocol

from keelfs.raft.consensus.messages import Message, PreVote, PreVoteReply, TimeoutNow, Vote, VoteReply
from keelfs.raft.consensus.timing import Timing, steady
from keelfs.raft.consensus.upstream import CANDIDATE, FOLLOWER, LEADER, ROLE_NAMES, Upstream
from keelfs.raft.errors import LogCorrupt, NotLeader, Refused, ReplicationError
from keelfs.raft.log.raft_log import RaftLog
from keelfs.raft.log.record import LogEntry
from keelfs.raft.membership import Membership

NEVER = float("inf")


class NodeEvents(Protocol):
    """The events that a RaftNode reports to its owner, the replicator.

    A `token` is the opaque object that the owner has passed with a request. The methods are called on the node's thread, from
    within any of the node's methods, and must not call back into the node.
    """

    def committed(self, entries: Sequence[tuple[LogEntry, object | None]]) -> None:
        """Called with the entries to apply, in order.

        Each entry is delivered once per process, with its token if it was proposed on this node.
        """

    def rejected(self, token: object, error: ReplicationError) -> None:
        """Called when a request has failed, without effect (NotLeader, Refused) or with unknown effect (OutcomeUnknown)."""

    def read_ready(self, token: object, index: int) -> None:
        """Called when the read of `token` is linearizable on any state that has reached `index`."""

    def changed(self, token: object, membership: Membership) -> None:
        """Called when a change of membership is committed."""

    def transferred(self, token: object, leader: str) -> None:
        """Called when the leadership transfer has ended; `leader` leads now."""

    def role(self, role: str, leader: str | None, term: int) -> None:
        """Called when this node's role, its term or the leader it knows has changed."""

    def membership_changed(self, membership: Membership) -> None:
        """Called when a different membership takes effect; it may be uncommitted."""

    def halted(self, error: ReplicationError) -> None:
        """Called when the node has stopped permanently: its disk failed, or continuing would break a guarantee."""


class Elections(Upstream):
    def __init__(
        self,
        name: str,
        raft_log: RaftLog,
        send: Callable[[str, Message], bool],
        clock: Callable[[], float],
        rng: random.Random,
        timing: Timing,
        events: NodeEvents,
        applied_index: int,
    ) -> None:
        self.timing = timing
        self.events = events
        self.stopped: ReplicationError | None = None
        self.abstains = False  # set shortly before shutdown: the node still votes, but does not run for election
        self._clock = steady(clock)
        self._rng = rng
        self._votes: set[str] = set()
        self._pre_vote_term = 0  # the term of the current PreVote round; 0 if there is none
        self._leader_contact_at = -NEVER
        self._led_at = -NEVER  # when this node last heard from a leader or was the leader; not reset by a disconnect
        self._replies: list[tuple[str, Message]] = []  # replies that are held back until their term and vote are durable
        self._transfer_to: str | None = None
        self._transfer_token: object | None = None
        self._transfer_until = NEVER
        self._reported_role: tuple[str, str | None, int] | None = None
        super().__init__(name, raft_log, send, applied_index)
        # A node that starts does not know whether there is a leader, so it waits a full timeout; a single voter need not.
        self._election_at = self._clock() + (0.0 if self._alone else self._election_timeout())

    # -- state queries -------------------------------------------------------------------------------------------------------

    #: The membership in effect, which is the newest one in the log, whether or not it is committed (thesis 4.1).
    members: Membership = property(attrgetter("raft_log.membership"))  # type: ignore[assignment]  # read for every entry

    @property
    def is_voter(self) -> bool:
        return self.name in self.members.voters

    @property
    def _alone(self) -> bool:
        return self.members.voters == {self.name}

    @property
    def _others(self) -> list[str]:
        return [member.name for member in self.members.members if member.name != self.name]

    def _other_voters(self) -> list[str]:
        return [member.name for member in self.members.members if member.voter and member.name != self.name]

    def _election_timeout(self) -> float:
        # With equal timeouts, nodes would keep starting elections together and splitting the vote (section 5.2).
        return self._rng.uniform(self.timing.election_min_s, self.timing.election_max_s)

    def _hears_leader(self) -> bool:
        """Whether this node heard from the leader within the shortest election timeout, so no election is needed."""
        if self.role == LEADER:
            return True
        return self.leader is not None and self._clock() - self._leader_contact_at < self.timing.election_min_s

    def alone_s(self) -> float:
        """Return the seconds since this node last heard from a leader or was the leader; infinity if not since it started."""
        return 0.0 if self.role == LEADER else self._clock() - self._led_at

    def _is_up_to_date(self, last_index: int, last_term: int) -> bool:
        """Whether the other node's log is at least as up to date as this one (section 5.4.1)."""
        return (last_term, last_index) >= (self.raft_log.last_term, self.raft_log.last_index)

    # -- changes of role -----------------------------------------------------------------------------------------------------

    def _follow(self, term: int, leader: str | None) -> None:
        """Become a follower in `term`, of `leader` if it is known. Ends this node's leadership or candidacy."""
        was_leader = self.role == LEADER
        # Record the leader as this node's vote, even if the leader never asked for a vote. This node may already have voted in
        # this term with a disk that has since been replaced, and a second vote could elect a second leader.
        if term > self.term:
            self.set_term(term, leader or "")
        elif leader is not None and not self.voted_for:
            self.set_term(term, leader)
        self.set_role(FOLLOWER)
        self._pre_vote_term = 0
        self._votes.clear()
        self._election_at = self._clock() + self._election_timeout()
        if leader is not None:
            self._leader_contact_at = self._clock()
            self._finish_transfer(leader)
        self.leader = leader
        if was_leader:
            self._led_at = self._clock()
            self._leadership_lost()

    def _note_leader_contact(self, leader: str) -> None:
        """Record a message from the leader of this term, and restart the election timer."""
        # A term has at most one leader (section 5.2). If there are two, some node has voted twice, and following either leader
        # could overwrite committed entries.
        if self.leader not in (None, leader) or self.role == LEADER:
            raise LogCorrupt(f"two leaders in term {self.term}: {self.leader or self.name} and {leader}")
        if self.role != FOLLOWER or self.leader is None:
            self._follow(self.term, leader)
        self._leader_contact_at = self._led_at = now = self._clock()
        self._election_at = now + self._election_timeout()
        # Abandon any PreVote round. Otherwise a late grant could start an election against a live leader.
        self._pre_vote_term = 0

    def _leadership_lost(self) -> None:
        raise NotImplementedError

    def _report_role(self) -> None:
        role_state = (ROLE_NAMES[self.role], self.leader, self.term)
        if role_state != self._reported_role:
            self._reported_role = role_state
            self.events.role(*role_state)

    # -- becoming leader -----------------------------------------------------------------------------------------------------

    def _start_pre_vote(self) -> None:
        """Ask the voters whether they would vote for this node in the next term (PreVote, thesis 9.6)."""
        # Stop being a candidate first. `_votes` is about to collect pre-votes, and a late vote from the failed election must
        # not be counted together with them.
        self.set_role(FOLLOWER)
        self.leader = None
        # The real term stays unchanged. Otherwise a partitioned node would raise its term at every timeout, and depose the
        # leader on reconnecting (hazard E20 in docs/internals/raft.md).
        self._pre_vote_term = self.term + 1
        self._votes = {self.name}
        self._election_at = self._clock() + self._election_timeout()
        request = PreVote(self._pre_vote_term, self.raft_log.last_index, self.raft_log.last_term)
        for voter in self._other_voters():
            self.send(voter, request)
        # A sole voter gets no replies, and already has its majority.
        self._count_pre_votes()

    def _count_pre_votes(self) -> None:
        if self._pre_vote_term and self._is_majority(self._votes):
            self._campaign()

    def _campaign(self, *, transfer: bool = False) -> None:
        """Start an election (section 5.2)."""
        self._pre_vote_term = 0
        self.leader = None
        # Persist the vote for this node before requesting others. After a crash, it could otherwise vote for another candidate
        # in the same term.
        self.set_term(self.term + 1, self.name)
        self.set_role(CANDIDATE)
        self._votes = {self.name}
        self._election_at = self._clock() + self._election_timeout()
        request = Vote(self.term, self.raft_log.last_index, self.raft_log.last_term, transfer)
        for voter in self._other_voters():
            self.send(voter, request)
        self._count_votes()

    def _count_votes(self) -> None:
        if self.role == CANDIDATE and self._is_majority(self._votes):
            self._become_leader()

    def _is_majority(self, names: set[str]) -> bool:
        return len(self.members.voters & names) >= self.members.quorum

    def _on_pre_vote(self, sender: str, message: PreVote) -> None:
        granted = (
            message.term > self.term and not self._hears_leader() and self._is_up_to_date(message.last_index, message.last_term)
        )
        # A grant echoes the requested term, so that it counts only toward an election for that term. A refusal carries this
        # node's term, so that a sender with a stale term catches up instead of being refused forever.
        self.send(sender, PreVoteReply(message.term if granted else self.term, granted))

    def _on_pre_vote_reply(self, sender: str, message: PreVoteReply) -> None:
        if message.granted:
            # A grant carries the future term that this node asked about, so its higher term must not be adopted.
            if self._pre_vote_term and message.term == self._pre_vote_term:
                self._votes.add(sender)
                self._count_pre_votes()
        elif message.term > self.term:
            self._follow(message.term, None)

    def _on_vote(self, sender: str, message: Vote) -> None:
        if message.term > self.term and self._hears_leader() and not message.transfer:
            # Leader stickiness (thesis 4.2.3): ignore the request and its term while the leader is alive. Otherwise a node that
            # has raised its term, even without PreVote, could depose a healthy leader. A transfer is exempt, because the leader
            # has asked for it.
            return
        # One vote per term prevents two leaders (section 5.2); granting it again to the same candidate is harmless. The log
        # check prevents a leader that lacks a committed entry, since every majority has a node with that entry (section 5.4.1).
        granted = (
            message.term >= self.term
            and (message.term > self.term or self.voted_for in ("", sender))
            and self._is_up_to_date(message.last_index, message.last_term)
        )
        # Persist the vote before replying, or this node could vote again after a restart (hazard E8).
        if message.term > self.term:
            self._advance_term(message.term, sender if granted else "")
        elif granted and not self.voted_for:
            self.set_term(self.term, sender)
        # Only a granted vote restarts the election timer. Otherwise a candidate with a short log could keep the
        # others from ever running.
        if granted:
            self._election_at = self._clock() + self._election_timeout()
        self._replies.append((sender, VoteReply(self.term, granted)))

    def _advance_term(self, term: int, voted_for: str) -> None:
        """Become a follower in a higher term, and save the term and the vote in a single durable write."""
        self.set_term(term, voted_for)
        election_at, was_leader = self._election_at, self.role == LEADER
        self._follow(term, None)
        # Undo the restart of the election timer by `_follow`, because only a granted vote may restart it. A former leader had
        # no timer running, and keeps the new one.
        if not was_leader:
            self._election_at = election_at

    def _on_vote_reply(self, sender: str, message: VoteReply) -> None:
        if message.term > self.term:
            self._follow(message.term, None)
        elif message.term == self.term and message.granted and self.role == CANDIDATE:
            # Only votes of this term count. A voter from an earlier election may have voted for another node since.
            self._votes.add(sender)
            self._count_votes()

    # -- handing leadership over ---------------------------------------------------------------------------------------------

    def _on_timeout_now(self, sender: str, message: TimeoutNow) -> None:
        # This election bypasses PreVote and stickiness, so only the current leader may trigger it. A delayed message from an
        # earlier term would otherwise depose a healthy leader.
        if message.term == self.term and sender == self.leader and self.is_voter and not self.abstains:
            self._campaign(transfer=True)

    def _finish_transfer(self, leader: str) -> None:
        """End the leadership transfer and report its outcome, now that a leader is known."""
        token, self._transfer_token = self._transfer_token, None
        self._transfer_to, self._transfer_until = None, NEVER
        if token is not None:
            self.events.transferred(token, leader)

    def _transfer_failed(self, reason: str) -> None:
        token, self._transfer_token = self._transfer_token, None
        self._transfer_to, self._transfer_until = None, NEVER
        if token is not None:
            self.events.rejected(token, Refused(errno.EBUSY, reason))

    # -- time ----------------------------------------------------------------------------------------------------------------

    def _tick_elections(self, now: float) -> float:
        """Abort an overdue transfer, and start an election if one is due. Returns the time of the next deadline."""
        # The leader refuses proposals during a transfer, so without a deadline a dead target would block all writes.
        if self._transfer_to is not None and now >= self._transfer_until:
            self._transfer_failed(f"node {self._transfer_to!r} did not take over in time")
        if self.role == LEADER:
            return self._transfer_until
        if not self.is_voter:
            return self._transfer_until
        if now >= self._election_at and self._defers_election():
            self._election_at = now + self._election_timeout()
        elif now >= self._election_at:
            self._start_pre_vote()
        return min(self._election_at, self._transfer_until)

    def _defers_election(self) -> bool:
        """Whether this node skips the election that is due, to let another node win."""
        return self.abstains

    def disconnected(self, name: str) -> None:
        super().disconnected(name)
        # Otherwise writes would stay blocked, or a stopping leader would wait, until the transfer's deadline.
        if self.role == LEADER and name == self._transfer_to:
            self._transfer_failed(f"node {name!r} disconnected before it took over")
        if self.role == LEADER or name != self.leader:
            return
        # The leader's process has probably exited. Start PreVote early, and stop refusing the PreVotes of others, so that
        # failover does not take a full election timeout. If only this connection broke, the other nodes refuse, and the leader
        # stays.
        self._leader_contact_at = -NEVER
        soon = self._clock() + self._rng.uniform(self.timing.broken_min_s, self.timing.broken_max_s)
        self._election_at = min(self._election_at, soon)

    def not_leader(self) -> NotLeader:
        """Return a NotLeader error whose hint is the leader's client address, if that is known."""
        leader = self.leader
        member = None if leader in (None, self.name) else self.members.get(leader or "")
        return NotLeader(None if member is None else member.client)
