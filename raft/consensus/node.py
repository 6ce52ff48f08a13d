"""One node of a cluster: its complete interface, on top of elections.py, replication.py and handover.py.

Inputs are `receive`, `connected`, `disconnected`, `propose`, `change`, `read`, `transfer`, `applied`, `trim`, the state image
calls, and `tick`. After any number of them the owner calls `flush` once: it sends, makes the log durable with one write,
answers, commits and hands entries over. All on one thread. Output goes through `send`, NodeEvents and ImagePort. The node
uses only the clock and the random numbers that it was given, so that a simulator can control time, network and disk.

A token stands for one request and comes back exactly once, in one of NodeEvents' methods. After `events.halted` nothing is
answered any more: the owner fails all open requests.

State image files are made and installed elsewhere (ImagePort). The node offers and pulls them. A state image never moves the
commit index by itself: only a state that a leader vouched for can be installed, and the log then begins after it.
"""

from __future__ import annotations

import contextlib
import math
import random
from collections.abc import Callable
from typing import Any, Final, NamedTuple, Protocol, TypeVarTuple

from keelfs.base.log import get_logger
from keelfs.raft import membership as members
from keelfs.raft.consensus.agreement import Agreement
from keelfs.raft.consensus.catch_up import CatchUp
from keelfs.raft.consensus.elections import NEVER, NodeEvents
from keelfs.raft.consensus.handover import Examination, Resignation
from keelfs.raft.consensus.messages import (
    Append,
    AppendReply,
    DivergenceNotice,
    ImageMeta,
    ImageOffer,
    ImagePiece,
    ImagePull,
    Message,
    PreVote,
    PreVoteReply,
    Probe,
    ProbeReply,
    ReadIndex,
    ReadIndexReply,
    StateReport,
    TimeoutNow,
    Vote,
    VoteReply,
)
from keelfs.raft.consensus.progress import Progress
from keelfs.raft.consensus.reads import Reads
from keelfs.raft.consensus.state_reports import StateReports
from keelfs.raft.consensus.timing import Flow, Timing
from keelfs.raft.consensus.upstream import LEADER
from keelfs.raft.errors import Diverged, NotLeader, OutcomeUnknown, Refused, ReplicationError, StateWrong, Stopped
from keelfs.raft.log.raft_log import RaftLog
from keelfs.raft.log.record import DATA, MEMBERSHIP, record_size
from keelfs.raft.membership import Membership

log = get_logger(__name__)
Ts = TypeVarTuple("Ts")

EAGAIN: Final = 11
EBUSY: Final = 16
#: No cluster has that many elections while a node is away: a sender of such a term is broken, and terms would run out.
TERM_LEAP_MAX: Final = 1 << 32


class ImagePort(Protocol):
    """Access to state image files for the node's thread. The methods must not block for long."""

    def newest(self) -> ImageMeta | None:
        """The newest complete state image on this node."""

    def want(self) -> None:
        """Start making a new state image, unless one is being made."""

    def read(self, image: ImageMeta, offset: int, count: int) -> bytes:
        """Read a piece; b"" when the file is gone."""

    def receive(self, image: ImageMeta) -> int:
        """Start receiving this image. Returns the offset of the first missing piece; the whole file may be here already."""

    def write(self, image: ImageMeta, offset: int, data: bytes) -> int:
        """Write a received piece; returns the offset of the next one. Raises OSError."""

    def install(self, image: ImageMeta) -> None:
        """Verify the received image and replace the state with it, in the background. Ends with `RaftNode.installed`."""


