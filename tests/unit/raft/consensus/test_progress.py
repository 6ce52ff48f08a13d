"""A leader's view of a follower: raft/consensus/progress.py."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keelfs.raft.consensus.progress import Progress
from keelfs.raft.consensus.timing import Flow

FLOW = Flow(inflight_messages=4, inflight_bytes=1000)


def replicating(match: int = 10, next_: int = 11) -> Progress:
    peer = Progress(next_, 0.0)
    peer.acknowledged(match)
    return peer


def test_a_probing_follower_gets_one_message_at_a_time() -> None:
    peer = Progress(11, 0.0)
    assert peer.may_send(FLOW, 0.0)
    peer.sent(15, 100)
    assert not peer.may_send(FLOW, 0.0)
    assert (peer.match, peer.next) == (0, 16)
    peer.acknowledged(15)
    assert (peer.match, peer.next, peer.inflight_bytes, peer.probing) == (15, 16, 0, False)


@pytest.mark.parametrize(("messages", "size"), [(4, 10), (2, 500)])
def test_a_replicating_follower_gets_messages_up_to_the_flow_limits(messages: int, size: int) -> None:
    peer = replicating()
    sent = 0
    while peer.may_send(FLOW, 0.0):
        peer.sent(peer.next, size)
        sent += 1
    assert sent == messages
    peer.acknowledged(peer.match + 1)
    assert peer.may_send(FLOW, 0.0)


@pytest.mark.parametrize(
    ("acknowledged", "match", "next_", "inflight"),
    [
        (12, 12, 14, 1),
        (13, 13, 14, 0),
        (11, 11, 14, 2),  # part of a message
        (10, 10, 14, 2),  # a stale reply
        (3, 10, 14, 2),  # an even older reply
        (20, 20, 21, 0),  # more than was sent: the follower already had these entries
    ],
)
def test_an_acknowledgment_advances_match_and_releases_inflight_messages(
    acknowledged: int, match: int, next_: int, inflight: int
) -> None:
    peer = replicating()
    peer.sent(12, 1)
    peer.sent(13, 1)
    peer.acknowledged(acknowledged)
    assert (peer.match, peer.next, len(peer.inflight), peer.inflight_bytes) == (match, next_, inflight, inflight)


@pytest.mark.parametrize(
    ("hint", "next_"),
    [
        (12, 13),
        (10, 11),
        (5, 11),  # below its match index: a stale reply
        (50, 20),  # the hint is beyond the sent entries, so `next` goes back by one
    ],
)
def test_the_next_index_stays_above_the_match_index_after_a_refused_append(hint: int, next_: int) -> None:
    peer = replicating()
    peer.sent(20, 100)
    peer.refused(hint, 1.0)
    assert (peer.match, peer.next, peer.probing, peer.inflight_bytes) == (10, next_, True, 0)
    assert peer.may_send(FLOW, 0.0)


def test_a_repeated_refusal_at_the_same_index_pauses_sending() -> None:
    peer = replicating()
    peer.sent(20, 100)
    peer.refused(10, 1.0)
    peer.sent(20, 100)
    peer.refused(10, 1.0)
    assert not peer.may_send(FLOW, 0.9)
    assert peer.may_send(FLOW, 1.0)
    peer.sent(20, 100)
    peer.acknowledged(20)
    assert peer.may_send(FLOW, 0.0)


def test_append_rejections_with_decreasing_index_hints_do_not_pause_replication() -> None:
    peer = Progress(100, 0.0)
    for hint in (90, 70, 40, 0):
        peer.sent(peer.next, 1)
        peer.refused(hint, 1.0)
        assert peer.next == hint + 1
        assert peer.may_send(FLOW, 0.0)


def test_an_image_offer_stays_until_its_index_is_acknowledged() -> None:
    peer = replicating()
    peer.offered = (50, 0.0)
    peer.acknowledged(49)
    assert peer.offered is not None
    peer.acknowledged(50)
    assert (peer.offered, peer.next) == (None, 51)


_STEPS = st.one_of(
    st.tuples(st.just("send"), st.integers(1, 5), st.integers(1, 400)),
    st.tuples(st.just("ack"), st.integers(0, 60), st.just(0)),
    st.tuples(st.just("refuse"), st.integers(0, 60), st.just(0)),
    st.tuples(st.just("restart"), st.integers(0, 60), st.just(0)),
)


@pytest.mark.full
@given(st.lists(_STEPS, max_size=60))
def test_progress_invariants_hold_for_any_sequence_of_replies(steps: list[tuple[str, int, int]]) -> None:
    """`match` never decreases, `next` is above it, the byte count is exact, and the flow limits hold."""
    peer = Progress(11, 0.0)
    for action, number, size in steps:
        match = peer.match
        if action == "send":
            if peer.may_send(FLOW, 0.0):
                peer.sent(peer.next + number - 1, size)
        elif action == "ack":
            peer.acknowledged(number)
        elif action == "refuse":
            peer.refused(number, 0.0)
        else:
            peer.restart(number)
        assert peer.match >= match
        assert peer.next > peer.match
        assert peer.inflight_bytes == sum(message_bytes for _, message_bytes in peer.inflight)
        assert len(peer.inflight) <= FLOW.inflight_messages
        assert peer.inflight_bytes <= FLOW.inflight_bytes + 400
