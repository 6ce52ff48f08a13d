"""A random walk through all inputs of a node checks that each token is answered exactly once.

A token identifies a caller's request to the node, such as a proposal or a read.

The walk plays all other nodes. It sends valid replies, invalid replies and replies from other terms. Finally, a leader of a
later term, whose log covers all indexes, contacts the node. After that, every token must have been answered.
"""

from __future__ import annotations

import random

import pytest

from keelfs.raft import membership as members
from keelfs.raft.consensus.messages import (
    Append,
    AppendReply,
    ImageOffer,
    ImagePiece,
    PreVoteReply,
    ReadIndexReply,
    TimeoutNow,
    Vote,
    VoteReply,
)
from keelfs.raft.consensus.node import ImageMeta
from keelfs.raft.consensus.timing import Flow
from keelfs.raft.consensus.upstream import LEADER
from keelfs.raft.errors import Stopped
from tests.kit.budget import Budget
from tests.kit.servers.faulty_disk import Fault
from tests.unit.raft.node_harness import Lab, item, membership_of
from tests.unit.raft.raft_log_harness import member

pytestmark = pytest.mark.full

STEPS = 120


class Walk:
    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        self.seed = seed
        self.lab = Lab(*[1] * rng.randrange(5), learners=rng.choice(["", "n4"]), flow=Flow(handed_entries=5), seed=seed)
        self.tokens: list[str] = []
        self.leaders: dict[int, str] = {}  # Raft allows one leader per term

    def token(self, kind: str) -> str:
        self.tokens.append(f"{kind} {len(self.tokens)}")
        return self.tokens[-1]

    def step(self) -> None:
        lab, rng = self.lab, self.rng
        node = lab.node
        other = rng.choice(lab.others)
        match rng.choice(
            ["propose"] * 4 + ["read"] * 2 + ["change", "transfer", "time", "time", "apply"] + ["ack"] * 4 + ["elect"] * 2
            + ["append", "term", "line", "answer", "full", "image"]
        ):  # fmt: skip
            case "propose":
                node.propose(b"x", self.token("write"))
            case "read":
                node.read(self.token("read"))
            case "change":
                transform = rng.choice([
                    lambda current: members.add(current, member("n9", rng.randrange(1000, 2000))),
                    lambda current: members.remove(current, "n9"),
                    lambda current: members.remove(current, other),
                    lambda current: members.promote(current, "n4"),
                ])  # fmt: skip
                node.change(transform, self.token("change"), force=rng.random() < 0.5)
            case "transfer":
                node.transfer(rng.choice(["", other]), self.token("transfer"))
            case "time":
                lab.pass_time(rng.choice([0.1, 0.5, 2.5]))
            case "apply":
                lab.apply_all()
            case "ack" if node.role == LEADER and rng.random() < 0.5:
                lab.flush()
                lab.ack(*lab.others)
            case "ack" if node.role == LEADER:
                match_ = rng.choice([lab.raft_log.last_index, rng.randrange(lab.raft_log.last_index + 2)])
                lab.receive(other, AppendReply(rng.choice([node.term, node.term - 1]), rng.random() < 0.8, match_, node.round))
            # A node that is installing an image cannot win: a majority has the image's entries, and would not vote for it.
            case "elect" if not node._installing:
                lab.receive(other, PreVoteReply(node.term + 1, True))
                lab.receive(other, VoteReply(node.term, True))
            case "append":
                self.append(node.term + rng.randrange(2))
            case "term":
                lab.receive(other, Vote(node.term + 1, 99, node.term, rng.random() < 0.5))
            case "line":
                rng.choice([node.connected, node.disconnected])(other)
            case "answer" if node._forwarded_reads:
                lab.receive(other, ReadIndexReply(node.term, rng.choice([*node._forwarded_reads]), rng.choice([0, 1])))
            case "full":
                lab.disk.plan(rng.randrange(1, 4), Fault.NO_SPACE)
            case "image":
                self.image()
            case _:
                lab.receive(other, TimeoutNow(node.term))
        if rng.random() < 0.7:
            node.flush()

    def append(self, term: int) -> None:
        """Deliver an `Append` from a plausible leader, which has all committed entries."""
        lab, rng = self.lab, self.rng
        node, raft_log = lab.node, lab.raft_log
        if node.role == LEADER and term == node.term:
            return
        leader = self.leaders.setdefault(term, node.leader if term == node.term and node.leader else rng.choice(lab.others))
        if leader == "n1" or term == node.term == raft_log.last_term:
            # The tested node leads this term, or already has entries from it, which made-up entries must not contradict.
            # The walk sends no entries of older terms either.
            return
        prev = rng.randrange(max(node.commit_index, raft_log.base_index), raft_log.last_index + 1)
        entries = tuple(item(prev + number, term) for number in range(1, rng.randrange(1, 4)))
        commit = rng.randrange(prev + len(entries) + 1) if term > raft_log.last_term else 0
        lab.receive(leader, Append(term, prev, raft_log.term_at(prev), commit, 0, entries), flush=rng.random() < 0.8)

    def image(self) -> None:
        lab = self.lab
        node = lab.node
        if node._installing:
            meta = lab.images.installs[-1]
            if self.rng.random() < 0.5:
                node.install_failed()
            else:
                node.installed(meta, membership_of("n1 n2 n3"), b"digest")
        elif node.leader not in (None, "n1"):
            meta = ImageMeta(lab.raft_log.last_index + 3, node.term, 2, b"checksum")
            lab.receive(node.leader, ImageOffer(node.term, meta.index, meta.term, 2, b"checksum"))
            lab.receive(node.leader, ImagePiece(node.term, meta.index, meta.term, 0, b"ab"))

    def end(self) -> None:
        lab = self.lab
        node = lab.node
        lab.disk.plan(0, Fault.NO_SPACE)
        if node._installing:
            node.install_failed()
        lab.apply_all()
        term = node.term + 5
        last, base = lab.raft_log.last_index, node.commit_index
        entries = tuple(item(index, term) for index in range(base + 1, last + 9))
        lab.receive("n2", Append(term, base, lab.raft_log.term_at(base), 0, 0, entries))
        lab.receive("n2", Append(term, last + 8, term, last + 8, 0))
        for _ in range(30):
            lab.apply_all()
        lab.pass_time(3.0, lambda: lab.receive("n2", Append(term, last + 8, term, last + 8, 0), flush=False))


