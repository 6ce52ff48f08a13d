"""Network faults under a real cluster, with each node in its own network namespace (network_lab.py).

The faults are one-way and two-way partitions, a flapping link and packet loss. Programs on the mount see no error, no node
serves stale reads, and a returning node does not depose the leader.

A seed reproduces the faults of a run, but not their timing.
"""

from __future__ import annotations

import fcntl
import random
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest

from keelfs.protos import admin_pb2, admin_pb2_grpc
from tests.kit.budget import Budget
from tests.kit.needs import require
from tests.kit.real.cluster import VOLUME
from tests.kit.real.crash_rounds import Load
from tests.kit.real.network_lab import CLIENT, Lab, NetworkCluster
from tests.kit.waiting import let_pass, wait_for
from tests.system.cluster.direct_reader import DirectReader
from tests.system.cluster.steady_writer import SteadyWriter

pytestmark = pytest.mark.full


@pytest.fixture(scope="module")
def network(module_home: Path) -> Iterator[NetworkCluster]:
    """Three nodes and a mount, shared by the tests of this module."""
    with lab_cluster(module_home, 3) as cluster:
        yield cluster


@pytest.fixture
def net(network: NetworkCluster) -> Iterator[NetworkCluster]:
    """The shared cluster with all faults removed. The teardown checks that all nodes have the same state."""
    network.heal()
    yield network
    network.heal()
    network.same_state()


@contextmanager
def lab_cluster(home: Path, count: int) -> Iterator[NetworkCluster]:
    """A running cluster in a lab of its own, mounted at home/mnt."""
    require("network")
    names = [f"n{number}" for number in range(1, count + 1)]
    with Lab(names) as lab, NetworkCluster(home, lab, names) as cluster:
        cluster.start()
        cluster.mount("mnt", "-o", "dirsync")
        yield cluster


def mountpoint(cluster: NetworkCluster) -> Path:
    return cluster.home / "mnt"


def others(cluster: NetworkCluster, name: str) -> list[str]:
    return [node for node in cluster.nodes if node != name]


def term(cluster: NetworkCluster) -> int:
    view = cluster.view()
    assert view is not None
    return view.term


def wait_for_new_leader(cluster: NetworkCluster, old: str) -> str:
    """Wait until a node other than `old` leads, and return its name."""

    def has_new_leader() -> bool:
        view = cluster.view()
        return view is not None and view.leader not in ("", old)

    wait_for(has_new_leader, f"another leader than {old}")
    return cluster.leader()


def role(cluster: NetworkCluster, name: str) -> str:
    with cluster.admin(name) as node:
        return node.status().role


def heal_without_election(cluster: NetworkCluster, name: str) -> None:
    """Heal the network, and assert that the returning node catches up without deposing the leader."""
    leader, before = cluster.leader(), term(cluster)
    cluster.lab.heal()
    cluster.healthy()
    cluster.same_state()
    assert (cluster.leader(), term(cluster)) == (leader, before), f"{name} came back and deposed {leader}"


def test_an_isolated_leader_is_replaced_and_serves_no_stale_read(net: NetworkCluster) -> None:
    old = net.leader()
    window = net.window(net.place(old).listen)
    with (
        SteadyWriter(mountpoint(net) / "cut-off") as writer,
        DirectReader(window, net.plan.client_tls, VOLUME, writer) as reader,
    ):
        reader.wait_for_progress(20)
        began = time.monotonic()
        net.lab.cut(old, others(net, old))
        wait_for_new_leader(net, old)
        writer.wait_for_progress(50)
        wait_for(lambda: role(net, old) == "follower", "the old leader to step down")
        wait_for(lambda: any(refused_at > began for refused_at, _ in reader.refusals), "the old leader to refuse")
        writer.wait_for_progress(50)
        heal_without_election(net, old)
        writer.wait_for_progress(50)
    print("refusals of the old leader:", sorted({reason for _, reason in reader.refusals}))


@pytest.mark.parametrize("deaf", [True, False], ids=["hears-nobody", "is-not-heard"])
def test_a_leader_whose_network_works_in_one_direction_is_replaced(net: NetworkCluster, deaf: bool) -> None:
    old = net.leader()
    with SteadyWriter(mountpoint(net) / f"one-way-{deaf}") as writer:
        writer.wait_for_progress(20)
        for other in others(net, old):
            net.lab.sever(*((other, old) if deaf else (old, other)))
        wait_for_new_leader(net, old)
        writer.wait_for_progress(100)
        heal_without_election(net, old)


def test_a_follower_cut_off_only_from_the_leader_causes_no_election(net: NetworkCluster) -> None:
    leader = net.leader()
    follower = others(net, leader)[0]
    before = term(net)
    with SteadyWriter(mountpoint(net) / "pairwise") as writer:
        writer.wait_for_progress(20)
        began = time.monotonic()
        net.lab.cut(leader, [follower])
        wait_for(lambda: knows_no_leader(net, follower), f"{follower} to miss its leader")
        # The follower now asks for votes at every election timeout. Let several pass, none of which may start a new term.
        while time.monotonic() < began + 8:
            writer.wait_for_progress(20)
        assert barrier_at(net, follower) in ("not-leader", "no-quorum")
        heal_without_election(net, follower)
    assert term(net) == before


