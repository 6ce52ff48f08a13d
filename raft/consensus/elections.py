"""Leader election: terms, votes, PreVote, leader stickiness, CheckQuorum, and leadership transfer.

Raft (extended version) sections 5.1, 5.2, 5.4.1; thesis 3.10 (transfer), 6.2 (CheckQuorum), 9.6 (PreVote), 4.2.3 (stickiness).
Rules:
- A term or a vote is durable before any other node can learn of it: `set_term` returns when it is, and `flush` sends answers.
- A node that accepts a leader records its vote for it. So a new disk that joins under an old name, in a term in which the old
  disk voted, can never elect a second leader for that term.
- A node raises its term only after a majority has said that it would vote for it (PreVote). A node that hears from a leader
  refuses. So a node that comes back does not depose a leader.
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
    """What a node tells its owner. Called on the node's thread, during any of its inputs. Must not call the node."""

    def committed(self, entries: Sequence[tuple[LogEntry, object | None]]) -> None:
        """Apply these entries in this order; each comes once per process, with the token if it was proposed on this node."""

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
        """Called when another membership is in force; it may be uncommitted."""

    def halted(self, error: ReplicationError) -> None:
        """Called when the node has stopped for good: its disk failed, or continuing would break a guarantee."""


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
        self.abstains = False  # it votes, and does not become the leader: it is about to stop
        self._clock = steady(clock)
        self._rng = rng
        self._votes: set[str] = set()
        self._asking = 0  # the term of the current PreVote round, 0 = none
        self._leader_contact_at = -NEVER
        self._led_at = -NEVER  # when it last heard from a leader, or was one; a lost connection does not reset this
        self._replies: list[tuple[str, Message]] = []  # sent when the terms and votes in them are durable
        self._transfer_to: str | None = None
        self._transfer_token: object | None = None
        self._transfer_until = NEVER
        self._told: tuple[str, str | None, int] | None = None
        super().__init__(name, raft_log, send, applied_index)
        # A node that starts does not know whether there is a leader, so it waits a full timeout; a single voter need not.
        self._election_at = self._clock() + (0.0 if self._alone else self._election_timeout())

    # -- small questions -----------------------------------------------------------------------------------------------------

    #: The membership in force: the newest in the log, committed or not (thesis 4.1).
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
        return self._rng.uniform(self.timing.election_min_s, self.timing.election_max_s)

    def _hears_leader(self) -> bool:
        """Whether this node heard from the leader within the shortest election timeout, so no election is needed."""
        if self.role == LEADER:
            return True
        return self.leader is not None and self._clock() - self._leader_contact_at < self.timing.election_min_s

    def alone_s(self) -> float:
        """The time since this node last heard from a leader, or was one. Infinite if it has not since its start."""
        return 0.0 if self.role == LEADER else self._clock() - self._led_at

    def _is_up_to_date(self, last_index: int, last_term: int) -> bool:
        """Whether the other node's log is at least as up to date as this one (section 5.4.1)."""
        return (last_term, last_index) >= (self.raft_log.last_term, self.raft_log.last_index)

    # -- changes of role -----------------------------------------------------------------------------------------------------

    def _follow(self, term: int, leader: str | None) -> None:
        """Become a follower in `term`, of `leader` if it is known. Ends this node's leadership or candidacy."""
        was_leader = self.role == LEADER
        if term > self.term:
            self.set_term(term, leader or "")
        elif leader is not None and not self.voted_for:
            self.set_term(term, leader)
        self.set_role(FOLLOWER)
        self._asking = 0
        self._votes.clear()
        self._election_at = self._clock() + self._election_timeout()
        if leader is not None:
            self._leader_contact_at = self._clock()
            self._transfer_is_over(leader)
        self.leader = leader
        if was_leader:
            self._led_at = self._clock()
            self._leadership_lost()

    def _note_leader_contact(self, leader: str) -> None:
        """Record a sign of life from the leader of this term."""
        if self.leader not in (None, leader) or self.role == LEADER:
            raise LogCorrupt(f"two leaders in term {self.term}: {self.leader or self.name} and {leader}")
        if self.role != FOLLOWER or self.leader is None:
            self._follow(self.term, leader)
        self._leader_contact_at = self._led_at = now = self._clock()
        self._election_at = now + self._election_timeout()
        self._asking = 0

    def _leadership_lost(self) -> None:
        raise NotImplementedError

    def _tell_role(self) -> None:
        now = (ROLE_NAMES[self.role], self.leader, self.term)
        if now != self._told:
            self._told = now
            self.events.role(*now)

    # -- becoming leader -----------------------------------------------------------------------------------------------------

    def _ask(self) -> None:
        """Ask whether a majority would vote for this node (PreVote). Late votes of a failed election no longer count."""
        self.set_role(FOLLOWER)
        self.leader = None
        self._asking = self.term + 1
        self._votes = {self.name}
        self._election_at = self._clock() + self._election_timeout()
        question = PreVote(self._asking, self.raft_log.last_index, self.raft_log.last_term)
        for voter in self._other_voters():
            self.send(voter, question)
        self._count_answers()

    def _count_answers(self) -> None:
        if self._asking and self._is_majority(self._votes):
            self._run()

    def _run(self, *, transfer: bool = False) -> None:
        """Start an election (section 5.2)."""
        self._asking = 0
        self.leader = None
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
        # A grant repeats the asked term, so that it counts for that round only. A refusal tells this node's term, so that a
        # node that is behind learns it.
        self.send(sender, PreVoteReply(message.term if granted else self.term, granted))

    def _on_pre_vote_reply(self, sender: str, message: PreVoteReply) -> None:
        if message.granted:
            if self._asking and message.term == self._asking:
                self._votes.add(sender)
                self._count_answers()
        elif message.term > self.term:
            self._follow(message.term, None)

    def _on_vote(self, sender: str, message: Vote) -> None:
        if message.term > self.term and self._hears_leader() and not message.transfer:
            return  # stickiness: also if a node raised its term without PreVote
        granted = (
            message.term >= self.term
            and (message.term > self.term or self.voted_for in ("", sender))
            and self._is_up_to_date(message.last_index, message.last_term)
        )
        if message.term > self.term:
            self._step_to(message.term, sender if granted else "")
        elif granted and not self.voted_for:
            self.set_term(self.term, sender)
        # Only a granted vote delays this node's own election. Otherwise a candidate with a short log could keep the others from
        # ever running.
        if granted:
            self._election_at = self._clock() + self._election_timeout()
        self._replies.append((sender, VoteReply(self.term, granted)))

    def _step_to(self, term: int, voted_for: str) -> None:
        """Like _follow, but saves the vote for the new term in the same durable write."""
        self.set_term(term, voted_for)
        election_at, was_leader = self._election_at, self.role == LEADER
        self._follow(term, None)
        if not was_leader:  # a leader has no running timer to keep
            self._election_at = election_at

    def _on_vote_reply(self, sender: str, message: VoteReply) -> None:
        if message.term > self.term:
            self._follow(message.term, None)
        elif message.term == self.term and message.granted and self.role == CANDIDATE:
            self._votes.add(sender)
            self._count_votes()

    # -- handing leadership over ---------------------------------------------------------------------------------------------

    def _on_timeout_now(self, sender: str, message: TimeoutNow) -> None:
        if message.term == self.term and sender == self.leader and self.is_voter and not self.abstains:
            self._run(transfer=True)

    def _transfer_is_over(self, leader: str) -> None:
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
        """Give up an overdue transfer, start an election that is due; returns the time of the next call."""
        if self._transfer_to is not None and now >= self._transfer_until:
            self._transfer_failed(f"node {self._transfer_to!r} did not take over in time")
        if self.role == LEADER:
            return self._transfer_until
        if not self.is_voter:
            return self._transfer_until
        if now >= self._election_at and self._stands_back():
            self._election_at = now + self._election_timeout()
        elif now >= self._election_at:
            self._ask()
        return min(self._election_at, self._transfer_until)

    def _stands_back(self) -> bool:
        """Whether this node leaves the election that is due to the others."""
        return self.abstains

    def disconnected(self, name: str) -> None:
        super().disconnected(name)
        if self.role == LEADER or name != self.leader:
            return
        # The leader's process has probably ended. Ask for votes early, and answer PreVotes as a node that hears no leader.
        self._leader_contact_at = -NEVER
        soon = self._clock() + self._rng.uniform(self.timing.broken_min_s, self.timing.broken_max_s)
        self._election_at = min(self._election_at, soon)

    def not_leader(self) -> NotLeader:
        """The error for refused proposals; its hint is the leader's address for clients."""
        leader = self.leader
        member = None if leader in (None, self.name) else self.members.get(leader or "")
        return NotLeader(None if member is None else member.client)
