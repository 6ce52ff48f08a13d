"""batching.py in a node: who gets entries and rounds at once, and that holding them back delays nobody for long."""

from __future__ import annotations

from math import inf

import pytest

from keelfs.raft.consensus.messages import Append, AppendReply, ReadIndex
from keelfs.raft.consensus.timing import Flow
from tests.unit.raft.node_harness import TIMING, Lab, leading


def write(lab: Lab, payload: bytes = b"x") -> list[str]:
    """Propose an entry; who is sent something."""
    lab.node.propose(payload, lab.raft_log.last_index + 1)
    return [name for name, _ in lab.flush()]


def read(lab: Lab) -> list[str]:
    lab.node.read("read")
    return [name for name, _ in lab.flush()]


def wait(lab: Lab, seconds: float) -> list[str]:
    """The node wants a flush in `seconds`; who is sent something then."""
    assert lab.node.flush_in() == pytest.approx(seconds)
    lab.now += seconds
    return [name for name, _ in lab.flush()]


@pytest.mark.parametrize(
    ("voters", "learners", "prompt"),
    [("n1 n2 n3", "", ["n2"]), ("n1 n2 n3 n4 n5", "", ["n2", "n3"]), ("n1 n3", "n2", ["n3"]), ("n1", "n2", [])],
)
def test_only_the_quorum_is_asked_at_once(voters: str, learners: str, prompt: list[str]) -> None:
    lab = leading(1, voters=voters, learners=learners)
    assert write(lab) == read(lab) == prompt
    lab.ack(*prompt)
    assert set(lab.told.results) == {3, "read"}


def test_the_others_get_one_message_when_the_batch_is_old() -> None:
    lab = leading(1)
    for _ in range(5):
        lab.ack(*write(lab))
    assert len({message.commit for message in lab.all(Append)}) == 1  # so n2 has applied none of them
    assert wait(lab, TIMING.batch_s) == ["n3"]
    assert (len(lab.last(Append).entries), lab.last(Append).commit) == (5, 7)
    assert lab.node.flush_in() == inf
    write(lab)
    assert lab.last(Append, "n2").commit == 7


def test_a_large_entry_and_one_after_a_pause_go_to_everybody() -> None:
    lab = leading(1)
    assert write(lab, bytes(Flow().batch_bytes)) == ["n2", "n3"]
    lab.now += TIMING.batch_s
    assert write(lab) == ["n2", "n3"]


@pytest.mark.parametrize("ask", [write, read])
def test_a_late_follower_is_replaced(ask) -> None:
    lab = leading(1)
    assert ask(lab) == ["n2"]
    assert wait(lab, TIMING.late_s) == ["n3"]
    lab.ack("n3")
    assert lab.told.results
    lab.ack("n2")
    assert ask(lab) == ["n3"]


def test_a_follower_that_refuses_entries_is_late_too() -> None:
    lab = leading(1)
    write(lab)
    lab.receive("n2", AppendReply(lab.node.term, False, 2, 0))
    assert wait(lab, TIMING.late_s) == ["n3"]


def test_a_follower_whose_connection_breaks_is_replaced_at_once() -> None:
    lab = leading(1)
    write(lab)
    lab.node.disconnected("n2")
    assert [name for name, _ in lab.flush()] == write(lab) == ["n3"]


def test_a_confirmed_round_needs_no_further_message() -> None:
    lab = leading(1)
    lab.ack(*read(lab))
    assert lab.node.flush_in() == inf


def test_a_follower_that_reads_gets_what_was_held_back() -> None:
    lab = leading(1)
    lab.ack(*write(lab))
    lab.receive("n3", ReadIndex(lab.node.term, 7))
    lab.ack("n2")
    assert (lab.last(Append, "n3").prev_index, lab.last(Append, "n3").commit) == (3, 3)


def test_the_next_leader_gets_what_was_held_back() -> None:
    lab = leading(1)
    lab.ack(*write(lab))
    lab.node.transfer("n3", "transfer")
    assert [name for name, _ in lab.flush()] == ["n3"]


def test_several_entries_are_in_flight_and_one_answer_commits_them() -> None:
    lab = leading(1)
    assert [write(lab) for _ in range(4)] == [["n2"]] * 4
    assert not lab.told.results
    lab.ack("n2")
    assert list(lab.told.results) == [3, 4, 5, 6]