def knows_no_leader(cluster: NetworkCluster, name: str) -> bool:
    with cluster.admin(name) as node:
        return not node.status().leader


def barrier_at(cluster: NetworkCluster, name: str) -> str:
    """Send a linearizable read to this node only, which must refuse it. Return the reason."""
    credentials = grpc.ssl_channel_credentials(*cluster.plan.client_tls.read())
    with grpc.secure_channel(cluster.window(cluster.place(name).admin), credentials) as channel:
        with pytest.raises(grpc.RpcError) as caught:
            admin_pb2_grpc.AdminStub(channel).ListVolumes(admin_pb2.ListVolumesRequest(), timeout=60)  # type: ignore[no-untyped-call]
        error: Any = caught.value
        return str(dict(tuple(error.trailing_metadata() or ())).get("keelfs-reason", error.code().name))


def test_an_isolated_node_answers_no_read(net: NetworkCluster) -> None:
    follower = others(net, net.leader())[0]
    net.lab.cut(follower, others(net, follower))
    at_once = barrier_at(net, follower)  # the node still believes that it has a leader
    wait_for(lambda: knows_no_leader(net, follower), f"{follower} to miss its leader")
    later = barrier_at(net, follower)
    for reason in (at_once, later):
        assert reason in ("not-leader", "no-quorum", "unavailable")
    heal_without_election(net, follower)


def test_a_client_cut_off_only_from_the_leader_keeps_working_and_keeps_its_locks(net: NetworkCluster) -> None:
    other = net.mount("other")
    with SteadyWriter(mountpoint(net) / "client") as writer, open(mountpoint(net) / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        writer.wait_for_progress(20)
        leader, before = net.leader(), term(net)
        net.lab.cut(CLIENT, [leader])
        writer.wait_for_progress(50)
        with open(other / "lock") as rival, pytest.raises(BlockingIOError):
            fcntl.flock(rival, fcntl.LOCK_EX | fcntl.LOCK_NB)
        assert (net.leader(), term(net)) == (leader, before)
        net.lab.heal()
        writer.wait_for_progress(50)
    net.unmount("other")


def flap(cluster: NetworkCluster, load: Load, rng: random.Random, seconds: float) -> None:
    """For `seconds`, repeatedly cut a random node off for a random time, in one or both directions."""
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        name = rng.choice([cluster.leader(), *cluster.nodes])
        peers = others(cluster, name)
        for other in peers if rng.random() < 0.7 else peers[:1]:
            links = rng.choice(([(name, other), (other, name)], [(name, other)], [(other, name)]))
            for link in links:
                cluster.lab.sever(*link)
        let_pass(rng.choice((0.1, 0.5, 1.5, 4)) * rng.uniform(0.5, 1), "the fault lasts")
        cluster.lab.heal()
        let_pass(rng.uniform(0.1, 1.5), "between faults")
        assert load.process.poll() is None, f"the load noticed: {load.failures()}"


def under_load(cluster: NetworkCluster, seed: str, faults: Callable[[Load], None]) -> None:
    """Run a workload during `faults`, and verify that the files contain exactly the acknowledged changes."""
    load = Load(mountpoint(cluster), cluster.home, seed)
    try:
        load.wait_for_calls(20)
        faults(load)
        cluster.lab.heal()
        load.wait_for_calls(50)
        load.stop()
        assert not load.failures()
    finally:
        cluster.lab.heal()
        load.abandon()
    print(f"{load.calls() // 2} calls")
    load.verify({}, lost=False)


@pytest.mark.budget(full_s=30)
def test_a_flapping_link_loses_no_acknowledged_change(net: NetworkCluster, budget: Budget) -> None:
    under_load(net, f"flap/{budget.seed}", lambda load: flap(net, load, random.Random(budget.seed), budget.seconds))


@pytest.mark.rotating(3)
@pytest.mark.parametrize("share", [0.05, 0.1, 0.2])
def test_packet_loss_loses_no_acknowledged_change(net: NetworkCluster, budget: Budget, share: float) -> None:
    def lose(load: Load) -> None:
        net.lab.lose(share)
        let_pass(budget.seconds, "the fault lasts")
        assert load.process.poll() is None, f"the load noticed: {load.failures()}"

    under_load(net, f"loss-{share}/{budget.seed}", lose)


@pytest.mark.timeout(900)
def test_five_nodes_in_a_ring_make_progress_without_endless_elections(home: Path) -> None:
    """Each node reaches only its two neighbors. The leader and its neighbors are a majority, so the other two cannot win."""
    with lab_cluster(home, 5) as cluster, SteadyWriter(mountpoint(cluster) / "ring") as writer:
        cluster.healthy()
        names = list(cluster.nodes)
        before = term(cluster)
        for number, name in enumerate(names):
            neighbors = (names[number - 1], names[(number + 1) % len(names)])
            cluster.lab.cut(name, [other for other in others(cluster, name) if other not in neighbors])
        began = time.monotonic()
        while time.monotonic() < began + 30:
            writer.wait_for_progress(50)
        assert term(cluster) <= before + 3
        cluster.lab.heal()
        cluster.same_state()
