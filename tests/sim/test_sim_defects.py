"""The simulator detects defects: each deliberately broken node (a mutant) is caught within a few seeds or by a scenario.

Each mutant makes one known mistake of Raft implementations. If one survives, the invariant checks or the faults have become too
weak.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

import pytest

from keelfs.raft import membership as members
from keelfs.raft.consensus.messages import Append, AppendReply, ImagePiece, Message
from keelfs.raft.consensus.node import RaftNode
from keelfs.raft.consensus.upstream import LEADER
from keelfs.raft.errors import ReplicationError
from keelfs.raft.log.hard_state import HardState
from keelfs.raft.log.raft_log import RaftLog
from tests.sim.hazards import deposed_leader_gets_image, figure_8, started
from tests.sim.kv import Machine, Op
from tests.sim.run import run_seed
from tests.sim.world import Violation

SEEDS = 200


@pytest.fixture(autouse=True)
def quiet() -> Iterator[None]:
    logging.disable()
    yield
    logging.disable(logging.NOTSET)


class NeverSyncs(RaftLog):
    """Reports every entry as durable, but writes nothing."""

    @property
    def durable_index(self) -> int:
        return self.last_index

    @property
    def dirty(self) -> bool:
        return False


class ForgetsVotes(RaftLog):
    """Keeps its term and vote only in memory."""

    def save_vote(self, term: int, voted_for: str) -> None:
        self._hard_state.state = HardState(term, voted_for)


class ChangesVotes(RaftLog):
    def save_vote(self, term: int, voted_for: str) -> None:
        self._hard_state.save(HardState(term, voted_for))


class VotesTwice(RaftNode):
    @property
    def voted_for(self) -> str:
        return ""


class VotesForAnyLog(RaftNode):
    def _is_up_to_date(self, last_index: int, last_term: int) -> bool:
        return True


class CommitsByCounting(RaftNode):
    """Also commits entries of earlier terms by counting replicas (figure 8 of the Raft paper)."""

    def _advance_commit(self) -> None:
        matches = sorted(
            self.raft_log.durable_index if name == self.name else self.peers[name].match for name in self.members.voters
        )
        index = matches[len(matches) - self.members.quorum]
        if index > self.commit_index:
            self.commit_index = index


class AnswersBeforeItSyncs(RaftNode):
    def sync(self) -> ReplicationError | None:
        self._send_replies()
        return super().sync()


class CountsRepliesOfOldTerms(RaftNode):
    def receive(self, sender: str, message: Message) -> None:
        super().receive(sender, replace(message, term=self.term) if isinstance(message, AppendReply) else message)


class TruncatesMatchingEntries(RaftNode):
    def _append_from_leader(self, message: Append) -> int | None:
        raft_log, prev = self.raft_log, message.prev_index
        if message.entries and raft_log.base_index <= prev < raft_log.last_index:
            raft_log.truncate_after(prev)
        return super()._append_from_leader(message)


class CommitsOnImagePieces(RaftNode):
    def receive(self, sender: str, message: Message) -> None:
        if isinstance(message, ImagePiece):
            self.commit_index = max(self.commit_index, min(message.index, self.raft_log.last_index))
        super().receive(sender, message)


class ReadsWithoutQuorum(RaftNode):
    def read(self, token: object) -> None:
        self.events.read_ready(token, self.commit_index)


class OverlapsMembershipChanges(RaftNode):
    def _require_settled(self) -> None:
        pass


class ForgetsSessions(Machine):
    remembers_sessions = False


CRASHES = ("the leader dies", "all nodes die", "a node dies")
MUTANTS: dict[str, tuple[dict[str, Any], Sequence[str]]] = {
    "never syncs": ({"raft_log_class": NeverSyncs}, ()),
    "forgets votes": ({"raft_log_class": ForgetsVotes}, (*CRASHES, "a partition")),
    "votes twice": ({"raft_log_class": ChangesVotes, "node_class": VotesTwice}, ("the leader is cut off", "a partition")),
    "votes for any log": ({"node_class": VotesForAnyLog}, ("the leader is cut off", "a partition", "a process is stopped")),
    "answers before it syncs": ({"node_class": AnswersBeforeItSyncs}, ("power is lost during a write",)),
    "cuts what matches": ({"node_class": TruncatesMatchingEntries}, ()),
    "reads without asking": ({"node_class": ReadsWithoutQuorum}, ()),
    "forgets sessions": ({"machine_class": ForgetsSessions}, ()),
}


@pytest.mark.full
@pytest.mark.parametrize("name", MUTANTS)
def test_random_simulations_catch_each_planted_raft_defect(name: str) -> None:
    classes, only = MUTANTS[name]
    for seed in range(SEEDS):
        outcome = run_seed(seed, only=only, **classes)
        if outcome.failure:
            print(f"seed {seed}: {outcome.failure}")
            return
    pytest.fail(f"a node that {name} went through {SEEDS} seeds")


def test_the_figure_8_scenario_catches_a_leader_that_commits_old_terms_by_counting() -> None:
    with pytest.raises(Violation, match=r"leader completeness|state-machine safety|stops although"):
        figure_8(started(5, node_class=CommitsByCounting))


def test_a_scenario_catches_counting_append_replies_from_old_terms() -> None:
    cluster = started(3, node_class=CountsRepliesOfOldTerms)
    n1 = cluster.process("n1")
    late: list[AppendReply] = []

    def watch(sender: str, receiver: str, message: Any) -> bool:
        if (sender, receiver) == ("n2", "n1") and hasattr(message, "match"):
            late.append(message)
        return True

    cluster.network.partition(["n1", "n2"], ["n3"])
    cluster.network.watch = watch
    n1.node._advance_commit = lambda: None  # type: ignore[method-assign]  # its acknowledgements are late
    for seq in range(1, 5):
        cluster.ask("n1", Op("append", "list0", f"old {seq}"), 90, seq)
    cluster.world.run_until(cluster.world.now + 0.3)
    del n1.node._advance_commit
    cluster["n2"].crash("kill")
    cluster["n1"].crash("kill")
    cluster.network.watch = lambda *_: True
    cluster.network.heal()
    cluster["n2"].unplugged = True
    cluster["n1"].start()
    cluster.elect("n1", 30)
    cluster.network.partition(["n1"], ["n2"], ["n3"])
    for seq in range(1, 3):
        cluster.ask("n1", Op("append", "list0", f"new {seq}"), 91, seq)
    cluster.world.run_until(cluster.world.now + 0.05)
    ahead = replace(late[-1], match=cluster.process("n1").raft_log.last_index)
    cluster.process("n1").on_message("n2", ahead)
    with pytest.raises(Violation, match="durability"):
        cluster.world.run_until(cluster.world.now + 0.1)


def test_a_scenario_catches_advancing_the_commit_index_on_image_pieces() -> None:
    with pytest.raises(Violation, match=r"durability|state-machine safety"):
        deposed_leader_gets_image(started(node_class=CommitsOnImagePieces))


def test_the_simulator_catches_a_node_that_allows_overlapping_membership_changes() -> None:
    """The partitioned n1 and n2 remove the other three nodes one by one, and so become a majority of the remaining members."""
    cluster = started(5, node_class=OverlapsMembershipChanges)
    cluster.network.partition(["n1", "n2"], ["n3", "n4", "n5"])
    for name in ("n3", "n4", "n5"):
        cluster.admin.change(lambda membership, name=name: members.remove(membership, name), force=True)  # type: ignore[misc]
    with pytest.raises(Violation, match="leader completeness"):
        cluster.elect("n3", 30)


def test_the_real_node_passes_the_scenario_of_overlapping_membership_changes() -> None:
    """The control for the previous test: it shows that the mutant causes the violation, and not the scenario."""
    cluster = started(5)
    cluster.network.partition(["n1", "n2"], ["n3", "n4", "n5"])
    for name in ("n3", "n4", "n5"):
        cluster.admin.change(lambda membership, name=name: members.remove(membership, name), force=True)  # type: ignore[misc]
    cluster.elect("n3", 30)
    cluster.call(Op("add", "n1", "1"))
    cluster.heal_and_settle()
    leader = cluster.leader()
    assert leader is not None
    assert leader.node.role == LEADER
