"""Log replication and commitment: Raft sections 5.3, 5.4.2, 8. One node, handmade messages."""

from __future__ import annotations

import random

import pytest

from keelfs.raft.consensus.messages import Append, AppendReply, Message
from keelfs.raft.consensus.timing import Flow
from keelfs.raft.consensus.upstream import FOLLOWER, LEADER
from keelfs.raft.errors import LogCorrupt, OutcomeUnknown, Refused
from keelfs.raft.log.record import DATA, LogEntry, record_size
from tests.kit.budget import Budget
from tests.kit.servers.faulty_disk import Fault
from tests.unit.raft.node_harness import TIMING, UNBATCHED, Lab, digest, following, item, leading
from tests.unit.raft.raft_log_harness import OPTIONS


def log_of(lab: Lab) -> list[tuple[int, int]]:
    return [(entry.index, entry.term) for entry in lab.raft_log.entries(lab.raft_log.first_index, 1 << 20)]


# -- a follower's log (5.3) --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("own_terms", "message", "answer", "terms"),
    [
        # entries that continue the log, or overlap it
        ((1, 1), Append(2, 2, 1, 0, 0, (item(3, 2),)), (True, 3), [1, 1, 2]),
        ((1, 1), Append(2, 1, 1, 0, 0, (item(2, 1), item(3, 2))), (True, 3), [1, 1, 2]),
        ((), Append(1, 0, 0, 0, 0, (item(1, 1),)), (True, 1), [1]),
        # a heartbeat is acknowledged only up to its previous index
        ((1, 1, 1), Append(2, 2, 1, 0, 0), (True, 2), [1, 1, 1]),
        # no entry at the previous index
        ((1, 1), Append(2, 5, 2, 0, 0, (item(6, 2),)), (False, 2), [1, 1]),
        # a different term at the previous index: the hint skips all entries of that term
        ((1, 2, 2, 2), Append(4, 4, 3, 0, 0, (item(5, 4),)), (False, 1), [1, 2, 2, 2]),
        # a conflict after the previous index: the log is truncated at the conflicting entry
        ((1, 1, 2, 2), Append(3, 2, 1, 0, 0, (item(3, 3),)), (True, 3), [1, 1, 3]),
        ((1, 1, 2, 2), Append(3, 1, 1, 0, 0, (item(2, 1), item(3, 3), item(4, 3))), (True, 4), [1, 1, 3, 3]),
        # as in figure 7 (f): entries of two terms that no other node has
        ((1, 1, 1, 2, 2, 2, 3, 3, 3), Append(8, 3, 1, 0, 0, (item(4, 4), item(5, 4))), (True, 5), [1, 1, 1, 4, 4]),
    ],
)
def test_5_3_append_makes_the_log_of_a_follower_match_that_of_the_leader(
    own_terms: tuple[int, ...], message: Append, answer: tuple[bool, int], terms: list[int]
) -> None:
    lab = Lab(*own_terms)
    reply = lab.ask("n2", message, AppendReply)
    assert (reply.term, reply.success, reply.match) == (message.term, *answer)
    assert lab.terms == terms
    lab.power_loss()
    assert lab.terms == terms  # durable when it was answered


def test_e3_a_repeated_append_does_not_truncate_matching_entries() -> None:
    """pysyncobj truncates everything after the previous index, including acknowledged entries."""
    lab = Lab(1)
    first = lab.append(1, 1, 1)
    assert lab.ask("n2", first, AppendReply).match == 3
    assert lab.ask("n2", lab.append(3, 1, 1), AppendReply).match == 5
    assert lab.ask("n2", first, AppendReply) == AppendReply(1, True, 3, 0)
    assert lab.terms == [1] * 5
    for size in range(5):  # resend every suffix of the log
        assert lab.ask("n2", lab.append(size, *[1] * (5 - size)), AppendReply).match == 5
    assert lab.terms == [1] * 5


