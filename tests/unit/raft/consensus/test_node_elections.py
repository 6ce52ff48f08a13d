"""Leader election: Raft sections 5.1, 5.2, 5.4.1; thesis 3.10, 4.2.3, 6.2, 9.6. One node, handmade messages."""

from __future__ import annotations

import errno
from dataclasses import replace

import pytest

from keelfs.raft.consensus.messages import Append, AppendReply, Message, PreVote, PreVoteReply, TimeoutNow, Vote, VoteReply
from keelfs.raft.consensus.node import TERM_LEAP_MAX
from keelfs.raft.consensus.upstream import CANDIDATE, FOLLOWER, LEADER
from keelfs.raft.errors import NotLeader, OutcomeUnknown, Refused
from keelfs.raft.log.record import NOOP, LogEntry
from tests.kit.servers.faulty_disk import Fault
from tests.unit.raft.node_harness import TIMING, Lab, following, item, leading, pre_vote_request, replies, vote_request
from tests.unit.raft.raft_log_harness import opened


def saved(lab: Lab) -> tuple[int, str]:
    """Return the term and vote that are stored on the disk."""
    raft_log = opened(lab.disk.killed(), 0)
    state = raft_log.term, raft_log.voted_for
    raft_log.close()
    return state


# -- terms (5.1) -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("role", [FOLLOWER, CANDIDATE, LEADER])
@pytest.mark.parametrize(
    "message",
    [
        Append(7, 0, 0, 0, 0),
        AppendReply(7, False, 0, 0),
        VoteReply(7, False),
        PreVoteReply(7, False),
        Vote(7, 9, 6, True),
    ],
    ids=lambda message: type(message).__name__,
)
def test_5_1_a_node_that_sees_a_newer_term_adopts_it_and_becomes_a_follower(role: int, message: Message) -> None:
    lab = Lab(1, 1)
    if role == LEADER:
        lab.lead()
    elif role == CANDIDATE:
        lab.pass_time(2.1)
        lab.receive("n2", PreVoteReply(2, True))
    assert lab.node.role == role
    lab.receive("n3", message)
    assert (lab.node.role, lab.node.term) == (FOLLOWER, 7)
    assert saved(lab)[0] == 7
    assert not lab.events.halts


def test_5_1_messages_of_an_old_term_change_nothing() -> None:
    lab = following(1, 2, term=5)
    before = (lab.node.term, lab.node.voted_for, lab.node.leader, lab.terms)
    assert lab.ask("n3", Append(4, 2, 2, 2, 0, (item(3, 4),)), AppendReply) == AppendReply(5, False, 2, 0)
    assert lab.ask("n3", Vote(4, 9, 9), VoteReply) == VoteReply(5, False)
    lab.receive("n3", VoteReply(4, True))
    lab.receive("n3", TimeoutNow(4))
    assert (lab.node.term, lab.node.voted_for, lab.node.leader, lab.terms) == before
    assert lab.node.commit_index == 0


def test_an_implausibly_high_term_is_ignored() -> None:
    lab = Lab(1)
    assert lab.receive("n2", Append(TERM_LEAP_MAX + 2, 0, 0, 0, 0)) == []
    assert lab.node.term == 1
    lab.receive("n2", Append(TERM_LEAP_MAX + 1, 1, 1, 0, 0))
    assert lab.node.term == TERM_LEAP_MAX + 1


def test_two_leaders_in_one_term_stop_the_node() -> None:
    """A node that sees election safety (Raft paper, figure 3) violated must halt before it does harm."""
    lab = following(1, term=3)
    lab.receive("n3", lab.heartbeat(3))
    assert "two leaders" in str(lab.events.halts[0])
    assert lab.receive("n2", lab.heartbeat(3)) == []


# -- votes (5.2, 5.4.1) ----------------------------------------------------------------------------------------------------


def test_5_2_a_node_votes_once_per_term_even_across_a_restart() -> None:
    lab = Lab(1, 1)
    assert lab.ask("n2", vote_request(lab, 2), VoteReply) == VoteReply(2, True)
    assert lab.ask("n3", vote_request(lab, 2), VoteReply) == VoteReply(2, False)
    assert lab.ask("n2", vote_request(lab, 2), VoteReply) == VoteReply(2, True)  # a retry after a lost reply
    lab.power_loss()
    assert lab.ask("n3", vote_request(lab, 2), VoteReply) == VoteReply(2, False)
    assert lab.ask("n2", vote_request(lab, 2), VoteReply) == VoteReply(2, True)


