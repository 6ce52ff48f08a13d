"""Log replication from the leader to followers, and commitment. Raft sections 5.3 and 5.4, thesis 4 (membership).

Rules:
- A follower keeps matching entries, and truncates its log only at a real conflict. A conflict at or below its commit index
  means that the histories have diverged, so the node stops instead.
- Every answer carries its term and counts for that term only. An acknowledgement says how far the logs are known to be equal
  *and* durable; it is sent after the sync.
- The leader sends entries before it syncs them, so that its disk and the followers work in parallel. It counts itself only up
  to its own last sync.
- Only entries of the leader's own term are committed by counting replicas (figure 8). Earlier entries are committed with them.
- A follower takes the leader's commit index only from an Append that matches its log, never from the messages of an image
  transfer. The commit index is not read from disk either.
- If a full disk keeps the leader from storing entries that it has already sent, the leader steps down, because it must not
  reuse their indexes in this term.

One layer of the node, on top of elections.py. node.py adds the external interface.
"""

from __future__ import annotations

import random
from collections.abc import Callable

from keelfs.base.log import get_logger
from keelfs.raft.consensus.batching import Batching
from keelfs.raft.consensus.elections import Elections, NodeEvents
from keelfs.raft.consensus.messages import Append, AppendReply, Message
from keelfs.raft.consensus.progress import Progress
from keelfs.raft.consensus.timing import Flow, Timing
from keelfs.raft.consensus.upstream import FOLLOWER, LEADER
from keelfs.raft.errors import LogCorrupt, OutcomeUnknown, Refused, ReplicationError
from keelfs.raft.log.raft_log import RaftLog
from keelfs.raft.log.record import DATA, MEMBERSHIP, NOOP, LogEntry, record_size

log = get_logger(__name__)