@pytest.mark.full
@pytest.mark.budget(quick_s=0.2, full_s=1)
def test_5_3_followers_in_any_state_end_with_the_log_of_the_leader(budget: Budget) -> None:
    """Figure 7: followers may have missing or extra entries. The leader relies only on their replies."""
    for seed in budget.seeds():
        rng = random.Random(seed)
        common = sorted(rng.choices(range(1, 4), k=rng.randrange(6)))
        follower_terms = [*common, *sorted(rng.choices(range(max((*common, 1)), 7), k=rng.randrange(6)))]
        leader_terms = [*common, *sorted(rng.choices(range(max((*common, 1)), 7), k=rng.randrange(1, 8))), 8]
        if any(
            follower_terms[position] == leader_terms[position]
            for position in range(len(common), min(len(follower_terms), len(leader_terms)))
        ):
            follower_terms = common  # in Raft, logs with equal terms at an index are equal up to that index
        lab = Lab(*follower_terms)
        log = [item(index, term) for index, term in enumerate(leader_terms, 1)]
        prev, rounds = len(log), 0
        while True:
            rounds += 1
            part = tuple(log[prev : prev + rng.randrange(1, 4)])
            reply = lab.ask("n2", Append(8, prev, leader_terms[prev - 1] if prev else 0, 0, 0, part), AppendReply)
            if not reply.success:
                assert reply.match < prev
                prev = reply.match
            elif reply.match == len(log):
                break
            else:
                prev = reply.match
        assert log_of(lab) == [(entry.index, entry.term) for entry in log]
        assert rounds <= len({*follower_terms}) + len(log) + 2


def test_an_entry_is_durable_before_it_is_acknowledged() -> None:
    lab = following(1)
    answers = lab.receive("n2", lab.append(1, 1, 1), flush=False)
    assert answers == []
    assert lab.raft_log.durable_index == 1
    lab.flush()
    assert lab.raft_log.durable_index == 3
    assert lab.last(AppendReply, "n2").match == 3


def test_a_batch_of_appends_shares_one_write_and_one_reply() -> None:
    lab = following(1)
    writes = len(lab.disk.writes)
    for prev in range(1, 6):
        lab.receive("n2", lab.append(prev, 1), flush=False)
    lab.flush()
    assert len(lab.disk.writes) == writes + 1
    assert [reply.match for reply in lab.all(AppendReply)] == [6]


def test_a_pending_reply_to_a_deposed_leader_is_dropped() -> None:
    lab = following(1)
    lab.receive("n2", lab.append(1, 1, 1), flush=False)
    lab.receive("n3", Append(5, 1, 1, 0, 0, (item(2, 4),)), flush=False)
    lab.flush()
    assert lab.all(AppendReply, "n2") == []
    assert lab.all(AppendReply, "n3") == [AppendReply(5, True, 2, 0)]
    assert lab.terms == [1, 4]


# -- what is committed, on a follower ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(("commit", "expected"), [(0, 0), (1, 1), (2, 2), (3, 3), (9, 3)])
def test_5_3_a_follower_commits_only_entries_known_to_match_the_leader(commit: int, expected: int) -> None:
    """The heartbeat verifies the log up to entry 3. Entries 4 and 5 may come from another leader."""
    lab = Lab(1, 1, 1, 1, 1)
    lab.receive("n2", Append(2, 3, 1, commit, 0))
    assert lab.node.commit_index == expected
    assert lab.events.indexes == list(range(1, expected + 1))


def test_a_follower_applies_only_entries_that_are_durable_locally() -> None:
    lab = following(1)
    lab.receive("n2", lab.append(1, 1, commit=2), flush=False)
    assert lab.events.indexes == []
    lab.disk.plan(1, Fault.NO_SPACE)
    lab.flush()
    assert lab.node.commit_index == 1
    assert lab.events.indexes == [1]
    lab.receive("n2", lab.append(1, 1, commit=2))
    assert lab.events.indexes == [1, 2]


def test_the_commit_index_never_goes_back() -> None:
    lab = Lab(1, 1, 1)
    lab.follow("n2", 1, commit=3)
    lab.receive("n2", Append(1, 3, 1, 1, 0))
    lab.receive("n3", Append(4, 1, 1, 0, 0))
    assert lab.node.commit_index == 3


@pytest.mark.parametrize("handed_over", [True, False])
def test_an_append_that_conflicts_with_a_committed_entry_halts_the_node(handed_over: bool) -> None:
    lab = Lab(1, 1, 1)
    if handed_over:
        lab.follow("n2", 1, commit=2)
        lab.receive("n3", Append(5, 1, 1, 0, 0, (item(2, 4),)))
    else:  # in one batch, so the entry is committed but not yet handed to the state machine
        lab.receive("n2", lab.heartbeat(1, 2), flush=False)
        lab.receive("n3", Append(5, 1, 1, 0, 0, (item(2, 4),)), flush=False)
        lab.flush()
    (error,) = lab.events.halts
    assert isinstance(error, LogCorrupt)
    assert "another entry 2" in str(error)
    assert lab.terms == [1, 1, 1]
    assert lab.receive("n3", lab.heartbeat(5)) == []