class RaftNode(Resignation):
    def __init__(
        self,
        name: str,
        raft_log: RaftLog,
        send: Callable[[str, Message], bool],
        clock: Callable[[], float],
        rng: random.Random,
        events: NodeEvents,
        images: ImagePort,
        *,
        applied_index: int,
        timing: Timing | None = None,
        flow: Flow | None = None,
    ) -> None:
        self.agreement = Agreement()
        self.state_reports = StateReports()
        self.examination = Examination()
        self._images = images
        self._reads = Reads()
        self._unconfirmed: _Change | None = None  # the membership change that is not logged yet
        self._change_token: tuple[int, object] | None = None  # the entry of the current membership change, and its token
        self._asked: dict[int, _Asked] = {}  # reads for which a leader was asked
        self._asked_last = rng.getrandbits(48)  # random, so that answers to an earlier process do not match
        self._transfer_told = False
        self._transfer_state = 0  # how far the target's state must be
        self._incoming: ImageMeta | None = None
        self._pulled_at = 0  # offset of the last requested piece
        self._installing = False
        self._told_settled = True
        self._offer_at: dict[str, float] = {}  # earliest time of the next offer: limits retries of a failing state image
        self._settling: tuple[ImageMeta, Membership, bytes] | None = None  # installed, but not yet recorded in the log
        self._applied_index = applied_index
        self._ticked_at = clock()
        self._handed_bytes: dict[int, int] = {}
        self._handed_total = 0
        super().__init__(name, raft_log, send, clock, rng, timing or Timing(), events, applied_index, flow or Flow())

    # -- inputs ----------------------------------------------------------------------------------------------------------------

    def receive(self, sender: str, message: Message) -> None:
        """Handle a message of a peer whose identity was checked (peer_transport.py)."""
        if message.term > self.term + TERM_LEAP_MAX:
            return
        self._guard(_HANDLERS[type(message)], self, sender, message)

    def connected(self, name: str) -> None:
        super().connected(name)
        self._restart(name)

    def disconnected(self, name: str) -> None:
        super().disconnected(name)
        self._restart(name)
        if name == self.leader:
            self._fail_asked()

    def propose(self, payload: bytes, token: object, kind: int = DATA) -> None:
        """Log `payload`; ends in `committed` with the token, or in `rejected`."""
        if (refusal := self._refusal()) is not None:
            self.events.rejected(token, refusal)
            return
        try:
            self._tokens[self._append_own(payload, kind)] = token
        except ReplicationError as error:
            self._not_logged(token, error)

    def change(self, change: Callable[[Membership], Membership], token: object, *, force: bool = False) -> None:
        """Make one of membership.py's changes; ends in `changed` or `rejected`.

        Unless it is forced, a change of the voters is logged only when their new majority has answered a new round of
        heartbeats. Older answers do not count: a node may have failed since.
        """
        if (refusal := self._refusal()) is not None:
            self.events.rejected(token, refusal)
            return
        try:
            self._require_settled()
            after = change(self.members)
            self._require_caught_up(after)
        except ReplicationError as error:
            self._not_logged(token, error)
            return
        if force:
            self._log_change(after, token)
            return
        round_ = 0  # a change of the learners cannot cost the quorum, so any earlier answer will do
        if after.voters != self.members.voters:
            self._begin_round()
            self.batching.hurry()  # the new majority may need followers that the present one does not
            round_ = self.round
        self._unconfirmed = _Change(after, token, round_)
        self._confirm_change()

    def _confirm_change(self) -> None:
        """Log the waiting change if its majority has answered. Refuse it if too many voters are disconnected or silent."""
        if self._unconfirmed is None:
            return
        after, token, round_ = self._unconfirmed
        horizon = self._clock() - self.timing.election_max_s
        alive = {name for name, peer in self.peers.items() if peer.last_contact_at > horizon and self.is_connected(name)}
        refusal = self._refusal()
        try:
            members.require_quorum(after, frozenset(alive | {self.name}))
        except Refused as error:
            refusal = refusal or error
        answered = {name for name in alive if self.peers[name].round >= round_} | {self.name}
        if refusal is not None:
            self._unconfirmed = None
            self.events.rejected(token, refusal)
        elif len(answered & after.voters) >= after.quorum:
            self._unconfirmed = None
            self._log_change(after, token)

    def _log_change(self, after: Membership, token: object) -> None:
        try:
            self._change_token = (self._append_own(members.encode(after), MEMBERSHIP), token)
        except ReplicationError as error:
            self._not_logged(token, error)

    def _not_logged(self, token: object, error: ReplicationError) -> None:
        self.events.rejected(token, error)
        if not isinstance(error, Refused):
            self._stop(error)  # the log has failed

    def read(self, token: object) -> None:
        """Ask when a read may be served; ends in `read_ready` or `rejected`."""
        if self.stopped is not None:
            self.events.rejected(token, self.stopped)
        elif self.role == LEADER:
            self._reads.waiting.append(token)
        elif self.leader is not None and self.is_connected(self.leader):
            self._asked_last += 1
            self._asked[self._asked_last] = _Asked(token, self._clock() + self.timing.read_s, self.leader)
            self.send(self.leader, ReadIndex(self.term, self._asked_last))
        else:
            self.events.rejected(token, self.not_leader())

    def transfer(self, name: str, token: object) -> None:
        """Transfer leadership to `name`, "" = the voter with the longest log; ends in `transferred` or `rejected`."""
        if (refusal := self._refusal()) is not None:
            self.events.rejected(token, refusal)
            return
        name = name or self._best_voter(self._other_voters())
        if name not in self._other_voters() or not self.is_connected(name):
            self.events.rejected(token, Refused(EBUSY, f"node {name!r} cannot take over: it is not a reachable voter"))
            return
        self._transfer_to, self._transfer_token = name, token
        self._transfer_until = self._clock() + self.timing.transfer_s
        self._transfer_told = False
        self._transfer_state = self.commit_index - self.flow.transfer_lag
        self.batching.hurry()
        self._continue_transfer()

    def applied(self, index: int, digest: bytes) -> None:
        """Record that the state machine has applied entry `index`, with this digest."""
        self._applied_index = index
        self._handed_total -= self._handed_bytes.pop(index, 0)
        self.agreement.record(index, digest)

    def trim(self, index: int, free_bytes: float = math.inf) -> None:
        """Remove the log before `index`, up to which the state is durable, but keep what followers need after an image. For
        them, the log takes at most as much space as is still free on its disk."""
        point = min([index, *(self._kept_after(name, peer, index, free_bytes) for name, peer in self.peers.items())])
        if point > self.raft_log.base_index:
            self._guard(self.raft_log.trim, min(point, self.handed_index), free_bytes)

    def _kept_after(self, name: str, peer: Progress, index: int, free_bytes: float) -> int:
        """How far the log may be trimmed for this follower's sake. Gives up on it at the limits."""
        catch_up, size, image = peer.catch_up, self.raft_log.size_bytes, self._images.newest()
        if catch_up is None:
            return index
        if self._clock() - catch_up.progress_at > self.timing.stalled_s:
            log.warning("the log is no longer kept for %s: it has made no progress for %g s", name, self.timing.stalled_s)
        elif size > min(max(self.flow.catch_up_bytes, image.size if image else 0), free_bytes):
            log.warning("the log is no longer kept for %s: it has %d MiB, above its limit or the free space", name, size >> 20)
        else:
            return catch_up.index
        peer.catch_up, peer.given_up = None, peer.match < index
        return index

    def tick(self) -> float:
        """Do what is due by the clock; returns the seconds until the next call."""
        if self.stopped is not None:
            return 3600.0
        now = self._clock()
        due = now + self.timing.heartbeat_s

        def look() -> None:
            nonlocal due
            self._excuse(now)
            if self.role == LEADER:
                self._check_quorum(now)
            due = min(due, self._tick_elections(now))

        self._guard(look)
        self._expire_asked(now)
        return max(due - now, 0.0)

    def _excuse(self, now: float) -> None:
        """Extend the timeouts after a pause of this process or a clock jump, so that waiting messages are read first.

        This affects timeouts only: no guarantee depends on how long anything takes.
        """
        gap, self._ticked_at = now - self._ticked_at, now
        if 0 <= gap <= 3 * self.timing.heartbeat_s:
            return
        for peer in self.peers.values():
            peer.last_contact_at = now
            peer.sent_at = min(peer.sent_at, now)
        if gap < 0:
            self._leader_contact_at = min(self._leader_contact_at, now)
            self._election_at = now + self._election_timeout()
        elif self._election_at < now + self.timing.heartbeat_s and not self._alone:
            self._election_at = now + self._rng.uniform(1, 2) * self.timing.heartbeat_s
        if self._transfer_until < NEVER:
            self._transfer_until = now + self.timing.transfer_s

    def flush(self) -> None:
        """Send, make durable, answer, commit, hand over. Call it after each batch of inputs."""
        self.begin_flush()
        self.end_flush(self.sync() if self.needs_sync else None)

    def begin_flush(self) -> None:
        """Send messages, as the first part of `flush`. Then call `sync` if the node `needs_sync`, and always `end_flush`."""
        self._guard(self._confirm_change)
        self._guard(self._begin_flush)

    def flush_in(self) -> float:
        """After a flush, the seconds until the next one is due even without an input. Infinite if nothing is held back."""
        if self.role != LEADER or self.stopped is not None:
            return NEVER
        return max(self.batching.due_at(self.raft_log.last_index) - self._clock(), 0.0)

    @property
    def needs_sync(self) -> bool:
        return self.stopped is None and self.raft_log.dirty

    def sync(self) -> ReplicationError | None:
        """Make the log durable; returns the error if it failed. May run in another thread while nothing else calls the node."""
        try:
            self.raft_log.sync()
        except ReplicationError as error:
            return error
        return None

    def end_flush(self, failure: ReplicationError | None) -> None:
        """Answer, commit and hand over, as the last part of `flush`. `failure` is what `sync` returned."""
        self._guard(self._end_flush, failure)

    def _begin_flush(self) -> None:
        if self._settling is not None:
            with contextlib.suppress(Refused):
                self._settle_image()
        if self.role == LEADER:
            self._count()  # count acknowledgements first, so that this flush announces the new commit index
            if self._reads.wants_round and self.commit_index >= self.noop_index:
                self._begin_round()
            self._send_appends()

    def _begin_round(self) -> None:
        """Start a round of heartbeats, which also serves the waiting reads. An entry of this term must be committed."""
        self.round += 1
        self._reads.begin(self.round, self.commit_index)

    def _end_flush(self, failure: ReplicationError | None) -> None:
        self._synced(failure)
        if self._reply is not None or self._replies:
            self._send_replies()
        if self.role == LEADER:
            self._count()  # now with this node's own log
            self._expect_quorum()
            self._settle_change()
        self._tell_role()  # before entries that were committed in this role
        self._tell_acquaintances()
        if self.handed_index < self.commit_index:
            self._hand_over()
        if self.role == LEADER and self._transfer_to is not None:
            self._continue_transfer()

    @property
    def acquaintances(self) -> Membership:
        """The nodes to accept and to dial: the members, and members of earlier memberships while a change is uncommitted."""
        newest_first = [self.members]
        while newest_first[-1].index > self.commit_index:
            try:
                newest_first.append(self.raft_log.membership_at(newest_first[-1].index - 1))
            except ValueError:  # the one before is no longer known, so it was committed
                break
        return members.acquaintances(newest_first)

    def _tell_acquaintances(self) -> None:
        """Announce the membership again once its change is committed, so that removed nodes are no longer heard."""
        settled = self.members.index <= self.commit_index
        if settled and not self._told_settled:
            self.events.membership_changed(self.members)
        self._told_settled = settled

    def _count(self) -> None:
        self._advance_commit()
        if self._confirmed_round < self.round:
            self._confirm_reads()

    def _guard(self, step: Callable[[*Ts], object], *arguments: *Ts) -> None:
        """Run a step. If the disk refuses a write, only this step is undone; any unexplained error stops the node."""
        if self.stopped is not None:
            return
        try:
            step(*arguments)
        except Refused:
            return  # no space for a change of the log: the sender will ask again
        except ReplicationError as error:
            self._stop(error)
        except OSError as error:
            self._stop(Stopped(f"the log cannot be read: {error}"))
        except ValueError as error:
            self._stop(Diverged(f"what the leader sent cannot follow this node's log: {error}"))

    def halt(self, error: ReplicationError) -> None:
        """Stop for good, on the owner's request. The node sends nothing more, so the others soon elect a leader without it."""
        if self.stopped is None:
            self._stop(error)

    def _stop(self, error: ReplicationError) -> None:
        self.stopped = error
        self.events.halted(error)

    # -- leading ---------------------------------------------------------------------------------------------------------------

    def _refusal(self) -> ReplicationError | None:
        """Why this node cannot log anything now, or None."""
        if self.stopped is not None:
            return self.stopped
        if self.role != LEADER:
            return self.not_leader()
        if self._transfer_to is not None:
            return NotLeader(None)
        return None

    def _leadership_lost(self) -> None:
        super()._leadership_lost()
        if self._unconfirmed is not None:
            token, self._unconfirmed = self._unconfirmed.token, None
            self.events.rejected(token, self.not_leader())
        if self._change_token is not None:
            token, self._change_token = self._change_token[1], None
            self.events.rejected(token, OutcomeUnknown("this node no longer leads; the next leader may commit the change"))
        for token in self._reads.drop():
            self._reject_read(token)

    def _restart(self, name: str) -> None:
        """Probe a peer again after its connection was replaced, which loses the messages under way in both directions."""
        peer = self.peers.get(name)
        if peer is not None:
            peer.restart(self.raft_log.last_index)
            peer.sent_at = -NEVER  # send to it at once
            self.batching.hurry()

    def _membership_moved(self) -> None:
        before = self._told_membership
        super()._membership_moved()
        for old in before.members:
            now = self.members.get(old.name)
            if now is None or now.incarnation != old.incarnation:
                self.agreement.forget(old.name)
                self.state_reports.forget(old.name)

    def _require_settled(self) -> None:
        """Refuse a change until an entry of this term and the previous change are committed (thesis 4.1 and its erratum)."""
        if self._unconfirmed is not None or self.commit_index < max(self.noop_index, self.members.index):
            raise Refused(EAGAIN, "another change of the membership is not committed yet; try again")

    def _require_caught_up(self, after: Membership) -> None:
        """Refuse to promote a learner that is too far behind."""
        for name in after.voters - self.members.voters:
            peer = self.peers.get(name)
            lag = self.raft_log.last_index - (peer.match if peer else 0)
            if lag > self.flow.promote_lag:
                raise Refused(EBUSY, f"node {name!r} lacks {lag} entries; wait until it has caught up")
            if peer is not None and peer.match < self.raft_log.base_index:  # however short the log is, the state may be large
                raise Refused(EBUSY, f"node {name!r} has not installed its state image yet; wait until it has caught up")

    def _settle_change(self) -> None:
        if self._change_token is not None and self.commit_index >= self._change_token[0]:
            token, self._change_token = self._change_token[1], None
            self.events.changed(token, self.members)
        if self.name not in self.members and self.commit_index >= self.members.index:
            heir = self._best_voter(self._other_voters())
            if heir:
                self.send(heir, TimeoutNow(self.term))
            self._follow(self.term, None)  # thesis 4.2.2: the leader has removed itself

    def _continue_transfer(self) -> None:
        """Tell the transfer's target to start an election, once it has the whole log and has applied most of it (thesis 3.10).
        First wait until all proposals of this node are answered, so that no outcome stays unknown."""
        to = self._transfer_to
        peer = self.peers.get(to or "")
        if to is None or peer is None or self._transfer_told or self._tokens or self._change_token is not None:
            return
        if peer.match == self.raft_log.last_index and peer.has_applied(self._transfer_state):
            self._transfer_told = self.send(to, TimeoutNow(self.term))

    # -- reads -----------------------------------------------------------------------------------------------------------------

    def _confirm_reads(self) -> None:
        rounds = sorted(
            (self.round if name == self.name else self.peers[name].round if name in self.peers else 0)
            for name in self.members.voters
        )
        # The rounds are ascending, so this is the highest one that a majority has answered.
        for done in self._reads.confirmed(rounds[len(rounds) - self.members.quorum]):
            self._confirmed_round = done.number
            self.batching.quorum_answered()
            for token in done.tokens:
                self._serve_read(token, done.index)

    def _serve_read(self, token: object, index: int) -> None:
        if not isinstance(token, _Remote):
            self.events.read_ready(token, index)
            return
        self.send(token.sender, ReadIndexReply(self.term, token.id, index))
        peer = self.peers.get(token.sender)
        if peer is None:
            return
        now = self._clock()
        if self.raft_log.base_index < peer.next <= index and peer.may_send(self.flow, now):
            self._send_entries(token.sender, peer, now)  # they were held back
        if peer.commit_told < index:
            self._send_heartbeat(token.sender, peer, now)  # it must learn the commit index before it can serve the read

    def _reject_read(self, token: object) -> None:
        if isinstance(token, _Remote):
            self.send(token.sender, ReadIndexReply(self.term, token.id, 0))
        else:
            self.events.rejected(token, self.not_leader())

    def _on_read_index(self, sender: str, message: ReadIndex) -> None:
        if self.role == LEADER:
            self._reads.waiting.append(_Remote(sender, message.id))
        else:
            self.send(sender, ReadIndexReply(self.term, message.id, 0))

    def _on_read_index_reply(self, sender: str, message: ReadIndexReply) -> None:
        asked = self._asked.pop(message.id, None)
        if asked is None:
            return
        if message.index:
            self.events.read_ready(asked.token, message.index)
        else:
            self.events.rejected(asked.token, self.not_leader())

    def _fail_asked(self) -> None:
        asked, self._asked = self._asked, {}
        for each in asked.values():
            self.events.rejected(each.token, self.not_leader())

    def _expire_asked(self, now: float) -> None:
        """Ask another leader if the one that was asked has not answered in time or no longer leads."""
        for number in [n for n, each in self._asked.items() if each.until <= now or self.leader not in (each.leader, None)]:
            self.events.rejected(self._asked.pop(number).token, self.not_leader())

    # -- handing over ----------------------------------------------------------------------------------------------------------

    def _hand_over(self) -> None:
        """Hand over committed entries that are durable here, in order, within the limit for unapplied entries."""
        raft_log, flow = self.raft_log, self.flow
        last = min(self.commit_index, raft_log.durable_index)
        while not self._installing and self.handed_index < last:
            remaining = flow.handed_bytes - self._handed_total
            count = flow.handed_entries - len(self._handed_bytes)
            if remaining <= 0 or count <= 0:
                return
            stop = min(last, self.handed_index + count)
            entries = raft_log.entries(self.handed_index + 1, min(remaining, flow.append_bytes), stop)
            handed = []
            for entry in entries:
                size = record_size(len(entry.payload))
                self._handed_bytes[entry.index] = size
                self._handed_total += size
                handed.append((entry, self._tokens.pop(entry.index, None)))
            self.handed_index = entries[-1].index
            self.events.committed(handed)

    def _send_replies(self) -> None:
        replies, self._replies = self._replies, []
        for name, reply in replies:
            self.send(name, reply)
        answer, self._reply = self._reply, None
        if answer is not None and self.leader is not None and answer.term == self.term:
            point, digest = self.agreement.newest
            self.send(self.leader, AppendReply(answer.term, answer.success, answer.match, answer.round, point, digest))

    # -- agreement -------------------------------------------------------------------------------------------------------------

    def _compare(self, sender: str, message: AppendReply) -> None:
        if not 0 < message.point <= self.commit_index:
            return
        if not self.agreement.report(sender, message.point, message.digest):
            return
        verdict = self.agreement.judge(self.name, self.members.voters)
        if verdict is None:
            return
        for name in sorted(verdict.wrong - {self.name}):
            self.send(name, DivergenceNotice(self.term, verdict.index))
            self.agreement.forget(name)
        if self.name in verdict.wrong:
            self._stop(_state_wrong(verdict.index))

    def _on_diverged(self, sender: str, message: DivergenceNotice) -> None:
        if sender == self.leader and message.term == self.term:
            self._stop(_state_wrong(message.index))

    def report_state(self, index: int, digest: bytes) -> None:
        """Report the digest of this node's whole state at the marker `index`."""
        if self.role == LEADER:
            self._judge_states(self.name, index, digest)
        elif self.leader is not None and self.stopped is None:
            self.send(self.leader, StateReport(self.term, index, digest))

    def _on_state_report(self, sender: str, message: StateReport) -> None:
        if self.role == LEADER and message.term == self.term and sender in self.members and message.index <= self.commit_index:
            self._judge_states(sender, message.index, message.digest)

    def _judge_states(self, name: str, index: int, digest: bytes) -> None:
        self.state_reports.report(name, index, digest)
        wrong = self.state_reports.judge(index, self.members.voters)
        for other in sorted(wrong - {self.name}):
            self.send(other, DivergenceNotice(self.term, index))
        if self.name in wrong:
            self._stop(_state_wrong(index))

    # -- images: the leader's side ---------------------------------------------------------------------------------------------

    def _offer_image(self, name: str, peer: Progress, now: float) -> None:
        if now < self._offer_at.get(name, now) or now - peer.last_contact_at > self.timing.stalled_s:
            return
        self._offer_at[name] = now + self.timing.heartbeat_s
        newest = self._images.newest()
        if newest is None or newest.index < self.raft_log.base_index:
            if peer.given_up:
                log.warning("a state image for %s was in vain, and another one is made; check its disk and its network", name)
                peer.given_up = False
            if peer.catch_up is None or not peer.catch_up.is_waiting:
                peer.catch_up = CatchUp(self.raft_log.base_index, peer.last_contact_at, is_waiting=True)
            self._images.want()
            return
        if peer.offered is None or peer.offered[0] != newest.index:
            peer.catch_up = CatchUp(newest.index, now)
        elif now - peer.offered[1] < self.timing.election_min_s:
            return  # it is pulling: a second offer would start a second stream of pieces
        peer.offered = (newest.index, now)
        self.send(name, ImageOffer(self.term, newest.index, newest.term, newest.size, newest.checksum))

    def _on_image_pull(self, sender: str, message: ImagePull) -> None:
        peer = self.peers.get(sender)
        if self.role != LEADER or message.term != self.term or peer is None:
            return
        now = self._clock()
        peer.last_contact_at = now
        newest = self._images.newest()
        if newest is None or (newest.index, newest.term) != (message.index, message.index_term):
            self.send(sender, ImagePiece(self.term, message.index, message.index_term, message.offset, b""))
            return
        # A pull at the end of the file says that the follower has the state at this index. Its earlier digests describe a state
        # that is gone.
        if message.offset >= newest.size:
            self.agreement.forget(sender)
            peer.acknowledged(newest.index)
            peer.catch_up = CatchUp(peer.match, now)
            return
        peer.offered = (newest.index, now)
        data = self._images.read(newest, message.offset, self.flow.image_piece_bytes)
        sent = message.offset + len(data)
        peer.catch_up = CatchUp(newest.index, now, is_waiting=sent >= newest.size, sent_bytes=sent)
        self.send(sender, ImagePiece(self.term, newest.index, newest.term, message.offset, data))

    # -- images: the follower's side -------------------------------------------------------------------------------------------

    def _on_image_offer(self, sender: str, message: ImageOffer) -> None:
        if message.term < self.term or self._installing:
            return
        if message.term > self.term:
            self._follow(message.term, sender)
        self._note_leader_contact(sender)
        offered = ImageMeta(message.index, message.index_term, message.size, message.checksum)
        if offered.index <= self.commit_index:
            self._pull(offered, offered.size)  # this node has the whole file
            return
        try:
            self._incoming = offered
            self._take_piece(offered, self._images.receive(offered))
        except OSError:
            self._incoming = None  # probably no space: the leader will offer again

    def _on_image_piece(self, sender: str, message: ImagePiece) -> None:
        incoming = self._incoming
        if message.term != self.term or sender != self.leader or incoming is None or self._installing:
            return
        if (message.index, message.index_term) != (incoming.index, incoming.term):
            return
        self._note_leader_contact(sender)
        if message.offset != self._pulled_at:
            return  # a duplicate: requesting the next piece again would double the stream
        if not message.data:
            self._incoming = None
            return
        try:
            self._take_piece(incoming, self._images.write(incoming, message.offset, message.data))
        except OSError:
            self._incoming = None  # probably no space: the leader will offer again

    def _take_piece(self, incoming: ImageMeta, offset: int) -> None:
        """Request the image's next piece from `offset` on, or install the image if it is complete."""
        if incoming.index <= self.commit_index:
            self._incoming = None
            self._pull(incoming, incoming.size)  # the log has reached this index meanwhile: the state must not go back
            return
        if offset < incoming.size:
            self._pulled_at = offset
            self._pull(incoming, offset)
            return
        if self.handed_index != self._applied_index:
            return  # committed entries are still being applied; the next offer comes soon
        self._installing = True
        self._images.install(incoming)

    def _pull(self, image: ImageMeta, offset: int) -> None:
        if self.leader is not None:
            self.send(self.leader, ImagePull(self.term, image.index, image.term, offset))

    def installed(self, image: ImageMeta, membership: Membership, digest: bytes) -> None:
        """Continue after a state image that has durably replaced the state. The log follows once the disk has room."""
        self._settling = (image, membership, digest)
        self._guard(self._settle_image)

    def _settle_image(self) -> None:
        """Reset the log to the state image. If it is refused, the log is unchanged and nothing is handed over until a
        later flush succeeds.
        """
        if self._settling is None:
            return
        image, membership, digest = self._settling
        if self.raft_log.dirty:
            self._synced(self.sync())  # entries after the state image stay in the log, and will be acknowledged
        self.raft_log.reset(image.index, image.term, membership)
        self._settling = None
        if self._reply is not None and self._reply.match > self.raft_log.last_index:
            self._reply = None  # it acknowledges entries that are gone
        self.commit_index = max(self.commit_index, image.index)
        self.handed_index = self._applied_index = image.index
        self._handed_bytes.clear()
        self._handed_total = 0
        self._membership_moved()
        self._installing, self._incoming = False, None
        self.agreement.restart(image.index, digest)
        self._pull(image, image.size)

    def install_failed(self) -> None:
        """Abandon an image that was damaged or did not fit on the disk. The old state is still in place."""
        self._installing, self._incoming = False, None


