"""The `Membership` value and its four changes (raft/membership.py), and how a node applies them (Raft thesis, chapter 4)."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keelfs.raft import membership as members
from keelfs.raft.consensus.messages import Append, AppendReply, TimeoutNow
from keelfs.raft.consensus.timing import Flow
from keelfs.raft.consensus.upstream import FOLLOWER, LEADER
from keelfs.raft.errors import NotLeader, OutcomeUnknown, Refused
from keelfs.raft.log.record import MEMBERSHIP
from keelfs.raft.membership import MEMBERS_MAX, Member, Membership
from tests.kit.servers.faulty_disk import Fault
from tests.unit.raft.node_harness import Lab, following, leading, membership_of
from tests.unit.raft.raft_log_harness import change, member

# -- the value -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("voters", "quorum"), [("n1", 1), ("n1 n2", 2), ("n1 n2 n3", 2), ("n1 n2 n3 n4", 3), ("a b c d e", 3)])
def test_a_quorum_is_more_than_half(voters: str, quorum: int) -> None:
    assert membership_of(voters, "l1 l2 l3").quorum == quorum


def test_a_new_member_always_starts_as_a_learner() -> None:
    after = members.add(membership_of("n1"), member("n2", 7, voter=True))
    assert after.voters == {"n1"}
    assert members.promote(after, "n2").voters == {"n1", "n2"}
    assert members.remove(members.promote(after, "n2"), "n1").voters == {"n2"}


@pytest.mark.parametrize(
    "invalid_change",
    [
        lambda: members.add(membership_of("n1 n2"), member("n2", 7)),
        lambda: members.add(membership_of("n1 n2"), member("n3", 101)),  # the disk of n2
        lambda: members.add(membership_of("n1"), Member("n2", "x", "n1:1", "b:1", "c:1")),  # the address of n1
        lambda: members.add(membership_of("n1"), Member("N2", "x", "a:1", "b:1", "c:1")),
        lambda: members.add(membership_of("n1"), Member("n2", "x", "a", "b:1", "c:1")),
        lambda: members.add(membership_of("n1"), Member("n2", "x", "a:1", "b:1", "c" * 300 + ":1")),
        lambda: members.add(membership_of(" ".join(f"n{number}" for number in range(MEMBERS_MAX))), member("x", 7)),
        lambda: members.promote(membership_of("n1"), "n1"),
        lambda: members.promote(membership_of("n1"), "n2"),
        lambda: members.remove(membership_of("n1", "n2"), "n1"),
        lambda: members.remove(membership_of("n1"), "n2"),
        lambda: members.initial(Member("", "x", "a:1", "b:1", "c:1")),
    ],
)
def test_invalid_membership_changes_are_refused(invalid_change: Callable[[], Membership]) -> None:
    with pytest.raises(Refused):
        invalid_change()


@pytest.mark.parametrize("data", [b"\xff", members.encode(membership_of("n1")).replace(b"n1:1", b"n1-1")])
def test_decoding_an_invalid_membership_raises_value_error(data: bytes) -> None:
    with pytest.raises(ValueError):  # noqa: PT011 (the text is the library's)
        members.decode(data, 1)


_ROLES = st.dictionaries(st.sampled_from("abcdefghi"), st.booleans(), min_size=1, max_size=9)


@pytest.mark.full
@given(_ROLES, st.sampled_from("abcdefghi"), st.sampled_from(["add", "promote", "remove"]))
def test_4_1_majorities_before_and_after_a_change_share_a_node(roles: dict[str, bool], name: str, action: str) -> None:
    voters = " ".join(node for node, is_voter in roles.items() if is_voter)
    learners = " ".join(node for node, is_voter in roles.items() if not is_voter)
    before = membership_of(voters, learners)
    assert members.decode(members.encode(before), 0) == before
    try:
        after = {
            "add": partial(members.add, before, member(name, 999)),
            "promote": partial(members.promote, before, name),
            "remove": partial(members.remove, before, name),
        }[action]()
    except Refused:
        return
    assert len(before.voters ^ after.voters) <= 1
    union_size = len(before.voters | after.voters)
    assert not before.voters or before.quorum + after.quorum > union_size


# -- one node --------------------------------------------------------------------------------------------------------------


def add(name: str, number: int = 999) -> Callable[[Membership], Membership]:
    return lambda current: members.add(current, member(name, number))


def promote(name: str) -> Callable[[Membership], Membership]:
    return lambda current: members.promote(current, name)


def remove(name: str) -> Callable[[Membership], Membership]:
    return lambda current: members.remove(current, name)


def test_4_1_a_membership_change_takes_effect_as_soon_as_it_is_logged() -> None:
    lab = leading(1)
    lab.node.change(add("n4"), "change")
    lab.flush()
    assert "n4" in lab.node.members
    assert lab.events.memberships[-1] == lab.node.members
    assert "change" not in lab.events.results
    lab.ack("n2")
    assert lab.events.results["change"] == lab.node.members
    assert lab.events.answers["change"] == 1


def test_e1_only_one_membership_change_may_be_pending() -> None:
    lab = leading(1)
    lab.node.change(add("n4"), "first")
    lab.node.change(add("n5", 998), "second")
    lab.flush()
    assert isinstance(lab.events.results["second"], Refused)
    assert "n5" not in lab.node.members
    lab.ack("n2")
    lab.node.change(add("n5", 998), "third")
    assert "n5" in lab.node.members


def test_4_1_erratum_a_leader_must_commit_in_its_term_before_changing_membership() -> None:
    """Ongaro's erratum: without this rule, two leaders can each commit a change that the other does not know of."""
    lab = Lab(1)
    lab.elect()
    lab.node.change(add("n4"), "early")
    assert isinstance(lab.events.results["early"], Refused)
    lab.ack("n2")
    lab.node.change(add("n4"), "later")
    assert "n4" in lab.node.members