def test_an_append_that_conflicts_with_the_base_of_the_log_halts_the_node() -> None:
    lab = Lab(3, base=(10, 2))
    lab.receive("n2", Append(4, 9, 2, 0, 0, (item(10, 4), item(11, 4))))
    assert isinstance(lab.events.halts[0], LogCorrupt)
    assert lab.terms == [3]


def test_entries_before_the_base_of_the_log_are_assumed_to_match() -> None:
    """These entries are committed and applied, so every leader has the same ones."""
    lab = Lab(3, base=(10, 2))
    assert lab.ask(
        "n2", Append(4, 7, 2, 0, 0, (item(8, 2), item(9, 2), item(10, 2), item(11, 3), item(12, 4))), AppendReply
    ) == (AppendReply(4, True, 12, 0))
    assert lab.ask("n2", Append(4, 3, 1, 0, 0, (item(4, 1),)), AppendReply).match == 10
    assert lab.ask("n2", Append(4, 0, 0, 0, 0), AppendReply).match == 10
    assert lab.terms == [3, 4]


# -- a follower's full disk --------------------------------------------------------------------------------------------------


def test_a_follower_with_a_full_disk_refuses_new_entries_and_keeps_running() -> None:
    lab = following(1, 1)
    lab.disk.plan(1, Fault.NO_SPACE)
    assert lab.ask("n2", lab.append(2, 1, 1), AppendReply) == AppendReply(1, False, 2, 0)
    assert lab.terms == [1, 1]
    assert lab.node.role == FOLLOWER
    assert not lab.events.halts
    assert lab.ask("n2", lab.append(2, 1, 1), AppendReply) == AppendReply(1, True, 4, 0)


def test_a_follower_without_space_to_truncate_keeps_its_log() -> None:
    lab = following(1, 2, 2)
    lab.receive("n3", Append(5, 1, 1, 0, 0))
    lab.disk.plan(1, Fault.NO_SPACE)
    lab.receive("n3", lab.append(1, 5, term=5))
    assert lab.terms == [1, 2, 2]
    assert lab.ask("n3", lab.append(1, 5, term=5), AppendReply) == AppendReply(5, True, 2, 0)
    assert lab.terms == [1, 5]


def test_a_failed_write_halts_a_follower_without_an_acknowledgment() -> None:
    lab = following(1)
    lab.disk.plan(1, Fault.SYNC_FAILS)
    assert lab.receive("n2", lab.append(1, 1)) == []
    assert len(lab.events.halts) == 1
    lab.node.propose(b"x", "late")
    lab.node.read("read")
    lab.node.transfer("n2", "transfer")
    lab.node.change(lambda now: now, "change")
    assert all(lab.events.results[token] is lab.node.stopped for token in ("late", "read", "transfer", "change"))
    assert lab.node.tick() > 1000


def test_an_entry_with_a_term_above_that_of_the_leader_halts_the_node() -> None:
    """The transport rejects such messages. If one did arrive, the leader's log would violate Raft's rules."""
    lab = Lab(1, 1)
    lab.receive("n2", Append(2, 2, 1, 0, 0, (item(3, 9),)))
    assert len(lab.events.halts) == 1


# -- a leader's log ----------------------------------------------------------------------------------------------------------


def test_5_3_entries_go_to_all_followers_and_are_committed_by_a_majority() -> None:
    lab = Lab(1, voters="n1 n2 n3 n4 n5", flow=UNBATCHED)
    term = lab.lead()
    lab.node.propose(b"x", "token")
    lab.flush()
    for name in lab.others:
        assert lab.last(Append, name) == Append(term, 2, term, 2, 0, (LogEntry(3, term, b"x", DATA),))
    lab.ack("n2")
    assert lab.node.commit_index == 2
    lab.ack("n2")
    assert lab.node.commit_index == 2  # repeated acknowledgments from one node count once
    lab.ack("n5")
    assert lab.node.commit_index == 3
    assert lab.events.results["token"] == LogEntry(3, term, b"x", DATA)
    assert lab.events.indexes == [1, 2, 3]


def test_a_leader_sends_entries_before_it_syncs_them() -> None:
    lab = leading(1, flow=UNBATCHED)
    durable_at_send = []
    send = lab._send

    def recording_send(name: str, message: Message) -> bool:
        durable_at_send.append(lab.raft_log.durable_index)
        return send(name, message)

    lab.node.send = recording_send
    lab.node.propose(b"x", "token")
    lab.flush()
    assert durable_at_send == [2, 2]
    assert lab.raft_log.durable_index == 3


