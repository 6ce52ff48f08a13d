"""Transfers the leadership from a node that is too slow to a fitter one.

Nodes are compared by their *strain*: their worst measured wait, as a percentage of the tolerated time (fitness.py).

Rules:
- Each voter probes the others once a second. A probe carries the sender's strain, and the replies measure the round trip to a
  majority. A node whose log hangs sends no probes, so it is never chosen as the successor.
- A node that has just started has no measurements yet. It qualifies as a successor only after it has been under the same load
  as the leader for a while.
- If the transfer fails, the leader steps down anyway, because its own fault may be what blocks the transfer.
- A node that has handed over keeps reporting its old strain for a while, in case the load of leading caused that strain.
- A node that is so strained that it would give up the leadership again lets the others run for election first.

One layer of the node, on top of replication.py. No guarantee depends on it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from keelfs.base.log import get_logger
from keelfs.base.retry import RetryPolicy
from keelfs.raft.consensus.elections import NEVER
from keelfs.raft.consensus.messages import Probe, ProbeReply
from keelfs.raft.consensus.replication import Replication
from keelfs.raft.consensus.upstream import LEADER
from keelfs.raft.fitness import MARGIN, SLOWEST, TOLERATED, RecentWaits, Wait, fitter

log = get_logger(__name__)

PROBE_S: Final = 1.0
_REPORT_S: Final = 4 * PROBE_S  # how long a reported strain stays valid
_DAY_S: Final = 86_400.0
_PENALTY: Final = RetryPolicy(60.0, _DAY_S, growth=10.0)


class _Report(NamedTuple):
    """A voter's newest probe."""

    probe: Probe
    at: float
    # How many samples this node had taken when the voter sent its first probe since starting. Only later samples can qualify
    # the voter as a successor.
    counts: Counter[Wait]


@dataclass(slots=True)
class FitnessState:
    """What a node knows about its own fitness and that of the other voters."""

    waits: RecentWaits = field(default_factory=RecentWaits)
    reports: dict[str, _Report] = field(default_factory=dict)  # by voter
    probe: int = 0  # the ID of the last probe sent
    probe_due_at: float = -NEVER
    probe_wait_s: Callable[[], float] | None = None  # returns the last probe's age; None once a majority has answered
    answered: set[str] = field(default_factory=set)
    resigned_term: int = 0
    resignations: int = 0
    penalty: int = 0  # the strain at the last resignation
    penalty_until: float = -NEVER
    may_resign: Callable[[], bool] = lambda: True  # False while the owner has entries to propose first