def test_removing_an_unknown_member_is_refused_and_not_logged() -> None:
    lab = leading(1)
    last = lab.raft_log.last_index
    lab.node.change(remove("n9"), "change")
    assert isinstance(lab.events.results["change"], Refused)
    assert lab.raft_log.last_index == last


def test_only_a_leader_changes_members() -> None:
    lab = following(1)
    lab.node.change(add("n4"), "change")
    error = lab.events.results["change"]
    assert isinstance(error, NotLeader)
    assert error.hint == "n2:2"


def test_a_new_member_receives_the_log_from_the_first_entry() -> None:
    lab = Lab(1)
    term = lab.lead()
    lab.node.change(add("n4"), "change")
    lab.node.connected("n4")
    lab.flush()
    probe = lab.last(Append, "n4")
    lab.receive("n4", AppendReply(term, False, 0, 0))
    assert probe.prev_index >= 2
    assert [entry.index for entry in lab.last(Append, "n4").entries] == [1, 2, 3]


def test_4_2_1_a_learner_that_lags_is_not_promoted() -> None:
    lab = leading(1, learners="n4", flow=Flow(promote_lag=3))
    for number in range(4):
        lab.node.propose(b"x", number)
    lab.flush()
    lab.ack("n2")
    lab.node.change(promote("n4"), "early")
    assert isinstance(lab.events.results["early"], Refused)
    lab.ack("n4", match=lab.raft_log.last_index - 3)
    lab.node.change(promote("n4"), "later")
    lab.ack("n2", "n4")
    assert "n4" in lab.node.members.voters


def test_4_1_a_membership_change_commits_with_the_new_majority() -> None:
    lab = leading(1, learners="n4")
    lab.node.change(promote("n4"), "change")
    lab.ack("n2", "n4")  # they confirm the change
    lab.ack("n2")
    assert "change" not in lab.events.results  # 2 of 4
    lab.ack("n4")
    assert lab.events.answers["change"] == 1


@pytest.mark.parametrize("force", [False, True])
def test_a_change_that_would_cost_the_quorum_is_refused_unless_forced(force: bool) -> None:
    lab = leading(1)
    lab.node.disconnected("n3")
    lab.node.change(remove("n2"), "change", force=force)
    assert ("n2" in lab.node.members) is not force
    assert isinstance(lab.events.results.get("change"), Refused) is not force


def test_a_dead_node_can_be_removed() -> None:
    lab = leading(1)
    lab.node.disconnected("n3")
    lab.node.change(remove("n3"), "change")
    lab.ack("n2")  # n2 confirms the change
    lab.ack("n2")
    assert lab.events.answers["change"] == 1
    assert lab.node.members.voters == {"n1", "n2"}


def test_a_node_that_is_connected_but_silent_is_not_reachable() -> None:
    lab = leading(1)
    lab.pass_time(2.5, lambda: lab.ack("n2"))
    lab.node.change(remove("n2"), "change")
    assert isinstance(lab.events.results["change"], Refused)


def test_no_voter_is_removed_right_after_another_has_failed_unnoticed() -> None:
    lab = leading(1)
    before = lab.node.round
    lab.node.change(remove("n2"), "change")
    lab.ack("n3", round_=before)  # a late reply from before the change
    lab.pass_time(2.5, lambda: lab.ack("n2"))
    assert isinstance(lab.events.results.get("change"), Refused)
    assert (lab.node.role, lab.node.members.voters, lab.events.answers["change"]) == (LEADER, {"n1", "n2", "n3"}, 1)