def test_followers_learn_of_a_commit_with_the_next_entries() -> None:
    """If acknowledgments and proposals share a flush, the new entries carry the updated commit index."""
    lab = Lab(1, flow=UNBATCHED)
    term = lab.lead()
    lab.node.propose(b"x", "token")
    lab.flush()
    lab.receive("n2", AppendReply(term, True, 3, 0), flush=False)
    lab.node.propose(b"y", "next")
    lab.flush()
    assert lab.last(Append, "n3").commit == 3


def test_e2_an_acknowledgement_of_another_term_does_not_count() -> None:
    lab = Lab(1)
    term = lab.lead()
    lab.node.propose(b"x", "token")
    lab.flush()
    for name in lab.others:
        lab.receive(name, AppendReply(term - 1, True, 3, 0))
    assert lab.node.commit_index == 2
    assert lab.node.peers["n2"].match == 2


def test_figure_8_old_term_entries_commit_only_with_an_entry_of_the_current_term() -> None:
    lab = Lab(1, 2, 2)
    term = lab.elect()
    lab.ack("n2", match=3)
    lab.ack("n3", match=3)
    assert lab.node.commit_index == 0  # entry 3 is on all nodes, but it is from an earlier term
    lab.ack("n2", match=4)
    assert lab.node.commit_index == 4
    assert [entry.term for entry in lab.events.committed_entries] == [1, 2, 2, term]


@pytest.mark.parametrize(
    "reply",
    [
        AppendReply(2, True, 99, 0),  # an index that was never sent
        AppendReply(2, True, 0, 0),
        AppendReply(2, False, 99, 0),
    ],
)
def test_impossible_append_replies_are_ignored(reply: AppendReply) -> None:
    lab = Lab(1)
    term = lab.lead()
    assert term == 2
    lab.node.propose(b"x", "token")
    lab.flush()
    lab.receive("n2", reply)
    lab.receive("n9", AppendReply(2, True, 3, 0))  # not a member
    assert lab.node.commit_index == 2
    assert lab.node.peers["n2"].match == 2
    assert lab.node.peers["n2"].next == 4
    assert not lab.events.halts


def test_learners_do_not_count_toward_a_commit() -> None:
    lab = leading(1, learners="n4 n5")
    lab.node.propose(b"x", "token")
    lab.flush()
    lab.ack("n4", "n5")
    assert lab.node.commit_index == 2
    assert lab.node.peers["n4"].match == 3
    lab.ack("n3")
    assert lab.node.commit_index == 3


def test_a_deposed_leader_fails_each_pending_proposal_once_as_outcome_unknown() -> None:
    lab = leading(1)
    for number in range(5):
        lab.node.propose(b"x", number)
    lab.flush()
    lab.receive("n3", Append(9, 0, 0, 0, 0))
    assert all(isinstance(lab.events.results[number], OutcomeUnknown) for number in range(5))
    lab.receive("n3", Append(9, 2, lab.terms[1], 7, 0, tuple(item(index, 9) for index in range(3, 8))))
    assert lab.events.indexes == [1, 2, 3, 4, 5, 6, 7]
    assert all(count == 1 for count in lab.events.answers.values())


def test_a_leader_with_a_full_disk_steps_down() -> None:
    """Followers may already have the entry that the leader could not write."""
    lab = leading(1)
    lab.disk.plan(1, Fault.NO_SPACE)
    lab.node.propose(b"x", "token")
    lab.flush()
    assert lab.last(Append, "n2").entries[0].payload == b"x"
    assert (lab.node.role, lab.node.leader, lab.raft_log.last_index) == (FOLLOWER, None, 2)
    assert isinstance(lab.events.results["token"], OutcomeUnknown)
    lab.ack("n2", "n3", match=3)
    assert lab.node.commit_index == 2
    assert not lab.events.halts


def test_a_leader_whose_write_fails_halts_without_answering() -> None:
    lab = leading(1)
    lab.disk.plan(1, Fault.SYNC_FAILS)
    lab.node.propose(b"x", "token")
    lab.flush()
    assert len(lab.events.halts) == 1
    assert "token" not in lab.events.results  # the replicator fails the pending calls