def test_5_2_the_vote_of_a_candidate_for_itself_survives_a_restart() -> None:
    lab = Lab(1, 1)
    lab.pass_time(2.1)
    lab.receive("n2", PreVoteReply(2, True))
    assert lab.node.role == CANDIDATE
    lab.power_loss()
    assert lab.node.voted_for == "n1"
    assert lab.ask("n3", vote_request(lab, 2), VoteReply) == VoteReply(2, False)


@pytest.mark.parametrize("granted", [False, True])
def test_5_2_a_vote_in_a_newer_term_delays_the_election_only_if_it_is_granted(granted: bool) -> None:
    lab = Lab(1, 1)
    lab.node._election_at = due = lab.now + TIMING.election_min_s / 2
    assert lab.ask("n2", Vote(2, 2 if granted else 1, 1, False), VoteReply) == VoteReply(2, granted)
    assert (lab.node._election_at > due) == granted


def test_a_vote_is_on_the_disk_before_it_is_answered() -> None:
    lab = Lab(1, 1)
    sends = []
    send = lab._send

    def recording_send(name: str, message: Message) -> bool:
        sends.append((message, saved(lab)))
        return send(name, message)

    lab.node.send = recording_send
    lab.receive("n2", vote_request(lab, 4))
    assert sends == [(VoteReply(4, True), (4, "n2"))]


def test_a_vote_that_could_not_be_saved_is_not_answered() -> None:
    lab = Lab(1, 1)
    lab.disk.plan(1, Fault.SYNC_FAILS)
    assert lab.receive("n2", vote_request(lab, 4)) == []
    assert len(lab.events.halts) == 1
    assert lab.receive("n2", vote_request(lab, 4)) == []


