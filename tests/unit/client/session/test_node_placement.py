"""Which node a client chooses."""

from __future__ import annotations

from collections import Counter

import pytest

from keelfs.base.errors import ClientError
from keelfs.client.session.placement import AUTO, FEW, LEADER, Placement
from keelfs.client.volume_url import Address
from keelfs.core.numbers import GROUPS_MAX
from keelfs.protos.referral import PORT_SHIFTS
from keelfs.protos.session_limits import CROWD

NODES = tuple(Address(f"n{number}") for number in range(5))


def placed(session: int, sessions: int, count: int = 4, wish: str = AUTO, *, is_snapshot: bool = False) -> Placement:
    times_s = dict.fromkeys(NODES, 0.0002)
    return Placement(wish, is_snapshot, session, sessions, NODES[:count], NODES[0], times_s, b"%d " % session)


def shares(sessions: int, *, is_snapshot: bool = False) -> list[int]:
    """In twelfths."""
    firsts = Counter(placed(one, sessions, is_snapshot=is_snapshot).ranked()[0] for one in range(1, 1201))
    return [round(firsts[node] / 100) for node in NODES[:4]]


def test_a_larger_crowd_makes_no_more_moves_a_second() -> None:
    assert [count / placed(1, count).slowdown for count in (FEW, CROWD, 10 * CROWD)] == [FEW, CROWD, CROWD]


def test_few_mounts_stay_at_the_leader_more_spread_and_many_avoid_it() -> None:
    assert not placed(1, FEW).takes_any_node
    assert placed(1, FEW).better(NODES[1], is_proxied=True) == [NODES[0]]
    assert shares(FEW + 1) == shares(1, is_snapshot=True) == [3, 3, 3, 3]
    assert shares(CROWD + 1) == shares(CROWD + 1, is_snapshot=True) == [0, 4, 4, 4]


def test_a_new_node_takes_its_share_and_no_other_mount_moves() -> None:
    moves = [placed(one, 9999, 5).better(placed(one, 9999).ranked()[0], is_proxied=True) for one in range(1, 401)]
    assert {tuple(one) for one in moves} == {(), (NODES[4],)}
    assert 70 < sum(map(len, moves)) < 130


def test_a_clearly_nearer_node_comes_first_and_one_that_was_never_reached_not_at_all() -> None:
    firsts = set()
    for session in range(1, 50):
        one = placed(session, 500)
        one.round_trips_s = {NODES[0]: 0.03, NODES[1]: 0.0002, NODES[2]: 0.0015}
        assert (one.ranked()[2:], one.unmeasured()) == ([NODES[0]], [NODES[0], NODES[3]])
        firsts.add(one.ranked()[0])
    assert firsts == {NODES[1], NODES[2]}


def test_a_node_is_far_only_after_three_slow_round_trips() -> None:
    one, (near, noisy, far) = placed(1, 500, count=3), NODES[:3]
    one.round_trips_s = {}
    for times_s in ({near: 0.0002, noisy: 0.03, far: 0.03}, {noisy: 0.0002, far: 0.03}, {far: 0.03}, {}):
        assert one.unmeasured() == list(times_s)
        for node, time_s in times_s.items():
            one.measured(node, time_s)
    assert one.ranked()[-1] == far


def test_a_new_client_first_tries_the_node_that_it_will_prefer() -> None:
    for session in range(1, 20):
        known = placed(session, 500)
        assert Placement(AUTO, seed=known.seed).guessed(NODES[:4]) == known.ranked()
        assert known.guessed(NODES) == Placement(LEADER, seed=known.seed).guessed(NODES) == NODES


def test_the_leader_is_recognized_under_another_name() -> None:
    assert placed(1, 500, wish="n0").better(Address("alias"), is_proxied=False) == []


def test_a_wish_overrides_the_size_unless_the_cluster_has_no_proxies() -> None:
    assert not placed(1, 9999, wish=LEADER, is_snapshot=True).takes_any_node
    named = placed(1, 1, wish="n2")
    assert named.ranked()[0] == NODES[2]
    named.leader = None
    assert (named.takes_any_node, named.unmeasured(), named.better(NODES[0], is_proxied=False)) == (False, [], [])
    with pytest.raises(ClientError, match="not an address"):
        Placement("n2:x")


def test_a_preferred_node_is_also_preferred_in_another_raft_group() -> None:
    """The mount warned that the node is unknown, and asked the wrong group every 2 s."""
    assert len(PORT_SHIFTS) == 2 * GROUPS_MAX - 1
    nodes = (Address("a", 7426), Address("b", 7426), Address("b", 7618))
    for wish, preferred in (("b:7420", nodes[1]), ("b:7612", nodes[2]), ("a:7429", nodes[0])):
        placement = Placement(wish, session=1, nodes=nodes, leader=nodes[0])
        assert placement.ranked() == [preferred]
        assert not placement.names_no_node(nodes[0])
    assert Placement("b:7421", session=1, nodes=nodes, leader=nodes[0]).names_no_node(nodes[0])