def test_a_proposal_on_a_closed_log_is_answered_and_halts_the_node() -> None:
    lab = leading(1)
    lab.raft_log.close()
    lab.node.propose(b"x", "write")
    assert lab.events.answers["write"] == 1
    assert len(lab.events.halts) == 1
    lab.node.change(lambda now: now, "change")
    assert lab.events.answers["change"] == 1


def test_an_entry_that_is_too_large_is_refused() -> None:
    lab = leading(1)
    lab.node.propose(bytes((16 << 20) + 1), "large")
    assert isinstance(lab.events.results["large"], Refused)
    assert lab.node.role == LEADER


# -- flow control ------------------------------------------------------------------------------------------------------------


def test_flow_control_limits_the_messages_and_bytes_in_flight() -> None:
    size = record_size(100)
    lab = leading(1, flow=Flow(append_bytes=2 * size, inflight_messages=3, inflight_bytes=100 * size))
    for number in range(20):
        lab.node.propose(bytes(100), number)
    lab.flush()
    assert [len(append.entries) for append in lab.all(Append, "n2")] == [2, 2, 2]
    lab.ack("n2", match=4)
    assert [len(append.entries) for append in lab.all(Append, "n2")] == [2, 2, 2, 2]
    lab = leading(1, flow=Flow(append_bytes=2 * size, inflight_messages=100, inflight_bytes=3 * size))
    for number in range(20):
        lab.node.propose(bytes(100), number)
    lab.flush()
    assert [len(append.entries) for append in lab.all(Append, "n2")] == [2, 2]


def test_an_entry_above_the_message_size_limit_is_sent_alone() -> None:
    """Hazard E19: pysyncobj cannot send a command of 64 KiB."""
    lab = leading(1, flow=Flow(append_bytes=1000))
    for size in (10, 200_000, 10):
        lab.node.propose(bytes(size), size)
    lab.flush()
    assert [[len(entry.payload) for entry in append.entries] for append in lab.all(Append, "n2")] == [[10], [200_000], [10]]