class Resignation(Replication):
    fitness: FitnessState

    def check_fitness(self, waiting_clock: Callable[[], float]) -> None:
        """Probe the other voters if a probe is due, and hand over the leadership if one of them is clearly fitter.

        Call it after each tick. `waiting_clock` must exclude this process's CPU time.
        """
        fitness, now = self.fitness, self._clock()
        if now < fitness.probe_due_at or self.stopped is not None or not self.is_voter or self._alone:
            return
        # If no majority has answered the previous probe, record its age now. Otherwise the slowest round trips would never be
        # sampled.
        self._end_probe()
        fitness.waits.sample()
        if self.role == LEADER and self._transfer_to is None:
            self._resign_if_unfit(now)
        began_s = waiting_clock()
        fitness.probe += 1
        fitness.probe_due_at = now + PROBE_S
        fitness.answered = {self.name}
        fitness.probe_wait_s = lambda: waiting_clock() - began_s
        probe = Probe(self.term, fitness.probe, self._strain())
        for voter in self._other_voters():
            self.send(voter, probe)

    def is_unfit(self, name: str) -> bool:
        """Whether the voter `name` is a poor choice as leader.

        That is the case if it has sent no recent probe, or if its strain is so much higher than this node's that it might
        transfer the leadership back.
        """
        strain = self._strains().get(name)
        return strain is None or strain > max(TOLERATED, self.fitness.waits.suspected() * MARGIN // 2)

    def _strain(self) -> int:
        fitness = self.fitness
        return max(fitness.waits.suspected(), fitness.penalty if self._clock() < fitness.penalty_until else 0)

    def _strains(self) -> dict[str, int]:
        """Return the strains that the other connected voters have recently reported, by name."""
        horizon = self._clock() - _REPORT_S
        reports = self.fitness.reports.items()
        voters = self.members.voters
        return {
            name: probe.strain
            for name, (probe, received_at, _) in reports
            if received_at > horizon and name in voters and self.is_connected(name)
        }

    def _on_probe(self, sender: str, message: Probe) -> None:
        if sender in self.members.voters:
            fitness, last = self.fitness, self.fitness.reports.get(sender)
            # Probe IDs start over when the sender restarts. It then has no samples and would look perfectly fit, so it has to
            # qualify again.
            counts = last.counts if last is not None and last.probe.id < message.id else fitness.waits.counts.copy()
            fitness.reports[sender] = _Report(message, self._clock(), counts)
        self.send(sender, ProbeReply(self.term, message.id))

    def _on_probe_reply(self, sender: str, message: ProbeReply) -> None:
        if message.id == self.fitness.probe:
            self.fitness.answered.add(sender)
            if self._is_majority(self.fitness.answered):
                self._end_probe()

    def _end_probe(self) -> None:
        fitness = self.fitness
        if fitness.probe_wait_s is not None:
            fitness.waits.record(Wait.MAJORITY, fitness.probe_wait_s())
            fitness.probe_wait_s = None

    def _resign_if_unfit(self, now: float) -> None:
        fitness = self.fitness
        strain, cause = fitness.waits.proven()
        match_min = max(self.commit_index - self.flow.promote_lag, self.noop_index)
        candidates = fitter(strain, self._strains(), self.members.quorum)
        tested = [name for name in candidates if fitness.waits.is_proven_since(fitness.reports[name].counts)]
        successor = self._best_voter(name for name in tested if self.peers[name].match >= match_min)
        if not successor or not fitness.may_resign():
            return
        # If a transfer has already failed in this term, step down and leave the choice to an ordinary election.
        if fitness.resigned_term == self.term:
            log.warning("this node steps down, because %s and no other node has taken over", cause.text)
            self._follow(self.term, None)
            return
        if now > fitness.penalty_until + _DAY_S:
            fitness.resignations = 0
        # Without the penalty, this node could look fit as soon as it stopped leading, and the leadership could rotate forever.
        fitness.penalty = min(strain, SLOWEST)
        fitness.penalty_until = now + _PENALTY.delay_s(fitness.resignations)
        fitness.resigned_term = self.term
        fitness.resignations += 1
        log.warning("this node hands the leadership over to %s, because %s; check its machine", successor, cause.text)
        self.transfer(successor, None)

    def _best_voter(self, among: Iterable[str]) -> str:
        """Return the voter in `among` that can take over soonest, preferably a fit one, or "" if none is connected."""
        candidates = {name: self.peers[name] for name in among if name in self.peers and self.is_connected(name)}
        applied_min, strains = self.commit_index - self.flow.transfer_lag, self._strains()

        def rank(name: str) -> tuple[bool, bool, int]:
            is_fit = not fitter(strains.get(name, 0), strains, quorum=0)
            return is_fit, candidates[name].has_applied(applied_min), candidates[name].match

        return max(candidates, key=rank, default="")

    def _become_leader(self) -> None:
        # Discard the old samples. An operator may have chosen this node after repairing it, and stale samples would make it
        # resign again.
        self.fitness.waits.clear()
        super()._become_leader()

    def _defers_election(self) -> bool:
        # A strained node defers for only one election timeout, because it may be the only node whose log is recent enough to
        # win.
        is_early = self.alone_s() <= self.timing.election_max_s + self.timing.heartbeat_s
        return super()._defers_election() or (is_early and bool(fitter(self._strain(), self._strains(), self.members.quorum)))

    def transfer(self, name: str, token: object) -> None:
        raise NotImplementedError
