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
    """Return the share of mounts that prefer each of the four nodes, in twelfths."""
    firsts = Counter(placed(session, sessions, is_snapshot=is_snapshot).ranked()[0] for session in range(1, 1201))
    return [round(firsts[node] / 100) for node in NODES[:4]]


def test_the_rate_at_which_sessions_switch_nodes_is_capped_in_a_crowd() -> None:
    assert [count / placed(1, count).slowdown for count in (FEW, CROWD, 10 * CROWD)] == [FEW, CROWD, CROWD]


def test_mounts_move_away_from_the_leader_as_their_number_grows() -> None:
    assert not placed(1, FEW).takes_any_node
    assert placed(1, FEW).better(NODES[1], is_proxied=True) == [NODES[0]]
    assert shares(FEW + 1) == shares(1, is_snapshot=True) == [3, 3, 3, 3]
    assert shares(CROWD + 1) == shares(CROWD + 1, is_snapshot=True) == [0, 4, 4, 4]


def test_adding_a_node_moves_only_its_share_of_the_mounts() -> None:
    moves = [placed(session, 9999, 5).better(placed(session, 9999).ranked()[0], is_proxied=True) for session in range(1, 401)]
    assert {tuple(targets) for targets in moves} == {(), (NODES[4],)}
    assert 70 < sum(map(len, moves)) < 130


def test_nearer_nodes_rank_first_and_unreached_nodes_are_left_out() -> None:
    firsts = set()
    for session in range(1, 50):
        placement = placed(session, 500)
        placement.round_trips_s = {NODES[0]: 0.03, NODES[1]: 0.0002, NODES[2]: 0.0015}
        assert (placement.ranked()[2:], placement.unmeasured()) == ([NODES[0]], [NODES[0], NODES[3]])
        firsts.add(placement.ranked()[0])
    assert firsts == {NODES[1], NODES[2]}


def test_a_node_is_ranked_as_distant_only_after_three_slow_round_trips() -> None:
    placement, (near, noisy, far) = placed(1, 500, count=3), NODES[:3]
    placement.round_trips_s = {}
    for times_s in ({near: 0.0002, noisy: 0.03, far: 0.03}, {noisy: 0.0002, far: 0.03}, {far: 0.03}, {}):
        assert placement.unmeasured() == list(times_s)
        for node, time_s in times_s.items():
            placement.measured(node, time_s)
    assert placement.ranked()[-1] == far


def test_a_new_client_first_tries_the_node_that_it_will_prefer() -> None:
    for session in range(1, 20):
        placement = placed(session, 500)
        assert Placement(AUTO, seed=placement.seed).dial_order(NODES[:4]) == placement.ranked()
        assert placement.dial_order(NODES) == Placement(LEADER, seed=placement.seed).dial_order(NODES) == NODES


def test_a_client_recognizes_the_leader_under_an_alias_address() -> None:
    assert placed(1, 500, wish="n0").better(Address("alias"), is_proxied=False) == []


def test_a_preferred_node_overrides_automatic_placement_if_there_are_proxies() -> None:
    assert not placed(1, 9999, wish=LEADER, is_snapshot=True).takes_any_node
    named = placed(1, 1, wish="n2")
    assert named.ranked()[0] == NODES[2]
    named.leader = None
    assert (named.takes_any_node, named.unmeasured(), named.better(NODES[0], is_proxied=False)) == (False, [], [])
    with pytest.raises(ClientError, match="not an address"):
        Placement("n2:x")


def test_a_preferred_node_is_also_preferred_in_another_raft_group() -> None:
    """Regression: the mount warned that the node was unknown, and asked the wrong group every 2 s."""
    assert len(PORT_SHIFTS) == 2 * GROUPS_MAX - 1
    nodes = (Address("a", 7426), Address("b", 7426), Address("b", 7618))
    for wish, preferred in (("b:7420", nodes[1]), ("b:7612", nodes[2]), ("a:7429", nodes[0])):
        placement = Placement(wish, session=1, nodes=nodes, leader=nodes[0])
        assert placement.ranked() == [preferred]
        assert not placement.names_no_node(nodes[0])
    assert Placement("b:7421", session=1, nodes=nodes, leader=nodes[0]).names_no_node(nodes[0])
