"""Linearizable reads without a log entry (Raft thesis 6.4): raft/consensus/reads.py, and a node as leader or follower."""

from __future__ import annotations

import pytest

from keelfs.raft.consensus.messages import Append, AppendReply, ReadIndex, ReadIndexReply
from keelfs.raft.consensus.reads import ROUNDS_MAX, Reads
from keelfs.raft.errors import NotLeader
from tests.unit.raft.node_harness import TIMING, UNBATCHED, Lab, following, leading

# -- rounds ----------------------------------------------------------------------------------------------------------------


def test_waiting_reads_share_a_round_and_later_reads_join_the_next() -> None:
    reads = Reads()
    reads.waiting += ["a", "b"]
    reads.begin(1, 10)
    reads.waiting.append("c")
    reads.begin(2, 12)
    assert [(round_.tokens, round_.index) for round_ in reads.confirmed(1)] == [(["a", "b"], 10)]
    assert reads.confirmed(1) == []
    assert [round_.tokens for round_ in reads.confirmed(7)] == [["c"]]
    assert reads.drop() == []


def test_the_number_of_read_rounds_in_flight_is_bounded() -> None:
    reads = Reads()
    number = 0
    for _ in range(20):
        reads.waiting.append("a")
        if reads.wants_round:
            number += 1
            reads.begin(number, 1)
    assert number == ROUNDS_MAX
    assert len(reads.waiting) == 20 - ROUNDS_MAX
    reads.confirmed(1)
    assert reads.wants_round


def test_dropping_pending_reads_returns_each_read_once() -> None:
    reads = Reads()
    reads.waiting.append("a")
    reads.begin(1, 1)
    reads.waiting.append("b")
    assert reads.drop() == ["a", "b"]
    assert reads.drop() == []
    assert reads.confirmed(9) == []


# -- at the leader ---------------------------------------------------------------------------------------------------------


def test_6_4_a_read_waits_for_a_round_that_began_after_it() -> None:
    lab = leading(1)
    lab.node.read("read")
    lab.receive("n2", AppendReply(lab.node.term, True, 2, lab.node.round))  # a reply to the previous round
    assert "read" not in lab.events.results
    assert lab.last(Append, "n2").round == lab.node.round  # sent at once, without waiting for a heartbeat
    lab.ack("n2", round_=lab.node.round - 1)
    assert "read" not in lab.events.results
    lab.ack("n2")
    assert lab.events.results["read"] == 2


def test_6_4_a_round_needs_a_majority_of_voters() -> None:
    lab = leading(1, voters="n1 n2 n3 n4 n5", learners="n6")
    lab.node.read("read")
    lab.flush()
    lab.ack("n2", "n6")
    lab.ack("n2")
    assert "read" not in lab.events.results
    lab.receive("n3", AppendReply(lab.node.term - 1, True, 2, lab.node.round))
    lab.receive("n9", AppendReply(lab.node.term, True, 2, lab.node.round))
    assert "read" not in lab.events.results
    lab.receive("n5", AppendReply(lab.node.term, False, 0, lab.node.round))  # a refusal also confirms the leadership
    assert lab.events.results["read"] == 2


def test_6_4_a_reply_for_a_future_round_confirms_no_read() -> None:
    lab = leading(1)
    lab.receive("n2", AppendReply(lab.node.term, True, 2, 1 << 40))
    lab.node.read("read")
    lab.flush()
    assert "read" not in lab.events.results


def test_6_4_no_read_before_an_entry_of_the_current_term_is_committed() -> None:
    lab = Lab(1, 1)
    term = lab.elect()
    lab.node.read("read")
    lab.flush()
    lab.receive("n2", AppendReply(term, True, 2, 5))
    assert "read" not in lab.events.results
    lab.ack("n2")  # this commits the no-op, and the round begins in the same flush
    lab.ack("n3")
    assert lab.events.results["read"] == 3


def test_6_4_the_read_index_is_the_commit_index_at_the_start_of_the_round() -> None:
    lab = Lab(1)
    term = lab.lead()
    lab.node.propose(b"x", "write")
    lab.flush()
    lab.receive("n2", AppendReply(term, True, 3, 0), flush=False)
    lab.node.read("read")  # a majority has the write, but no flush has advanced the commit index yet
    lab.flush()
    lab.ack("n3")
    assert lab.events.results["read"] == 3


def test_6_4_a_deposed_leader_rejects_each_pending_read_once() -> None:
    lab = Lab(1)
    term = lab.lead()
    lab.node.read("in a round")
    lab.flush()
    lab.node.read("waiting")
    lab.receive("n3", ReadIndex(term, 77), flush=False)
    lab.receive("n2", Append(term + 1, 0, 0, 0, 0))
    assert all(isinstance(lab.events.results[token], NotLeader) for token in ("in a round", "waiting"))
    assert lab.last(ReadIndexReply, "n3").index == 0
    lab.receive("n3", AppendReply(term, True, 2, 9))
    assert set(lab.events.answers.values()) == {1}


