"""The rule by which a leader hands over, tested with synthetic latencies. In test_sim_bad_days.py, servers measure them."""

from __future__ import annotations

import math

import pytest

from keelfs.raft.consensus.messages import TimeoutNow
from keelfs.raft.fitness import Wait
from tests.sim.cluster import Cluster
from tests.sim.hazards import started


def elections_with(cluster: Cluster, wait: Wait, waits_s: tuple[float, ...]) -> int:
    """Let n1, n2 and so on measure these waits for a while, and return the number of elections."""
    term = cluster.wait_for_leader().node.term
    for _ in range(40):
        for process, seconds in zip(cluster.running(), waits_s, strict=True):
            process.node.fitness.waits.record(wait, seconds)
        cluster.world.run_until(cluster.world.now + 0.5)
    return cluster.wait_for_leader().node.term - term


@pytest.mark.parametrize(
    ("wait", "waits_s", "leader"),
    [
        (Wait.SYNC, (0.4, 0.4, 0.001), "n3"),
        (Wait.SYNC, (0.4, 0.001, 0.09), "n2"),
        (Wait.SYNC, (0.4, 0.2, 0.2), "n1"),
        (Wait.SYNC, (0.02, 0.0001, 0.0001), "n1"),
        (Wait.SPACE, (math.inf, math.inf, 0), "n1"),
    ],
)
def test_a_leader_hands_over_only_to_a_clearly_fitter_node(wait: Wait, waits_s: tuple[float, ...], leader: str) -> None:
    cluster = started()
    assert elections_with(cluster, wait, waits_s) == (leader != "n1")
    assert cluster.wait_for_leader().name == leader


def test_a_slow_leader_steps_down_if_its_transfer_fails() -> None:
    cluster = started()
    cluster.network.watch = lambda sender, receiver, message: not isinstance(message, TimeoutNow)
    assert elections_with(cluster, Wait.SYNC, (0.4, 0, 0)) == 1
    assert cluster.wait_for_leader().name != "n1"


def test_a_slow_node_is_elected_if_there_is_no_other_candidate() -> None:
    cluster = started()
    assert elections_with(cluster, Wait.SYNC, (0, 0.4, 0)) == 0
    cluster.process("n3").node.abstains = True
    cluster["n1"].crash("kill")
    cluster.world.run_until(cluster.world.now + 1)
    assert cluster.leader() is None
    assert cluster.wait_for_leader().name == "n2"


@pytest.mark.parametrize(("sync_s", "elections"), [(0.4, 0), (0.001, 1)])
def test_a_leader_hands_over_to_a_restarted_node_only_after_it_proves_fitter(sync_s: float, elections: int) -> None:
    cluster = started()
    assert elections_with(cluster, Wait.SYNC, (0.4, 0.4, 0.4)) == 0
    cluster["n2"].crash("kill")
    cluster["n2"].start()
    assert elections_with(cluster, Wait.LOOP, (0, 0, 0)) == 0, "n2 has not synced yet"
    assert elections_with(cluster, Wait.SYNC, (0.4, sync_s, 0.4)) == elections