def test_a_term_that_could_not_be_saved_is_not_adopted_in_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the next request of that term would find the vote in memory and be answered without any write."""
    lab = Lab(1, 1)

    def full(term: int, voted_for: str) -> None:
        raise Refused(errno.ENOSPC, "full")

    with monkeypatch.context() as patch:
        patch.setattr(lab.raft_log, "save_vote", full)
        assert lab.receive("n2", vote_request(lab, 4)) == []
        assert (lab.node.term, lab.node.voted_for) == (1, "")
        assert lab.receive("n2", vote_request(lab, 4)) == []
    assert lab.ask("n2", vote_request(lab, 4), VoteReply) == VoteReply(4, True)
    assert saved(lab) == (4, "n2")


@pytest.mark.parametrize(
    ("own_terms", "last", "last_term", "granted"),
    [
        ((1, 1), 2, 1, True),
        ((1, 1), 3, 1, True),
        ((1, 1), 1, 1, False),  # shorter
        ((1, 1, 1), 1, 2, True),  # shorter but newer
        ((1, 2), 9, 1, False),  # longer but older
        ((1, 2), 2, 2, True),
        ((), 0, 0, True),
    ],
)
def test_5_4_1_only_a_candidate_with_an_up_to_date_log_gets_the_vote(
    own_terms: tuple[int, ...], last: int, last_term: int, granted: bool
) -> None:
    lab = Lab(*own_terms)
    pre_vote = pre_vote_request(lab, 5, last=last, last_term=last_term)
    assert lab.ask("n2", pre_vote, PreVoteReply).granted is granted
    assert lab.node.term == max(own_terms, default=0)
    assert lab.ask("n2", vote_request(lab, 5, last=last, last_term=last_term), VoteReply) == VoteReply(5, granted)
    assert lab.node.voted_for == ("n2" if granted else "")


def test_a_node_that_refused_one_candidate_can_vote_for_another_in_that_term() -> None:
    lab = Lab(1, 2)
    assert not lab.ask("n2", vote_request(lab, 5, last=1), VoteReply).granted
    assert lab.ask("n3", vote_request(lab, 5), VoteReply).granted


def test_following_a_leader_records_a_vote_for_it() -> None:
    """Otherwise a node with a new disk could help elect a second leader in a term in which its old disk has voted."""
    lab = Lab()
    lab.follow("n2", 3)
    assert saved(lab) == (3, "n2")
    lab.pass_time(1.2)  # n2 is silent
    assert not lab.ask("n3", vote_request(lab, 3), VoteReply).granted


def test_5_2_an_election_needs_a_majority_of_distinct_voters() -> None:
    lab = Lab(1, voters="n1 n2 n3 n4 n5")
    lab.pass_time(2.1)
    lab.receive("n2", PreVoteReply(2, True))
    assert lab.node.role == FOLLOWER
    lab.receive("n2", PreVoteReply(2, True))  # a duplicate counts once (pysyncobj counts messages instead)
    assert lab.node.role == FOLLOWER
    lab.receive("n3", PreVoteReply(2, True))
    assert lab.node.role == CANDIDATE
    lab.receive("n2", VoteReply(2, True))
    lab.receive("n2", VoteReply(2, True))
    lab.receive("n9", VoteReply(2, True))  # not a member
    assert lab.node.role == CANDIDATE
    lab.receive("n3", VoteReply(2, True))
    assert lab.node.role == LEADER


def test_5_2_a_vote_for_an_earlier_term_does_not_count() -> None:
    lab = Lab(1)
    lab.pass_time(2.1)
    lab.receive("n2", PreVoteReply(2, True))
    lab.pass_time(2.1)
    lab.receive("n2", PreVoteReply(3, True))
    assert (lab.node.role, lab.node.term) == (CANDIDATE, 3)
    lab.receive("n2", VoteReply(2, True))
    assert lab.node.role == CANDIDATE


def test_learners_votes_do_not_count_and_learners_never_campaign() -> None:
    lab = Lab(1, voters="n1 n2 n3", learners="n4 n5")
    lab.pass_time(2.1)
    assert {name for name, _ in lab.sent} == {"n2", "n3"}
    for name in ("n4", "n5"):
        lab.receive(name, PreVoteReply(2, True))
    assert lab.node.role == FOLLOWER
    learner = Lab(1, voters="n2 n3", learners="n1")
    assert learner.pass_time(5) == []
    assert learner.ask("n2", vote_request(learner, 2), VoteReply).granted  # an entry that it lacks may have promoted it


def test_a_sole_voter_becomes_the_leader_immediately() -> None:
    lab = Lab(1, 1, voters="n1")
    lab.node.tick()
    lab.flush()
    assert (lab.node.role, lab.node.term, lab.terms, lab.node.commit_index) == (LEADER, 2, [1, 1, 2], 3)
    assert saved(lab) == (2, "n1")


def test_5_4_2_a_new_leader_immediately_replicates_a_noop_of_its_term() -> None:
    lab = Lab(1, 1)
    term = lab.elect()
    (noop,) = lab.raft_log.entries(3, 100)
    assert (noop.kind, noop.term) == (NOOP, term)
    for name in ("n2", "n3"):
        assert lab.last(Append, name).entries == (noop,)
    assert lab.events.roles[-1] == ("leader", "n1", term)


def test_a_candidate_steps_down_for_a_leader_of_the_same_term() -> None:
    lab = Lab(1)
    lab.pass_time(2.1)
    lab.receive("n2", PreVoteReply(2, True))
    assert lab.node.role == CANDIDATE
    lab.follow("n3", 2)
    assert lab.node.role == FOLLOWER
    lab.receive("n2", VoteReply(2, True))
    assert lab.node.role == FOLLOWER


def test_5_2_election_timeouts_are_randomized() -> None:
    times_s = []
    for seed in range(20):
        lab = Lab(1, seed=seed)
        start = lab.now
        lab.pass_time(
            2.1, lambda lab=lab, start=start: times_s.append(lab.now - start) if lab.sent and not has_retried(lab) else None
        )
    firsts = sorted({round(time_s, 2) for time_s in times_s})
    assert firsts[0] >= TIMING.election_min_s
    assert len(firsts) > 10


def has_retried(lab: Lab) -> bool:
    return len(lab.all(PreVote)) > 2


# -- PreVote, stickiness (thesis 9.6, 4.2.3) -------------------------------------------------------------------------------


def test_9_6_a_pre_vote_changes_no_term_on_either_side() -> None:
    lab = Lab(1, 1)
    lab.pass_time(2.1)
    assert lab.last(PreVote) == PreVote(2, 2, 1)
    assert saved(lab) == (1, "")
    other = Lab(1, 1)
    assert other.ask("n2", PreVote(2, 2, 1), PreVoteReply) == PreVoteReply(2, True)
    assert other.ask("n3", PreVote(2, 2, 1), PreVoteReply) == PreVoteReply(2, True)  # a pre-vote is not binding
    assert saved(other) == (1, "")


def test_9_6_a_follower_with_a_live_leader_refuses_pre_votes() -> None:
    """Hazard E20: a node that rejoins must not depose the leader."""
    lab = following(1, 1)
    assert lab.ask("n3", pre_vote_request(lab, 2), PreVoteReply) == PreVoteReply(1, False)
    lab.pass_time(TIMING.election_min_s - 0.1)
    assert not lab.ask("n3", pre_vote_request(lab, 2), PreVoteReply).granted
    lab.pass_time(0.15)
    assert lab.ask("n3", pre_vote_request(lab, 2), PreVoteReply).granted


def test_9_6_a_leader_refuses_pre_votes_and_ignores_vote_requests() -> None:
    lab = leading(1, 1)
    assert not lab.ask("n3", pre_vote_request(lab, 9), PreVoteReply).granted
    assert lab.receive("n3", vote_request(lab, 9)) == []
    assert lab.node.role == LEADER


def test_9_6_a_refused_pre_vote_updates_a_stale_term_for_the_next_attempt() -> None:
    lab = Lab(1, 1)
    lab.pass_time(2.1)
    lab.receive("n2", PreVoteReply(6, False))
    assert (lab.node.term, lab.node.role) == (6, FOLLOWER)
    lab.pass_time(2.1)
    assert lab.last(PreVote).term == 7


def test_9_6_replies_to_an_abandoned_pre_vote_are_ignored() -> None:
    lab = Lab(1, 1)
    lab.pass_time(2.1)
    lab.follow("n2", 1)
    lab.receive("n3", PreVoteReply(2, True))
    assert (lab.node.term, lab.node.role) == (1, FOLLOWER)


def test_4_2_3_a_follower_with_a_live_leader_votes_only_in_a_leadership_transfer() -> None:
    lab = following(1, 1)
    assert lab.receive("n3", vote_request(lab, 9)) == []
    assert saved(lab) == (1, "n2")
    assert lab.ask("n3", vote_request(lab, 9, transfer=True), VoteReply).granted


def test_a_broken_connection_to_the_leader_triggers_an_early_pre_vote() -> None:
    lab = following(1, 1)
    lab.node.disconnected("n3")
    lab.pass_time(0.3)
    assert lab.all(PreVote) == []
    lab.node.disconnected("n2")
    assert lab.ask("n3", pre_vote_request(lab, 2), PreVoteReply).granted
    lab.pass_time(0.3)
    assert lab.last(PreVote, "n3").term == 2
    assert lab.node.term == 1
    lab.follow("n2", 1)  # the leader is alive, and only the connection broke
    lab.pass_time(0.9)
    assert lab.node.term == 1


# -- CheckQuorum (thesis 6.2) ----------------------------------------------------------------------------------------------


def test_6_2_a_leader_that_reaches_no_majority_stops_leading() -> None:
    lab = leading(1, voters="n1 n2 n3 n4 n5")
    lab.node.propose(b"x", "token")
    lab.pass_time(1.9)
    assert lab.node.role == LEADER
    lab.pass_time(0.2)
    assert (lab.node.role, lab.node.leader) == (FOLLOWER, None)
    assert isinstance(lab.events.results["token"], OutcomeUnknown)
    lab.node.propose(b"y", "later")
    assert isinstance(lab.events.results["later"], NotLeader)


def test_a_node_that_is_about_to_stop_does_not_become_the_leader() -> None:
    lab = Lab(1)
    lab.node.receive("n2", Append(1, 0, 0, 0, 0))
    lab.node.abstains = True
    lab.node.receive("n2", TimeoutNow(1))
    lab.flush()
    assert (lab.node.role, lab.node.term) == (FOLLOWER, 1)
    lab.pass_time(5)
    assert (lab.node.role, lab.node.term) == (FOLLOWER, 1)
    lab.node.abstains = False
    lab.pass_time(3)
    assert any(isinstance(message, PreVote) for _, message in lab.sent)


@pytest.mark.parametrize("answering", [("n2", "n3"), ("n4", "n5")])
def test_6_2_a_leader_keeps_leading_while_any_majority_answers(answering: tuple[str, ...]) -> None:
    lab = leading(1, voters="n1 n2 n3 n4 n5")
    lab.pass_time(6, lambda: lab.ack(*answering))
    assert lab.node.role == LEADER


def test_6_2_learners_do_not_count_toward_check_quorum() -> None:
    lab = leading(1, learners="n4 n5")
    lab.pass_time(2.2, lambda: lab.ack("n4", "n5"))
    assert lab.node.role == FOLLOWER


def test_a_stall_of_the_leader_itself_does_not_count_as_silence_of_its_followers() -> None:
    lab = leading(1)
    lab.now += 30
    lab.node.tick()
    assert lab.node.role == LEADER
    lab.pass_time(2.2)
    assert lab.node.role == FOLLOWER


@pytest.mark.parametrize("jump", [3600.0, -3600.0])
def test_a_clock_jump_neither_triggers_nor_prevents_an_election(jump: float) -> None:
    lab = following(1, 1)
    lab.now += jump
    lab.pass_time(0.1)
    lab.follow("n2", 1)
    lab.pass_time(0.9)
    assert lab.all(PreVote) == []
    lab.pass_time(3.0)
    assert lab.all(PreVote) != []


# -- handing leadership over (thesis 3.10) ---------------------------------------------------------------------------------


def test_3_10_a_transfer_waits_until_the_target_has_the_whole_log() -> None:
    lab = Lab(1)
    term = lab.lead()
    lab.node.propose(b"x", "write")
    lab.flush()
    lab.node.transfer("n2", "transfer")
    lab.flush()
    assert lab.all(TimeoutNow) == []
    lab.node.propose(b"y", "meanwhile")
    assert isinstance(lab.events.results["meanwhile"], NotLeader)
    lab.ack("n2")
    assert lab.last(TimeoutNow, "n2") == TimeoutNow(term)
    assert lab.events.answers["write"] == 1  # the write was committed and answered before the transfer
    lab.receive("n2", Vote(term + 1, 3, term, True))
    lab.follow("n2", term + 1)
    assert lab.events.results["transfer"] == "n2"


def test_3_10_a_transfer_waits_while_the_target_lags_in_applying() -> None:
    """Otherwise the target would lead, but serve no requests until it has applied the rest."""
    lab = Lab(1)
    term = lab.lead()
    for number in range(100):
        lab.node.propose(b"x", number)
    lab.flush()
    last = lab.raft_log.last_index
    lab.receive("n2", AppendReply(term, True, last, 0, 10, b"digest"))
    lab.node.transfer("n2", "transfer")
    lab.flush()
    assert lab.all(TimeoutNow) == []
    lab.receive("n2", AppendReply(term, True, last, 0, last - 1, b"digest"))
    assert lab.last(TimeoutNow, "n2") == TimeoutNow(term)


def test_3_10_an_untargeted_transfer_skips_a_follower_that_lags_in_applying() -> None:
    lab = Lab(1)
    term = lab.lead()
    for number in range(100):
        lab.node.propose(b"x", number)
    lab.flush()
    last = lab.raft_log.last_index
    lab.receive("n2", AppendReply(term, True, last, 0, 10, b"digest"))
    lab.receive("n3", AppendReply(term, True, last - 1, 0, last - 1, b"digest"))
    lab.node.transfer("", "transfer")
    lab.ack("n3")
    assert [name for name, message in lab.sent if isinstance(message, TimeoutNow)] == ["n3"]


def test_3_10_a_transfer_waits_until_pending_proposals_are_answered() -> None:
    """With five nodes, an entry that the target has may still be uncommitted. Its proposer would get OutcomeUnknown."""
    lab = leading(1, voters="n1 n2 n3 n4 n5")
    lab.node.propose(b"x", "write")
    lab.flush()
    lab.node.transfer("n2", "transfer")
    lab.ack("n2")
    assert lab.all(TimeoutNow) == []
    lab.ack("n3")
    assert len(lab.all(TimeoutNow, "n2")) == 1
    assert lab.events.answers["write"] == 1


def test_3_10_a_transfer_times_out_and_proposals_resume() -> None:
    lab = leading(1)
    lab.node.transfer("n2", "transfer")
    lab.pass_time(0.9, lambda: lab.ack("n2", "n3"))
    assert "transfer" not in lab.events.results
    lab.pass_time(0.2, lambda: lab.ack("n2", "n3"))
    assert isinstance(lab.events.results["transfer"], Refused)
    lab.node.propose(b"x", "write")
    lab.flush()
    lab.ack("n2")
    assert lab.events.answers["write"] == 1
    assert lab.events.answers["transfer"] == 1


def test_3_10_a_transfer_ends_at_once_when_its_target_disconnects() -> None:
    lab = leading(1)
    lab.node.transfer("n2", "transfer")
    lab.node.disconnected("n3")
    assert "transfer" not in lab.events.results
    lab.node.disconnected("n2")
    assert isinstance(lab.events.results["transfer"], Refused)
    lab.node.connected("n3")
    lab.node.propose(b"x", "write")
    lab.flush()
    lab.ack("n3")
    assert lab.events.answers["write"] == 1


def test_3_10_a_transfer_without_a_token_also_times_out() -> None:
    lab = leading(1)
    lab.node.transfer("n2", None)
    lab.pass_time(1.1, lambda: lab.ack("n2", "n3"))
    lab.node.propose(b"x", "write")
    lab.flush()
    lab.ack("n2")
    assert isinstance(lab.events.results["write"], LogEntry)


def test_3_10_a_transfer_fails_if_the_old_leader_is_reelected() -> None:
    lab = Lab(1)
    term = lab.lead()
    lab.node.transfer("n2", "transfer")
    lab.receive("n2", Vote(term + 1, 0, 0, True))
    assert lab.node.role == FOLLOWER
    lab.node._election_at = lab.now
    lab.elect()
    assert isinstance(lab.events.results["transfer"], Refused)
    lab.node.propose(b"x", "write")
    assert "write" not in lab.events.results


@pytest.mark.parametrize(
    ("name", "cause"),
    [("n1", "leads already"), ("n4", "is a learner"), ("n5", "is not connected"), ("n9", "its nodes are n1, n2, n3, n4, n5")],
)
def test_3_10_only_a_voter_that_is_reachable_can_take_over(name: str, cause: str) -> None:
    lab = leading(1, voters="n1 n2 n3 n5", learners="n4")
    lab.node.disconnected("n5")
    lab.node.transfer(name, "transfer")
    assert isinstance(lab.events.results["transfer"], Refused)
    assert cause in str(lab.events.results["transfer"])


def test_3_10_an_untargeted_transfer_picks_the_follower_with_the_longest_log() -> None:
    lab = leading(1)
    lab.node.propose(b"x", "write")
    lab.flush()
    lab.ack("n3")
    lab.node.transfer("", "transfer")
    lab.flush()
    assert [name for name, message in lab.sent if isinstance(message, TimeoutNow)] == ["n3"]


def test_3_10_timeout_now_from_the_leader_makes_a_voter_campaign_immediately() -> None:
    lab = following(1, 1)
    lab.receive("n3", TimeoutNow(1))  # n3 is not the leader
    assert lab.node.role == FOLLOWER
    lab.receive("n2", TimeoutNow(1))
    assert lab.node.role == CANDIDATE
    assert lab.last(Vote, "n3") == Vote(2, 2, 1, transfer=True)
    learner = following(1, voters="n2 n3", learners="n1")
    learner.receive("n2", TimeoutNow(1))
    assert learner.node.role == FOLLOWER


# -- the log that a candidate claims ---------------------------------------------------------------------------------------


def test_a_candidate_whose_log_is_rolled_back_by_a_full_disk_steps_down() -> None:
    """Its vote requests claimed a longer log. If it were elected on that claim, it could overwrite committed entries."""
    lab = following(1, 1)
    lab.disk.plan(1 + _changes_of_an_election(), Fault.NO_SPACE)
    lab.receive("n2", lab.append(2, 1), flush=False)
    lab.receive("n2", TimeoutNow(1), flush=False)
    assert lab.last(Vote, "n3") == Vote(2, 3, 1, transfer=True)
    lab.flush()
    assert lab.raft_log.last_index == 2
    assert not lab.events.halts
    lab.receive("n2", VoteReply(2, True))
    lab.receive("n3", VoteReply(2, True))
    assert lab.node.role == FOLLOWER


def _changes_of_an_election() -> int:
    """Return the number of disk changes that saving a new term takes."""
    for changes in range(1, 20):
        probe = following(1, 1)
        probe.disk.plan(changes, Fault.SYNC_FAILS)
        probe.receive("n2", TimeoutNow(1), flush=False)
        if not probe.events.halts:
            return changes - 1
    raise AssertionError


def test_a_reelected_leader_starts_without_old_tokens_or_progress() -> None:
    """Replies from its earlier term as leader have no effect."""
    lab = Lab(1)
    term = lab.lead()
    lab.receive("n2", replace(lab.heartbeat(term + 1), prev_index=0, prev_term=0))
    lab.node._election_at = lab.now
    lab.pass_time(1.1)
    lab.elect()
    assert not lab.node._tokens
    assert all(peer.match == 0 for peer in lab.node.peers.values())
    assert replies(lab.receive("n2", AppendReply(term, True, lab.raft_log.last_index, 9)), Append) == []
    assert lab.node.peers["n2"].match == 0