def test_a_single_node_confirms_reads_by_itself() -> None:
    lab = Lab(1, voters="n1")
    lab.node.tick()
    lab.flush()
    lab.node.read("read")
    lab.flush()
    assert lab.events.results["read"] == 2


def test_a_follower_that_needs_an_image_also_confirms_read_rounds() -> None:
    """One of three nodes is down, so the read depends on the follower that is receiving a state image."""
    lab = Lab(1, 1, base=(100, 1), applied=100)
    term = lab.elect()
    lab.ack("n2")
    lab.receive("n3", AppendReply(term, False, 5, 0))
    assert lab.node.peers["n3"].next == 6
    lab.sent.clear()
    lab.node.read("read")
    lab.flush()
    assert lab.last(Append, "n3") == Append(term, 0, 0, 103, lab.node.round)
    lab.ack("n3", match=5)
    assert lab.events.results["read"] == 103


# -- at a follower ---------------------------------------------------------------------------------------------------------


def test_6_4_a_follower_gets_the_read_index_from_its_leader() -> None:
    lab = following(1)
    lab.node.read("read")
    request = lab.last(ReadIndex, "n2")
    lab.receive("n2", ReadIndexReply(1, request.id + 1, 9))
    assert "read" not in lab.events.results
    lab.receive("n2", ReadIndexReply(1, request.id, 9))
    assert lab.events.results["read"] == 9
    lab.receive("n2", ReadIndexReply(1, request.id, 9))
    assert lab.events.answers["read"] == 1


def test_6_4_read_index_ids_are_not_reused_after_a_restart() -> None:
    """A late reply to the previous process may predate a write that the new process's reader already knows of."""
    lab = following(1)
    ids = []
    for _ in range(20):
        lab.node.read("read")
        ids.append(lab.last(ReadIndex, "n2").id)
        lab.restart()
        lab.follow("n2", 1)
    assert len(set(ids)) == 20
    assert max(ids) < 1 << 62


@pytest.mark.parametrize(
    "failure", ["no leader", "not connected", "it does not know", "it breaks off", "too late", "another leads"]
)
def test_a_read_that_a_follower_cannot_serve_is_rejected_once(failure: str) -> None:
    lab = Lab(1)
    if failure != "no leader":
        lab.follow("n2", 1)
    if failure == "not connected":
        lab.node.disconnected("n2")
    lab.node.read("read")
    if failure == "it does not know":
        lab.receive("n2", ReadIndexReply(1, lab.last(ReadIndex).id, 0))
    elif failure == "it breaks off":
        lab.node.disconnected("n2")
    elif failure == "too late":
        lab.pass_time(TIMING.read_s - 0.1, lambda: lab.receive("n2", lab.heartbeat(1), flush=False))
        assert "read" not in lab.events.results
        lab.pass_time(0.2)
    elif failure == "another leads":
        lab.receive("n3", lab.heartbeat(5))
        lab.pass_time(TIMING.heartbeat_s)
    assert isinstance(lab.events.results["read"], NotLeader)
    lab.pass_time(5)
    for request in lab.all(ReadIndex):
        lab.receive("n2", ReadIndexReply(1, request.id, 9))
    assert lab.events.answers["read"] == 1


def test_a_leader_answers_a_read_index_request_after_a_confirmed_round() -> None:
    lab = Lab(1)
    term = lab.lead()
    lab.node.propose(b"x", "write")
    lab.flush()
    lab.ack("n2")
    lab.ack("n3", match=3)
    lab.sent.clear()
    lab.receive("n3", ReadIndex(term, 77))
    assert lab.all(ReadIndexReply) == []
    lab.ack("n2")
    assert lab.last(ReadIndexReply, "n3") == ReadIndexReply(term, 77, 3)
    assert lab.last(Append, "n3").commit == 3


def test_a_read_index_reply_is_followed_by_the_commit_index_if_it_is_unsent() -> None:
    """Otherwise the follower could not apply up to the read index until the next heartbeat."""
    lab = Lab(1, flow=UNBATCHED)
    term = lab.lead()
    lab.receive("n3", ReadIndex(term, 77), flush=False)
    lab.flush()
    lab.node.propose(b"x", "write")
    lab.flush()
    lab.receive("n2", AppendReply(term, True, 3, 0))  # commits the write without notifying n3
    lab.receive("n3", ReadIndex(term, 78))
    lab.sent.clear()
    lab.node.peers["n3"].commit_sent = 2
    lab.ack("n2")
    assert [type(message) for name, message in lab.sent if name == "n3"][-2:] == [ReadIndexReply, Append]


def test_a_follower_refuses_a_read_index_request() -> None:
    lab = following(1)
    assert lab.ask("n3", ReadIndex(1, 5), ReadIndexReply) == ReadIndexReply(1, 5, 0)
