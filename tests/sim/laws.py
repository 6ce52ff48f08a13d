"""The invariants of a run, checked at every event: Raft's five properties (figure 3), and our own.

    election safety        one leader per term
    log matching           equal (index, term) means equal entries and equal predecessors
    leader completeness    what was committed in an earlier term is in the log of every leader
    state-machine safety   one entry per index, the same digest everywhere after it
    durability             what is committed is on the disks of a majority of voters, synced, at that moment
    exactly once           a command takes effect at only one index
    acknowledgements       the answer that a client gets is the actual result of its command

Log matching is checked by induction: every (index, term) that is ever appended anywhere has one content and one term before it.
Durability is checked against what the simulated disks would give back, not against what the nodes believe.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from keelfs.raft.log.raft_log import RaftLog
from keelfs.raft.log.record import LogEntry
from keelfs.raft.membership import Membership
from tests.sim.kv import Command, Value
from tests.sim.world import Violation


@dataclass(slots=True)
class Shadow:
    """The checker's record of the log on one node's disk. It is kept outside the node, so it survives crashes."""

    terms: dict[int, int] = field(default_factory=dict)
    base: int = 0  # entries up to this index are, or were, covered by the state
    durable: int = 0

    def holds(self, index: int, term: int) -> bool:
        return index <= self.base or (index <= self.durable and self.terms.get(index) == term)


@dataclass
class Laws:
    leaders: dict[int, str] = field(default_factory=dict)  # by term
    entries: dict[tuple[int, int], tuple[int, int, bytes]] = field(default_factory=dict)  # term before, kind, payload
    appended_by: dict[tuple[int, int], set[str]] = field(default_factory=dict)  # with the keys of `entries`
    committed: dict[int, LogEntry] = field(default_factory=dict)
    committed_in: list[tuple[int, int]] = field(default_factory=list)  # (index, the term that committed it), chronological
    digests: dict[int, bytes] = field(default_factory=dict)
    effects: dict[tuple[int, int], tuple[int, Value]] = field(default_factory=dict)  # by (session, seq): index and answer
    shadows: dict[str, Shadow] = field(default_factory=dict)
    lost: list[tuple[str, Shadow]] = field(default_factory=list)  # the shadows of lost disks

    # -- logs ----------------------------------------------------------------------------------------------------------------

    def appended(self, name: str, term_before: int, entry: LogEntry) -> None:
        content = (term_before, entry.kind, entry.payload)
        recorded = self.entries.setdefault((entry.index, entry.term), content)
        if recorded != content:
            raise Violation(f"log matching: {name} has another entry {entry.index} of term {entry.term} than others had")
        self.appended_by.setdefault((entry.index, entry.term), set()).add(name)
        self.shadows[name].terms[entry.index] = entry.term

    def sync_refused(self, name: str, last: int) -> None:
        """A full disk has dropped the entries after `last`. A leader without peers may reuse their indexes in the same term.

        If one of them was sent after all, its receiver's append conflicts with the entry that replaces it."""
        for index, term in self.shadows[name].terms.items():
            if index > last and self.appended_by.get((index, term)) == {name}:
                del self.entries[index, term], self.appended_by[index, term]

    def truncated(self, name: str, index: int) -> None:
        shadow = self.shadows[name]
        for dropped_index in [i for i in shadow.terms if i > index]:
            del shadow.terms[dropped_index]
        shadow.durable = min(shadow.durable, index)

    def synced(self, name: str, index: int) -> None:
        self.shadows[name].durable = index

    def reopened(self, name: str, base: int, last: int, terms: dict[int, int]) -> None:
        """Record the log that a node has read from its disk at startup."""
        self.shadows[name] = Shadow(terms, base, last)

    def replaced(self, name: str, index: int, durable: int) -> None:
        """Record that a node has installed a state image at `index`, which its log may already have contained."""
        shadow = self.shadows[name]
        shadow.base, shadow.durable = max(shadow.base, index), durable

    def crashed(self, name: str) -> None:
        shadow = self.shadows[name]
        shadow.terms = {index: term for index, term in shadow.terms.items() if index <= shadow.durable}

    def new_disk(self, name: str) -> None:
        """Record that a node has an empty disk. The old shadow is kept, because its entries have counted toward majorities."""
        if name in self.shadows:
            self.lost.append((name, self.shadows[name]))
        self.shadows[name] = Shadow()

    # -- leaders -------------------------------------------------------------------------------------------------------------

    def leads(self, name: str, term: int, raft_log: RaftLog) -> None:
        if self.leaders.setdefault(term, name) != name:
            raise Violation(f"election safety: {self.leaders[term]} and {name} lead in term {term}")
        required_index = max((index for index, committed_in in self.committed_in if committed_in < term), default=0)
        if required_index <= raft_log.base_index:
            return
        if required_index > raft_log.last_index or raft_log.term_at(required_index) != self.committed[required_index].term:
            raise Violation(
                f"leader completeness: {name} leads in term {term} without entry {required_index} "
                f"of term {self.committed[required_index].term}, which was committed before"
            )

    # -- commits and states --------------------------------------------------------------------------------------------------

    def commits(self, name: str, term: int, in_force: Sequence[Membership], entry: LogEntry) -> None:
        """Record a commit. The entry must be durable on a majority of at least one of the memberships `in_force`."""
        recorded = self.committed.get(entry.index)
        if recorded is not None:
            if recorded != entry:
                raise Violation(
                    f"state-machine safety: {name} has entry {entry.index} of term {entry.term} committed, others that of "
                    f"term {recorded.term}"
                )
            return
        if not any(self._is_safe(entry, membership) for membership in in_force):
            voters = sorted({voter for membership in in_force for voter in membership.voters})
            raise Violation(
                f"durability: {name} commits entry {entry.index} of term {entry.term}, which of {voters} only "
                f"{[voter for voter in voters if self._has(voter, entry)]} have on their disks"
            )
        self.committed[entry.index] = entry
        self.committed_in.append((entry.index, term))

    def _is_safe(self, entry: LogEntry, membership: Membership) -> bool:
        return sum(self._has(voter, entry) for voter in membership.voters) >= membership.quorum

    def _has(self, voter: str, entry: LogEntry) -> bool:
        shadows = [self.shadows[voter]] if voter in self.shadows else []
        shadows += [shadow for name, shadow in self.lost if name == voter]
        return any(shadow.holds(entry.index, entry.term) for shadow in shadows)

    def applies(self, name: str, index: int, digest: bytes, effect: Command | None, answer: Value | None) -> None:
        if self.digests.setdefault(index, digest) != digest:
            raise Violation(f"state-machine safety: {name} has another state after entry {index} than others")
        if effect is not None and answer is not None:
            outcome = self.effects.setdefault((effect.session, effect.seq), (index, answer))
            if outcome != (index, answer):
                raise Violation(
                    f"exactly once: command {effect.seq} of session {effect.session} took effect at {outcome[0]} and at {index}"
                )

    def acknowledged(self, command: Command, answer: Value) -> None:
        outcome = self.effects.get((command.session, command.seq))
        if outcome is None or outcome[1] != answer:
            raise Violation(
                f"acknowledgements: command {command.seq} of session {command.session} was answered with {answer!r}, what it "
                f"did is {outcome}"
            )
