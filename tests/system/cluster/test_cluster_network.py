"""Networks that fail under a real cluster, each node in a network of its own (network_lab.py): partitions in all directions, a
link that comes and goes, lost packets. Programs on the mount see no error; no node answers with what is not true any more; a
node that comes back deposes nobody.

A seed repeats the faults of a run, though not their moments.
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
    with made(module_home, 3) as cluster:
        yield cluster


@pytest.fixture
def net(network: NetworkCluster) -> Iterator[NetworkCluster]:
    """The same, with nothing broken; afterwards all nodes have the same state."""
    network.mend()
    yield network
    network.mend()
    network.same_state()


@contextmanager
def made(home: Path, count: int) -> Iterator[NetworkCluster]:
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


def another_leads(cluster: NetworkCluster, old: str) -> str:
    """Wait for it; its name."""

    def look_again() -> bool:
        view = cluster.view()
        return view is not None and view.leader not in ("", old)

    wait_for(look_again, f"another leader than {old}")
    return cluster.leader()


def role(cluster: NetworkCluster, name: str) -> str:
    with cluster.admin(name) as node:
        return node.status().role


def comes_back(cluster: NetworkCluster, name: str) -> None:
    """A node that was away has everything, and has deposed nobody."""
    leader, before = cluster.leader(), term(cluster)
    cluster.lab.heal()
    cluster.healthy()
    cluster.same_state()
    assert (cluster.leader(), term(cluster)) == (leader, before), f"{name} came back and deposed {leader}"


def test_a_leader_that_is_cut_off_is_replaced_and_tells_nothing_old(net: NetworkCluster) -> None:
    old = net.leader()
    window = net.window(net.place(old).listen)
    with (
        SteadyWriter(mountpoint(net) / "cut-off") as writer,
        DirectReader(window, net.plan.client_tls, VOLUME, writer) as reader,
    ):
        reader.more(20)
        began = time.monotonic()
        net.lab.cut(old, others(net, old))
        another_leads(net, old)
        writer.more(50)
        wait_for(lambda: role(net, old) == "follower", "the old leader to step down")
        wait_for(lambda: any(at > began for at, _ in reader.refusals), "the old leader to refuse")
        writer.more(50)
        comes_back(net, old)
        writer.more(50)
    print("refusals of the old leader:", sorted({reason for _, reason in reader.refusals}))


@pytest.mark.parametrize("deaf", [True, False], ids=["hears-nobody", "is-not-heard"])
def test_a_leader_whose_network_works_in_one_direction_is_replaced(net: NetworkCluster, deaf: bool) -> None:
    old = net.leader()
    with SteadyWriter(mountpoint(net) / f"one-way-{deaf}") as writer:
        writer.more(20)
        for other in others(net, old):
            net.lab.sever(*((other, old) if deaf else (old, other)))
        another_leads(net, old)
        writer.more(100)
        comes_back(net, old)


def test_a_follower_that_misses_only_the_leader_causes_no_election(net: NetworkCluster) -> None:
    leader = net.leader()
    away = others(net, leader)[0]
    before = term(net)
    with SteadyWriter(mountpoint(net) / "pairwise") as writer:
        writer.more(20)
        began = time.monotonic()
        net.lab.cut(leader, [away])
        wait_for(lambda: knows_no_leader(net, away), f"{away} to miss its leader")
        # It asks for votes at every timeout now; for several of them nothing may come of it.
        while time.monotonic() < began + 8:
            writer.more(20)
        assert barrier_at(net, away) in ("not-leader", "no-quorum")
        comes_back(net, away)
    assert term(net) == before


def knows_no_leader(cluster: NetworkCluster, name: str) -> bool:
    with cluster.admin(name) as node:
        return not node.status().leader


def barrier_at(cluster: NetworkCluster, name: str) -> str:
    """Ask this node, and nobody else, for something that only a current state can tell. Return why it refuses."""
    credentials = grpc.ssl_channel_credentials(*cluster.plan.client_tls.read())
    with grpc.secure_channel(cluster.window(cluster.place(name).admin), credentials) as channel:
        with pytest.raises(grpc.RpcError) as caught:
            admin_pb2_grpc.AdminStub(channel).ListVolumes(admin_pb2.ListVolumesRequest(), timeout=60)  # type: ignore[no-untyped-call]
        error: Any = caught.value
        return str(dict(tuple(error.trailing_metadata() or ())).get("keelfs-reason", error.code().name))


def test_an_isolated_node_answers_no_read(net: NetworkCluster) -> None:
    away = others(net, net.leader())[0]
    net.lab.cut(away, others(net, away))
    at_once = barrier_at(net, away)  # it believes still that there is a leader
    wait_for(lambda: knows_no_leader(net, away), f"{away} to miss its leader")
    later = barrier_at(net, away)
    for reason in (at_once, later):
        assert reason in ("not-leader", "no-quorum", "unavailable")
    comes_back(net, away)


def test_a_client_that_misses_only_the_leader_goes_on_with_its_locks(net: NetworkCluster) -> None:
    other = net.mount("other")
    with SteadyWriter(mountpoint(net) / "client") as writer, open(mountpoint(net) / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        writer.more(20)
        leader, before = net.leader(), term(net)
        net.lab.cut(CLIENT, [leader])
        writer.more(50)
        with open(other / "lock") as rival, pytest.raises(BlockingIOError):
            fcntl.flock(rival, fcntl.LOCK_EX | fcntl.LOCK_NB)
        assert (net.leader(), term(net)) == (leader, before)
        net.lab.heal()
        writer.more(50)
    net.unmount("other")


def flap(cluster: NetworkCluster, load: Load, rng: random.Random, seconds: float) -> None:
    """Cut one node off, in one direction or both, again and again. How long is what is tested."""
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        name = rng.choice([cluster.leader(), *cluster.nodes])
        away = others(cluster, name)
        for other in away if rng.random() < 0.7 else away[:1]:
            links = rng.choice(([(name, other), (other, name)], [(name, other)], [(other, name)]))
            for link in links:
                cluster.lab.sever(*link)
        let_pass(rng.choice((0.1, 0.5, 1.5, 4)) * rng.uniform(0.5, 1), "the fault lasts")
        cluster.lab.heal()
        let_pass(rng.uniform(0.1, 1.5), "between faults")
        assert load.process.poll() is None, f"the load noticed: {load.failures()}"


def under_load(cluster: NetworkCluster, seed: str, faults: Callable[[Load], None]) -> None:
    """What was acknowledged while the network failed is there, as it was written, and nothing else."""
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
def test_a_flapping_link_loses_nothing(net: NetworkCluster, budget: Budget) -> None:
    under_load(net, f"flap/{budget.seed}", lambda load: flap(net, load, random.Random(budget.seed), budget.seconds))


@pytest.mark.rotating(3)
@pytest.mark.parametrize("share", [0.05, 0.1, 0.2])
def test_lost_packets_lose_nothing(net: NetworkCluster, budget: Budget, share: float) -> None:
    def lose(load: Load) -> None:
        net.lab.lose(share)
        let_pass(budget.seconds, "the fault lasts")
        assert load.process.poll() is None, f"the load noticed: {load.failures()}"

    under_load(net, f"loss-{share}/{budget.seed}", lose)


@pytest.mark.timeout(900)
def test_five_nodes_in_a_ring_go_on_without_endless_elections(home: Path) -> None:
    """Each hears its two neighbours only: with the leader that is a majority, and the other two cannot have one."""
    with made(home, 5) as cluster, SteadyWriter(mountpoint(cluster) / "ring") as writer:
        cluster.healthy()
        names = list(cluster.nodes)
        before = term(cluster)
        for number, name in enumerate(names):
            neighbours = (names[number - 1], names[(number + 1) % len(names)])
            cluster.lab.cut(name, [other for other in others(cluster, name) if other not in neighbours])
        began = time.monotonic()
        while time.monotonic() < began + 30:
            writer.more(50)
        assert term(cluster) <= before + 3
        cluster.lab.heal()
        cluster.same_state()