def check_walk(seed: int) -> None:
    walk = Walk(seed)
    lab = walk.lab
    for _ in range(STEPS):
        walk.step()
        if [*map(type, lab.events.halts)] == [Stopped]:
            return  # the disk filled up during an irreversible step, so the replicator would fail the pending calls
        assert not lab.events.halts, (seed, lab.events.halts)
        assert max(lab.events.answers.values(), default=0) <= 1, seed
    walk.end()
    assert not lab.events.halts, (seed, lab.events.halts)
    pending = [token for token in walk.tokens if token not in lab.events.answers]
    assert pending == [], seed
    assert set(lab.events.answers.values()) <= {1}, seed
    indexes = lab.events.indexes
    assert indexes == sorted(set(indexes)), seed  # in order, each once


@pytest.mark.budget(full_s=10)
def test_every_request_to_a_raft_node_is_answered_exactly_once(budget: Budget) -> None:
    for seed in budget.seeds(1798846750):
        check_walk(seed)


def test_the_random_walk_reaches_every_kind_of_outcome() -> None:
    """A walk that never led, or never finished a write, would prove nothing."""
    results = []
    for seed in range(40):
        walk = Walk(seed)
        for _ in range(STEPS):
            walk.step()
        walk.end()
        results += [(token.split()[0], type(result).__name__) for token, result in walk.lab.events.results.items()]
    for expected in [
        ("write", "LogEntry"),
        ("write", "OutcomeUnknown"),
        ("write", "NotLeader"),
        ("read", "int"),
        ("read", "NotLeader"),
        ("change", "Membership"),
        ("change", "Refused"),
        ("transfer", "str"),
        ("transfer", "Refused"),
    ]:
        assert expected in results