def test_pipelined_entries_are_not_resent() -> None:
    """Hazard E3: pysyncobj rewinds at every acknowledgment, so a pipeline sends everything twice."""
    lab = leading(1, flow=Flow(append_bytes=record_size(8)))
    for number in range(20):
        lab.node.propose(bytes(8), number)
        lab.flush()
        if number % 3 == 0:
            lab.ack("n2", match=3 + number // 2)
    sent = [entry.index for append in lab.all(Append, "n2") for entry in append.entries]
    assert sent == list(range(3, 23))


def test_flow_control_allows_one_message_in_flight_until_the_follower_replies() -> None:
    lab = Lab(1, flow=Flow(append_bytes=record_size(8)))
    lab.elect()
    lab.sent.clear()
    for number in range(5):
        lab.node.propose(bytes(8), number)
        lab.flush()
    assert lab.all(Append, "n3") == []
    lab.ack("n3", match=2)
    assert len(lab.all(Append, "n3")) == 5


def test_a_lost_append_is_detected_by_the_next_heartbeat() -> None:
    lab = leading(1)
    lab.node.propose(b"x", "token")
    lab.flush()
    lab.sent.clear()
    lab.pass_time(TIMING.heartbeat_s + 0.05)
    beat = lab.last(Append, "n2")
    assert (beat.prev_index, beat.entries) == (3, ())
    lab.receive("n2", AppendReply(lab.node.term, False, 2, 0))
    assert [entry.index for entry in lab.last(Append, "n2").entries] == [3]


def test_an_append_that_the_transport_refused_is_sent_at_the_next_flush() -> None:
    lab = leading(1, flow=Flow(append_bytes=record_size(8)))
    for number in range(4):
        lab.node.propose(bytes(8), number)
    lab.silent = {"n2"}
    lab.flush()
    lab.silent = set()
    lab.flush()
    assert [entry.index for append in lab.all(Append, "n2") for entry in append.entries] == [3, 4, 5, 6]


def test_a_disconnected_follower_is_skipped_and_catches_up_on_reconnect() -> None:
    lab = leading(1)
    lab.node.disconnected("n2")
    lab.node.propose(b"x", "token")
    lab.flush()
    assert lab.all(Append, "n2") == []
    lab.node.connected("n2")
    lab.flush()
    (beat,) = lab.all(Append, "n2")  # the leader first probes for the end of the follower's log
    assert (beat.prev_index, beat.entries) == (3, ())
    lab.receive("n2", AppendReply(lab.node.term, False, 2, 0))
    assert [entry.index for entry in lab.last(Append, "n2").entries] == [3]


def test_a_new_leader_sends_a_returning_follower_only_its_missing_entries() -> None:
    """The new leader's match index for the follower is 0. Starting from there would resend the whole log, or send a state image
    if the log has been trimmed.
    """
    lab = Lab(*[1] * 30, base=(100, 1), applied=100)
    lab.node.disconnected("n3")
    term = lab.elect()
    lab.ack("n2")
    lab.sent.clear()
    lab.node.connected("n3")
    lab.flush()
    assert lab.last(Append, "n3").prev_index == 131
    lab.receive("n3", AppendReply(term, False, 125, 0))
    assert [entry.index for entry in lab.last(Append, "n3").entries] == list(range(126, 132))
    assert lab.images.request_count == 0


def test_a_follower_that_keeps_refusing_entries_is_retried_once_per_heartbeat() -> None:
    """A follower's full disk must not cause a tight loop of appends and refusals."""
    lab = leading(1)
    lab.node.propose(b"x", "token")
    lab.flush()
    refusal = AppendReply(lab.node.term, False, 2, 0)
    lab.sent.clear()
    for _ in range(50):
        lab.receive("n2", refusal)
    assert len(lab.all(Append, "n2")) == 1
    lab.pass_time(1.0, lambda: lab.receive("n2", refusal))
    assert 2 <= len([append for append in lab.all(Append, "n2") if append.entries]) <= 8
    lab.pass_time(0.2)
    lab.receive("n2", AppendReply(lab.node.term, True, 3, 0))
    assert lab.events.answers["token"] == 1


def test_flow_control_limits_the_unapplied_entries_handed_to_the_state_machine() -> None:
    lab = leading(1, flow=Flow(handed_entries=3, handed_bytes=1 << 20))
    lab.apply_all()
    for number in range(10):
        lab.node.propose(b"x", number)
    lab.flush()
    lab.ack("n2")
    assert lab.events.indexes == [1, 2, 3, 4, 5]
    lab.node.applied(3, digest(3))
    lab.flush()
    assert lab.events.indexes[-1] == 6
    lab = leading(1, flow=Flow(handed_entries=1000, handed_bytes=record_size(100) * 2))
    lab.apply_all()
    for number in range(10):
        lab.node.propose(bytes(100), number)
    lab.flush()
    lab.ack("n2")
    assert lab.events.indexes == [1, 2, 3, 4]


# -- heartbeats --------------------------------------------------------------------------------------------------------------


def test_5_2_an_idle_leader_sends_heartbeats() -> None:
    lab = leading(1)
    lab.pass_time(1.0, lambda: lab.ack("n2", "n3"))
    beats = lab.all(Append, "n2")
    assert 5 <= len(beats) <= 7
    assert all(beat == Append(2, 2, 2, 2, 0) for beat in beats)


def test_a_restarted_node_waits_a_full_election_timeout() -> None:
    lab = Lab(1, 1)
    lab.restart()
    assert lab.pass_time(0.95) == []
    assert lab.node.tick() <= TIMING.heartbeat_s


# -- restarts ----------------------------------------------------------------------------------------------------------------


def test_e9_after_a_restart_the_commit_index_is_the_applied_index() -> None:
    lab = Lab(1, 1, 1, 1)
    lab.follow("n2", 1, commit=4)
    lab.apply_all()
    lab.restart(2)
    assert lab.node.commit_index == 2
    assert lab.flush() == []
    assert lab.events.indexes == []
    lab.receive("n2", lab.heartbeat(1, 3))
    assert lab.events.indexes == [3]


def test_an_acknowledged_entry_survives_a_power_loss() -> None:
    lab = Lab(1, options=OPTIONS)
    for prev in range(1, 40):
        assert lab.ask("n2", lab.append(prev, 1), AppendReply).match == prev + 1
    lab.power_loss()
    assert lab.raft_log.last_index == 40


def test_trim_keeps_entries_not_yet_handed_to_the_state_machine() -> None:
    lab = Lab(1, options=OPTIONS)  # a few entries fill a segment
    lab.follow("n2", 1)
    for prev in range(1, 60):
        lab.receive("n2", lab.append(prev, 1))
    lab.node.trim(60)
    assert lab.raft_log.base_index == 0
    lab.receive("n2", lab.heartbeat(1, 60))
    assert lab.events.indexes == list(range(1, 61))
    lab.node.trim(10**9)
    assert 0 < lab.raft_log.base_index <= 60
    assert not lab.events.halts