def test_all_voters_are_asked_at_once_to_confirm_a_change() -> None:
    lab = leading(1)
    lab.node.change(remove("n2"), "change")
    lab.flush()
    assert [lab.last(Append, name).round for name in ("n2", "n3")] == [1, 1]


def test_a_membership_change_is_refused_while_another_is_pending() -> None:
    lab = leading(1)
    lab.node.change(remove("n2"), "first")
    lab.node.change(add("n4"), "second")
    assert isinstance(lab.events.results["second"], Refused)


@pytest.mark.parametrize(
    "end", [lambda lab: lab.receive("n3", Append(9, 0, 0, 0, 0)), lambda lab: lab.node.transfer("n2", "t")]
)
def test_an_unconfirmed_change_is_rejected_when_leadership_ends(end: Callable[[Lab], object]) -> None:
    lab = leading(1)
    lab.node.change(remove("n2"), "change")
    end(lab)
    lab.ack("n3")
    assert isinstance(lab.events.results["change"], NotLeader)
    assert ("n2" in lab.node.members, lab.events.answers["change"]) == (True, 1)


def test_4_2_2_a_leader_that_removes_itself_leads_until_that_is_committed() -> None:
    lab = Lab(1)
    term = lab.lead()
    lab.node.change(remove("n1"), "change")
    lab.ack("n2", "n3")  # they confirm the change
    assert lab.node.role == LEADER
    lab.ack("n2")
    assert lab.node.role == LEADER  # the leader no longer counts itself, so it needs both n2 and n3
    lab.ack("n3")
    assert lab.events.results["change"] == membership_without("n1", lab)
    assert lab.node.role == FOLLOWER
    assert lab.all(TimeoutNow) == [TimeoutNow(term)]  # so that the others need not wait for an election timeout
    assert lab.pass_time(5.0) == []


def membership_without(name: str, lab: Lab) -> Membership:
    remaining = tuple(peer for peer in membership_of("n1 n2 n3").members if peer.name != name)
    return Membership(remaining, lab.node.members.index)


def test_a_removed_member_no_longer_counts_toward_the_quorum() -> None:
    lab = leading(1)
    lab.node.change(remove("n3"), "change")
    lab.ack("n2")  # n2 confirms the change
    lab.ack("n3")
    assert "change" not in lab.events.results
    assert "n3" not in lab.node.peers
    lab.ack("n2")
    assert lab.events.answers["change"] == 1


def test_a_deposed_leader_reports_a_pending_change_as_outcome_unknown() -> None:
    lab = leading(1)
    lab.node.change(add("n4"), "change")
    lab.flush()
    lab.receive("n3", Append(9, 0, 0, 0, 0))
    assert isinstance(lab.events.results["change"], OutcomeUnknown)
    assert lab.events.answers["change"] == 1


def test_4_1_a_follower_reverts_a_membership_change_whose_entry_is_truncated() -> None:
    lab = Lab(1)
    lab.receive("n2", Append(2, 1, 1, 0, 0, (change(2, 2, "n1", "n2", "n3", "n4"),)))
    assert "n4" in lab.node.members
    lab.restart(0)
    assert "n4" in lab.node.members  # E1: at a restart, pysyncobj forgets logged but uncommitted changes
    lab.receive("n3", lab.append(1, 3, term=3))
    assert "n4" not in lab.node.members
    assert lab.events.memberships[-1] == lab.node.members
    lab.restart(0)
    assert "n4" not in lab.node.members


def test_a_membership_change_is_rolled_back_if_the_disk_is_full() -> None:
    lab = leading(1)
    lab.disk.plan(1, Fault.NO_SPACE)
    lab.node.change(add("n4"), "change")
    lab.flush()
    assert "n4" not in lab.node.members
    assert lab.events.memberships[-1] == lab.node.members
    assert isinstance(lab.events.results["change"], OutcomeUnknown)
    assert lab.node.role == FOLLOWER


def test_a_change_survives_the_trimming_of_its_entry() -> None:
    lab = leading(1)
    lab.node.change(add("n4"), "change")
    lab.flush()
    (entry,) = lab.raft_log.entries(3, 1)
    assert entry.kind == MEMBERSHIP
    lab.ack("n2")
    lab.apply_all()
    lab.raft_log.reset(3, lab.node.term, lab.node.members)
    lab.restart(3)
    assert "n4" in lab.node.members