def _state_wrong(index: int) -> StateWrong:
    return StateWrong(f"a majority has another state than this node at entry {index}")


class _Change(NamedTuple):
    """A membership change that waits for answers to a round of heartbeats."""

    after: Membership
    token: object
    round: int


class _Asked(NamedTuple):
    """A read that waits for the leader's answer."""

    token: object
    until: float
    leader: str


class _Remote(NamedTuple):
    """A follower's read, as a token on the leader."""

    sender: str
    id: int


_HANDLERS: Final[dict[type, Callable[[RaftNode, str, Any], None]]] = {
    Append: RaftNode._on_append,
    AppendReply: RaftNode._on_append_reply,
    Vote: RaftNode._on_vote,
    VoteReply: RaftNode._on_vote_reply,
    PreVote: RaftNode._on_pre_vote,
    PreVoteReply: RaftNode._on_pre_vote_reply,
    TimeoutNow: RaftNode._on_timeout_now,
    ReadIndex: RaftNode._on_read_index,
    ReadIndexReply: RaftNode._on_read_index_reply,
    ImageOffer: RaftNode._on_image_offer,
    ImagePull: RaftNode._on_image_pull,
    ImagePiece: RaftNode._on_image_piece,
    DivergenceNotice: RaftNode._on_diverged,
    StateReport: RaftNode._on_state_report,
    Probe: RaftNode._on_probe,
    ProbeReply: RaftNode._on_probe_reply,
}
