"""Which node is wrong when states differ: raft/consensus/agreement.py, and the node's reaction."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keelfs.raft import membership as members
from keelfs.raft.consensus.agreement import DIGESTS_MAX, MISMATCHES_MAX, Agreement, DigestVerdict
from keelfs.raft.consensus.messages import AppendReply, DivergenceNotice
from keelfs.raft.errors import Diverged
from tests.unit.raft.node_harness import Lab, digest, leading
from tests.unit.raft.raft_log_harness import member

THREE = frozenset({"n1", "n2", "n3"})
FIVE = frozenset({"n1", "n2", "n3", "n4", "n5"})


def right(index: int) -> bytes:
    return b"right %d" % index


def wrong(index: int) -> bytes:
    return b"wrong %d" % index


def agreement_up_to(newest: int) -> Agreement:
    """Return an `Agreement` whose own node has the right digests up to index `newest`."""
    agreement = Agreement()
    for index in range(1, newest + 1):
        agreement.record(index, right(index))
    return agreement


def test_no_node_is_judged_diverged_while_all_digests_match() -> None:
    agreement = agreement_up_to(20)
    assert agreement.newest == (20, right(20))
    for index in (3, 7, 20):
        assert agreement.report("n2", index, right(index)) == 0
    assert agreement.judge("n1", THREE) is None


def test_a_differing_node_is_judged_wrong_once_a_majority_agrees() -> None:
    agreement = agreement_up_to(20)
    assert agreement.report("n2", 10, wrong(10)) == 10
    assert agreement.judge("n1", THREE) is None  # one against one
    agreement.report("n3", 5, right(5))
    assert agreement.judge("n1", THREE) is None  # n3 may have diverged after index 5
    agreement.report("n3", 15, right(15))  # a match at index 15 implies a match at index 10
    assert agreement.judge("n1", THREE) == DigestVerdict(10, frozenset({"n2"}))


def test_the_shared_index_is_the_highest_on_which_a_majority_agrees() -> None:
    agreement = agreement_up_to(20)
    assert agreement.shared_index(frozenset({"n1"})) == 20
    assert agreement.shared_index(THREE) == 0
    agreement.report("n2", 10, wrong(10))
    assert agreement.shared_index(THREE) == 0
    agreement.report("n3", 15, right(15))
    assert agreement.shared_index(THREE) == 15
    assert agreement.shared_index(FIVE) == 0
    agreement.report("n4", 12, right(12))
    agreement.report("learner", 20, right(20))
    assert agreement.shared_index(FIVE) == 12


def test_a_node_detects_its_own_divergence_even_if_peers_report_different_indexes() -> None:
    agreement = agreement_up_to(20)
    for index in (8, 11, 14):
        agreement.report("n2", index, wrong(index))
    for index in (9, 12, 14):
        assert agreement.report("n3", index, wrong(index)) == 9
    assert agreement.judge("n1", THREE) == DigestVerdict(8, frozenset({"n1"}))


@pytest.mark.parametrize(
    ("reports", "voters", "expected"),
    [
        ({"n2": wrong, "n3": wrong}, THREE, {"n1"}),
        ({"n2": wrong, "n3": lambda _: b"a third state"}, THREE, None),
        ({"n2": wrong, "n3": right, "n4": right}, FIVE, {"n2"}),
        ({"n2": wrong, "n3": wrong, "n4": right}, FIVE, None),
        ({"n2": wrong, "n3": wrong, "n4": right, "n5": right}, FIVE, {"n2", "n3"}),
        ({"n2": wrong, "n3": wrong, "n4": wrong, "n5": right}, FIVE, {"n1", "n5"}),
        ({"n2": wrong}, frozenset({"n1", "n2"}), None),
        ({"n9": wrong, "n2": right}, THREE, {"n9"}),  # a learner can be judged wrong, but has no vote
        ({"n8": wrong, "n9": wrong}, THREE, None),
        ({"n9": wrong}, frozenset({"n1"}), {"n9"}),
        ({"n9": wrong}, frozenset({"n2"}), None),
    ],
)
def test_a_majority_of_voters_decides_which_digest_is_wrong(
    reports: dict[str, object], voters: frozenset[str], expected: set[str] | None
) -> None:
    agreement = agreement_up_to(20)
    for name, digest_at in reports.items():
        agreement.report(name, 10, digest_at(10))  # type: ignore[operator]
    assert agreement.judge("n1", voters) == (None if expected is None else DigestVerdict(10, frozenset(expected)))


def test_a_digest_report_for_a_future_index_is_compared_once_the_node_reaches_that_index() -> None:
    agreement = agreement_up_to(5)
    assert agreement.report("n2", 8, wrong(8)) == 0
    assert agreement.report("n2", 9, wrong(9)) == 0
    for index in (6, 7, 8):
        agreement.record(index, right(index))
    assert agreement.report("n2", 10, wrong(10)) == 8


def test_the_reports_of_a_forgotten_node_no_longer_count() -> None:
    agreement = agreement_up_to(20)
    agreement.report("n2", 10, wrong(10))
    agreement.report("n3", 15, right(15))
    agreement.forget("n3")
    assert agreement.judge("n1", THREE) is None
    agreement.report("n3", 15, right(15))
    agreement.forget("n2")
    assert agreement.judge("n1", THREE) is None


def test_restarting_from_a_new_state_discards_earlier_digests() -> None:
    agreement = agreement_up_to(20)
    agreement.report("n2", 10, wrong(10))
    agreement.restart(50, right(50))
    assert agreement.newest == (50, right(50))
    assert agreement.report("n2", 20, wrong(20)) == 0  # digests from before the restart are unknown
    assert agreement.report("n2", 50, right(50)) == 0


def test_the_number_of_stored_digests_is_bounded() -> None:
    agreement = agreement_up_to(DIGESTS_MAX * 2)
    assert agreement.report("n2", 1, wrong(1)) == 0  # too old to compare
    for index in range(DIGESTS_MAX * 2 + 1, DIGESTS_MAX * 4):
        agreement.report("n2", index, right(index))
    for index in range(DIGESTS_MAX + 1, DIGESTS_MAX * 2):
        agreement.report("n3", index, wrong(index))
    sizes = [len(agreement._own), len(agreement._reported["n2"].ahead), len(agreement._reported["n3"].differing)]
    assert sizes == [DIGESTS_MAX, DIGESTS_MAX, MISMATCHES_MAX]


@pytest.mark.full
@given(
    st.dictionaries(st.sampled_from(["n2", "n3", "n4", "n5"]), st.integers(1, 40), max_size=2),
    st.lists(st.tuples(st.sampled_from(["n2", "n3", "n4", "n5"]), st.integers(1, 40)), max_size=80),
)
def test_the_digest_check_blames_no_correct_node_while_a_majority_is_correct(
    broken: dict[str, int], reports: list[tuple[str, int]]
) -> None:
    """At most two of five nodes diverge, each permanently from some index on."""
    agreement = agreement_up_to(30)
    for name, index in reports:
        is_wrong = index >= broken.get(name, 1000)
        agreement.report(name, index, b"%s %d" % (name.encode(), index) if is_wrong else right(index))
        verdict = agreement.judge("n1", FIVE)
        assert verdict is None or verdict.wrong <= broken.keys()


# -- the node --------------------------------------------------------------------------------------------------------------


def leader() -> Lab:
    lab = leading(1)
    lab.apply_all()
    return lab


def report(lab: Lab, name: str, index: int, reported_digest: bytes) -> None:
    lab.receive(name, AppendReply(lab.node.term, True, lab.raft_log.last_index, 0, index, reported_digest))


def test_a_follower_reports_its_newest_digest_with_every_acknowledgement() -> None:
    lab = Lab(1, 1)
    lab.follow("n2", 1, commit=2)
    assert lab.ask("n2", lab.heartbeat(1), AppendReply).point == 0
    lab.apply_all()
    reply = lab.ask("n2", lab.heartbeat(1), AppendReply)
    assert (reply.point, reply.digest) == (2, digest(2))


def test_the_leader_sends_a_divergence_notice_to_a_diverged_follower() -> None:
    lab = leader()
    report(lab, "n2", 2, b"another")
    assert lab.all(DivergenceNotice) == []
    report(lab, "n3", 2, digest(2))
    report(lab, "n2", 2, b"another")
    assert [(name, message) for name, message in lab.sent if isinstance(message, DivergenceNotice)] == [
        ("n2", DivergenceNotice(2, 2))
    ]
    assert not lab.events.halts


def test_a_diverged_leader_halts() -> None:
    lab = leader()
    report(lab, "n2", 2, b"another")
    report(lab, "n3", 2, b"another")
    (error,) = lab.events.halts
    assert isinstance(error, Diverged)
    assert "entry 2" in str(error)


def test_a_follower_accepts_a_divergence_notice_only_from_its_current_leader() -> None:
    lab = Lab(1)
    lab.follow("n2", 4)
    lab.receive("n3", DivergenceNotice(4, 1))
    lab.receive("n2", DivergenceNotice(3, 1))
    assert not lab.events.halts
    lab.receive("n2", DivergenceNotice(4, 1))
    assert isinstance(lab.events.halts[0], Diverged)


def test_a_digest_report_for_an_uncommitted_index_is_ignored() -> None:
    lab = leader()
    report(lab, "n2", 1 << 60, b"another")
    report(lab, "n3", 0, b"another")
    assert lab.node.agreement._reported == {}


def test_a_node_re_added_with_a_new_disk_does_not_inherit_its_divergence() -> None:
    lab = leader()
    report(lab, "n2", 2, b"another")
    for change in (lambda current: members.remove(current, "n2"), lambda current: members.add(current, member("n2", 999))):
        lab.node.change(change, change)
        lab.ack("n3")  # n3 confirms the removal
        lab.ack("n3")
        assert lab.events.answers[change] == 1
    report(lab, "n3", 2, digest(2))
    report(lab, "n2", 2, digest(2))
    assert lab.all(DivergenceNotice) == []
