"""Digests of the whole state: finding the nodes that differ from a majority, the node's reaction, and a quarantined disk."""

from __future__ import annotations

import pytest

from keelfs.raft.consensus.messages import DivergenceNotice, StateReport
from keelfs.raft.consensus.state_reports import MARKERS_MAX, StateReports
from keelfs.raft.errors import LogCorrupt, StateWrong
from keelfs.raft.offline import diverged
from tests.kit.servers.faulty_disk import FaultyDisk
from tests.unit.raft.node_harness import Lab, leading

THREE = frozenset({"n1", "n2", "n3"})


def reported(**digests: bytes) -> StateReports:
    reports = StateReports()
    for name, digest in digests.items():
        reports.report(name, 7, digest)
    return reports


@pytest.mark.parametrize(
    ("digests", "voters", "wrong"),
    [
        ({"n1": b"a"}, THREE, ""),
        ({"n1": b"a", "n2": b"b"}, THREE, ""),  # neither digest has a majority
        ({"n1": b"a", "n2": b"b", "n3": b"c"}, THREE, ""),
        ({"n1": b"a", "n2": b"a"}, THREE, ""),
        ({"n1": b"a", "n2": b"a", "n3": b"b"}, THREE, "n3"),
        ({"n1": b"b", "n2": b"a", "n3": b"a"}, THREE, "n1"),
        ({"n1": b"a", "n2": b"a", "n4": b"b"}, THREE, "n4"),  # a learner can be wrong
        ({"n1": b"a", "n4": b"a", "n5": b"a", "n2": b"b"}, THREE, ""),  # learners do not count toward the majority
        ({"n1": b"a", "n2": b"b"}, frozenset({"n1", "n2"}), ""),
        ({"n1": b"a"}, frozenset({"n1"}), ""),
    ],
)
def test_nodes_that_differ_from_a_majority_of_voters_are_judged_wrong(
    digests: dict[str, bytes], voters: frozenset[str], wrong: str
) -> None:
    assert reported(**digests).judge(7, voters) == frozenset(wrong.split())


def test_state_reports_are_kept_only_for_recent_indexes_and_are_never_overwritten() -> None:
    reports = StateReports()
    for index in range(1, 3 * MARKERS_MAX):
        reports.report("n1", index, b"a")
        reports.report("n1", index, b"b")
    assert [index for index in range(3 * MARKERS_MAX) if reports.at(index)] == list(range(2 * MARKERS_MAX, 3 * MARKERS_MAX))
    assert reports.at(2 * MARKERS_MAX) == {"n1": b"a"}
    reports.forget("n1")
    assert reports.at(2 * MARKERS_MAX) == {}


# -- the node --------------------------------------------------------------------------------------------------------------


def leader() -> Lab:
    lab = leading(1)
    lab.apply_all()
    return lab


def test_a_follower_sends_its_state_report_to_the_leader() -> None:
    lab = Lab(1, 1)
    lab.follow("n2", 1, commit=2)
    lab.node.report_state(2, b"whole")
    assert lab.all(StateReport) == [StateReport(1, 2, b"whole")]
    assert [name for name, message in lab.sent if isinstance(message, StateReport)] == ["n2"]


def test_the_leader_notifies_an_outvoted_follower_even_if_it_reported_first() -> None:
    lab = leader()
    lab.receive("n2", StateReport(lab.node.term, 2, b"wrong"))
    lab.receive("n3", StateReport(lab.node.term, 2, b"right"))
    assert lab.all(DivergenceNotice) == []
    lab.node.report_state(2, b"right")
    assert [(name, message) for name, message in lab.sent if isinstance(message, DivergenceNotice)] == [
        ("n2", DivergenceNotice(2, 2))
    ]
    assert not lab.events.halts


def test_a_leader_whose_own_state_is_wrong_stops() -> None:
    lab = leader()
    lab.node.report_state(2, b"wrong")
    lab.receive("n2", StateReport(lab.node.term, 2, b"right"))
    lab.receive("n3", StateReport(lab.node.term, 2, b"right"))
    (error,) = lab.events.halts
    assert isinstance(error, StateWrong)
    assert "entry 2" in str(error)


def test_reports_from_non_members_old_terms_or_uncommitted_indexes_are_ignored() -> None:
    lab = leader()
    lab.node.report_state(2, b"right")
    lab.receive("n2", StateReport(lab.node.term - 1, 2, b"wrong"))
    lab.receive("n9", StateReport(lab.node.term, 2, b"wrong"))
    lab.receive("n3", StateReport(lab.node.term, 99, b"wrong"))
    assert lab.node.state_reports.at(2) == {"n1": b"right"}
    assert lab.node.state_reports.at(99) == {}


# -- the disk --------------------------------------------------------------------------------------------------------------


def test_a_disk_marked_as_diverged_is_refused_with_the_reason_and_advice() -> None:
    disk = FaultyDisk()
    disk.make_directory("/node")
    diverged.require_unmarked(disk, "/node")
    diverged.mark(disk, "/node", "a majority has another state than this node at entry 7")
    with pytest.raises(
        LogCorrupt, match=r"/node/diverged says: .* at entry 7\. The data on this disk is wrong; remove this node"
    ):
        diverged.require_unmarked(disk, "/node")