class Replication(Elections):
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
        flow: Flow,
    ) -> None:
        self.flow = flow
        self.peers: dict[str, Progress] = {}  # leader: all other nodes
        self.batching = Batching(timing, flow)  # leader: decides which followers get entries at once
        self.noop_index = 0  # leader: the first entry of its term
        self.round = 0  # leader: the newest round of heartbeats that confirms reads (reads.py)
        self._confirmed_round = 0  # leader: the newest round that a majority has answered
        self._received_round = (0, 0)  # follower: a term, and the newest round received in it
        self._leader_commit = 0  # follower: the leader's commit index, capped at the last entry known to match
        self.announced_commit = 0  # follower: the same without that cap
        # leader: the tokens that identify pending proposals to their callers, by index.
        self._tokens: dict[int, object] = {}
        self._reply: AppendReply | None = None  # follower: sent after the sync
        self._reported_membership = raft_log.membership
        super().__init__(name, raft_log, send, clock, rng, timing, events, applied_index)

    # -- leading -------------------------------------------------------------------------------------------------------------

    def _become_leader(self) -> None:
        assert self.handed_index <= self.commit_index <= self.raft_log.last_index, "a leader has every committed entry (5.4.1)"
        now = self._clock()
        self._transfer_failed("the node that was to take over was not elected")
        self.set_role(LEADER)
        self.leader = self.name
        self.round = self._confirmed_round = 0
        self.batching = Batching(self.timing, self.flow)
        # Discard the match indexes of any earlier leadership: another leader may have truncated the followers' logs since.
        self.peers = {name: Progress(self.raft_log.last_index + 1, now) for name in self._others}
        self._tokens = {}
        # Entries of earlier terms are committed only along with one of this term (section 5.4.2). Without the no-op, they and
        # all reads would have to wait for the next write.
        self.noop_index = self.raft_log.last_index + 1
        self._append_own(b"", NOOP)

    def _append_own(self, payload: bytes, kind: int = DATA) -> int:
        """Append an entry in this leader's term; returns its index."""
        index = self.raft_log.last_index + 1
        self.raft_log.append((LogEntry(index, self.term, payload, kind),))
        self.batching.add(record_size(len(payload)))
        if kind != DATA:
            self.batching.hurry()
        if kind == MEMBERSHIP:
            # A membership takes effect when it is appended, not when it is committed (thesis 4.1).
            self._refresh_membership()
        return index

    def _leadership_lost(self) -> None:
        """Fail all pending proposals with OutcomeUnknown."""
        # The next leader may commit these entries or replace them (hazard E13 in docs/internals/raft.md). A token that stayed
        # here could be answered a second time, with the result of a different entry at the same index.
        tokens, self._tokens = self._tokens, {}
        self.peers = {}
        self.noop_index = 0
        for token in tokens.values():
            self.events.rejected(
                token, OutcomeUnknown("this node no longer leads; the entry may be committed by the next leader")
            )

    def _refresh_membership(self) -> None:
        """Update the peers and notify the owner, if the log's membership has changed."""
        membership = self.raft_log.membership
        if membership == self._reported_membership:
            return
        self._reported_membership = membership
        if self.role == LEADER:
            now = self._clock()
            for name in set(self.peers) - set(self._others):
                del self.peers[name]
            for name in self._others:
                if name not in self.peers:
                    self.peers[name] = Progress(self.raft_log.last_index + 1, now)
        self.events.membership_changed(membership)

    def _check_quorum(self, now: float) -> None:
        """Step down unless a majority has answered within one election timeout (thesis 6.2)."""
        # A partitioned leader never sees a higher term. Without this check, its clients would wait forever (hazard E18).
        horizon = now - self.timing.election_max_s
        if not self._is_majority({name for name, peer in self.peers.items() if peer.last_contact_at >= horizon} | {self.name}):
            self._follow(self.term, None)

    # -- sending -------------------------------------------------------------------------------------------------------------

    def _send_appends(self) -> None:
        """Send to every peer what it needs: entries, a round to confirm, or a heartbeat."""
        now = self._clock()
        last = self.raft_log.last_index
        heartbeat_s = self.timing.heartbeat_s
        batching = self.batching
        if (last > batching.last or self.round > batching.round) and batching.is_due(now):
            batching.close(now, last, self.round, self.commit_index)
            connected_voters = [name for name in self._other_voters() if self.is_connected(name)]
            batching.choose(connected_voters, self.members.quorum - self.is_voter)
        for name, peer in self.peers.items():
            # A *prompt* follower, which the quorum needs, gets every new entry at once. The others only have to be up to date
            # with the last closed batch, which saves the leader a message and a reply per entry (batching.py).
            index, round_ = (last, self.round) if name in batching.prompt else (batching.last, batching.round)
            if peer.next > index and peer.round_sent >= round_ and now - peer.sent_at < heartbeat_s:
                continue
            if not self.is_connected(name):
                continue
            if peer.next > self.raft_log.base_index:
                while peer.next <= last and peer.may_send(self.flow, now):
                    if not self._send_entries(name, peer, now):
                        break
            else:
                self._offer_image(name, peer, now)
            # An Append with entries also carries the round and counts as a heartbeat, so only a peer that got no entries needs
            # a separate heartbeat.
            if now - peer.sent_at >= heartbeat_s or peer.round_sent < self.round:
                self._send_heartbeat(name, peer, now)

    def _expect_quorum(self) -> None:
        """Set a deadline for the replies to entries or rounds that only the prompt followers were sent.

        Without it, one slow prompt follower would delay commits and reads. The deadline counts from the end of this node's
        sync, because the followers' syncs take about as long.
        """
        batching, last = self.batching, self.raft_log.last_index
        if self.commit_index < last > batching.last or self._confirmed_round < self.round > batching.round:
            batching.expect_quorum(self._clock())

    def _send_entries(self, name: str, peer: Progress, now: float) -> bool:
        prev = peer.next - 1
        # Announce the commit index of the last closed batch, so that the follower applies entries in batches.
        commit = max(self.batching.commit, peer.commit_sent)
        entries = self.raft_log.entries(peer.next, self.flow.append_bytes)
        message = Append(self.term, prev, self.raft_log.term_at(prev), commit, self.round, entries)
        if not self.send(name, message):
            return False  # the message was dropped, so `next` stays, and the same entries are sent next time
        peer.sent(entries[-1].index, sum([record_size(len(entry.payload)) for entry in entries]))
        peer.record_message(now, self.round, commit)
        return True

    def _send_heartbeat(self, name: str, peer: Progress, now: float) -> None:
        """Send an Append without entries."""
        # The heartbeat names the last entry sent. If entries were lost, the follower rejects it, and if only the reply was
        # lost, the follower acknowledges them again. Otherwise a loss could go unnoticed until the next write.
        prev = peer.next - 1
        if prev < self.raft_log.base_index:
            # That entry has been trimmed, so its term is unknown. Index 0 matches every log, and the heartbeat still keeps the
            # follower from starting an election while it waits for its state image.
            prev = 0
        term = self.raft_log.term_at(prev) if prev else 0
        self.send(name, Append(self.term, prev, term, self.commit_index, self.round))
        peer.record_message(now, self.round, self.commit_index)

    # -- a follower's side ---------------------------------------------------------------------------------------------------

    def _on_append(self, sender: str, message: Append) -> None:
        if message.term < self.term:
            # The sender is a deposed leader. The higher term in the reply makes it step down.
            self._replies.append((sender, AppendReply(self.term, False, self.raft_log.last_index, 0)))
            return
        if message.term > self.term:
            self._follow(message.term, sender)
        self._note_leader_contact(sender)
        # Each flush sends only the newest reply. That reply must carry the highest round received in this term, which need not
        # be the round of the last message.
        term, newest = self._received_round
        self._received_round = (self.term, max(newest, message.round) if term == self.term else message.round)
        self.announced_commit = max(self.announced_commit, message.commit)
        match = self._append_from_leader(message)
        if match is None:
            self._reply = AppendReply(self.term, False, self._rejection_hint(message.prev_index), self._received_round[1])
            return
        self._reply = AppendReply(self.term, True, match, self._received_round[1])
        # Cap the commit index at `match`. Beyond it, this log may hold a deposed leader's entries, which must not be applied.
        # `_synced` advances `commit_index` once the entries are durable.
        self._leader_commit = max(self._leader_commit, min(message.commit, match))

    def _append_from_leader(self, message: Append) -> int | None:
        """Append the message's entries, replacing any that conflict (section 5.3).

        Returns the index up to which the log now matches the leader's, or None if it does not match at `prev_index`.
        """
        raft_log = self.raft_log
        prev, base = message.prev_index, raft_log.base_index
        entries = message.entries
        # The entries up to the base have been trimmed and cannot be compared. They are committed and durable, so the leader
        # must have the same ones, and they can be skipped.
        if prev < base:
            if any(entry.index == base and entry.term != raft_log.base_term for entry in entries):
                self._require_uncommitted(base)
            entries = tuple(entry for entry in entries if entry.index > base)
            prev = base
        elif prev > raft_log.last_index:
            return None
        elif raft_log.term_at(prev) != message.prev_term:
            self._require_uncommitted(prev)
            return None
        # Skip the entries that are already here, and truncate only at a real conflict. Otherwise a delayed or duplicate message
        # would remove later entries that this node has acknowledged (hazard E3).
        first_new = self._first_new(entries)
        if first_new < len(entries):
            new_entries = entries[first_new:]
            if new_entries[0].index <= raft_log.last_index:
                self._cut_conflict(new_entries[0])
            try:
                raft_log.append(new_entries)
            except Refused:
                # The log cannot accept the new entries now, so acknowledge only the earlier ones. This node will reject the
                # next Append, which makes the leader resend the new entries.
                return new_entries[0].index - 1
            if raft_log.membership is not self._reported_membership:
                self._refresh_membership()
        # Do not return `last_index`: entries beyond the message have not been compared, so the leader must not count them.
        return prev + len(entries)

    def _first_new(self, entries: tuple[LogEntry, ...]) -> int:
        """The position of the first entry that is not in the log."""
        raft_log = self.raft_log
        last = raft_log.last_index
        for position, entry in enumerate(entries):
            if entry.index > last or raft_log.term_at(entry.index) != entry.term:
                return position
        return len(entries)

    def _cut_conflict(self, entry: LogEntry) -> None:
        self._require_uncommitted(entry.index)
        self.raft_log.truncate_after(entry.index - 1)
        # The truncated entries may include a membership change, in which case the previous membership applies again.
        self._refresh_membership()

    def _require_uncommitted(self, index: int) -> None:
        """Raise LogCorrupt if the entry at `index`, which differs from the leader's, is committed."""
        if index <= max(self.commit_index, self._leader_commit):
            raise LogCorrupt(
                f"the leader of term {self.term} has another entry {index} than this node, which knows that its own is "
                "committed: one of the two has lost or changed what it acknowledged"
            )

    def _rejection_hint(self, prev: int) -> int:
        """Return the index after which the leader should retry, given a mismatch at `prev`."""
        raft_log = self.raft_log
        if prev > raft_log.last_index:
            return raft_log.last_index
        # Skip the whole conflicting term, to avoid one round trip per entry (end of section 5.3). Committed entries always
        # match, so there is no need to go back beyond them.
        floor = max(raft_log.base_index, self.commit_index)
        if prev <= floor:
            return floor
        return max(raft_log.term_start(prev) - 1, floor)

    # -- the leader's side of answers ----------------------------------------------------------------------------------------

    def _on_append_reply(self, sender: str, message: AppendReply) -> None:
        if message.term > self.term:
            self._follow(message.term, None)
            return
        peer = self.peers.get(sender)
        # A reply from an earlier term describes entries that may have been replaced since. Counting it could commit an entry
        # that the follower does not have (hazard E2).
        if self.role != LEADER or message.term != self.term or peer is None:
            return
        peer.last_contact_at = self._clock()
        peer.applied = message.point
        # Even a rejection confirms this leader's term. The cap keeps a faulty reply from confirming rounds that have not begun.
        peer.round = max(peer.round, min(message.round, self.round))
        if message.success:
            if message.match > self.raft_log.last_index:
                return  # it acknowledges entries that were never sent: ignore it
            peer.acknowledged(message.match)
            if sender not in self.batching.prompt and sender in self.members.voters:
                self.batching.overtake(sender, self.peers)
        elif message.match < peer.next - 1:
            # In a rejection, `match` is the follower's hint where to retry. Back up only if the hint is below the current
            # position. Any other rejection is stale.
            peer.refused(message.match, self._clock() + self.timing.heartbeat_s)
        if peer.catch_up is not None:
            peer.catch_up.answered(peer.match, peer.last_contact_at)
            if peer.match >= self.commit_index:
                log.info("%s has caught up after its state image", sender)
                peer.catch_up = None
        self._compare_digests(sender, message)

    def _advance_commit(self) -> None:
        """Advance the commit index to the last entry that is durable on a majority of the voters (sections 5.3, 5.4.2)."""
        raft_log, committed = self.raft_log, self.commit_index
        if raft_log.last_index == committed:
            return
        members = raft_log.membership
        # The leader sends entries before it syncs them, so its own copy counts only up to `durable_index`. It does not count at
        # all if the leader is removing itself (thesis 4.2.2).
        matches = [raft_log.durable_index] if self.name in members.voters else []
        for name, peer in self.peers.items():
            if peer.match > committed and name in members.voters:
                matches.append(peer.match)
        matches.sort()
        if len(matches) < members.quorum:
            return
        index = matches[len(matches) - members.quorum]
        # An entry of an earlier term must not be committed by counting replicas: a later leader may still overwrite it, even
        # though a majority has it (figure 8).
        if index > committed and raft_log.term_at(index) == self.term:
            self.commit_index = index
            self.batching.quorum_answered()

    # -- one durable write for all -------------------------------------------------------------------------------------------

    def _synced(self, failure: ReplicationError | None) -> None:
        """Handle the outcome of a sync. If a full disk has dropped the new entries, they must not be acknowledged."""
        if isinstance(failure, Refused):
            self._retract_unsynced(failure)
        elif failure is not None:
            raise failure
        # A refused sync shortens the log. The commit index must not point beyond its end, or entries that later take those
        # indexes would count as committed without a check.
        self._leader_commit = min(self._leader_commit, self.raft_log.durable_index)
        if self._leader_commit > self.commit_index and self.role != LEADER:
            self.commit_index = self._leader_commit

    def _retract_unsynced(self, refusal: Refused) -> None:
        """Retract everything that depended on the unsynced entries, which a full disk has dropped from the log."""
        last = self.raft_log.last_index
        if self.role == LEADER and not self.peers and self.noop_index <= last and self.members == self._reported_membership:
            # No other node has seen the entries. So their indexes can be used again, and this node can go on serving reads.
            for index in [index for index in self._tokens if index > last]:
                self.events.rejected(self._tokens.pop(index), refusal)
        elif self.role != FOLLOWER or self._pre_vote_term:
            # A leader may have sent the dropped entries. If it reused their indexes, two different entries would have the same
            # index and term. A candidate has advertised a log that it no longer has, so the votes for it are invalid. In either
            # case this node must become a follower.
            self._follow(self.term, None)
        # Turn an acknowledgement of dropped entries into a rejection, or the leader would count a copy that does not exist.
        if self._reply is not None and self._reply.match > last:
            self._reply = AppendReply(self._reply.term, False, last, self._reply.round)
        self._refresh_membership()

    def _offer_image(self, name: str, peer: Progress, now: float) -> None:
        raise NotImplementedError

    def _compare_digests(self, sender: str, message: AppendReply) -> None:
        raise NotImplementedError
