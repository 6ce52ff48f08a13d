"""Faults of a cluster with mounts.

Each function takes a target node, which is the leader half of the time, and returns a description of what it did.
"""

from __future__ import annotations

import contextlib
import itertools
import math
from collections.abc import Sequence
from random import Random

from keelfs.protos.lease_times import CLOCK_RATE_MAX, LEASE_S
from keelfs.raft.errors import ReplicationError
from tests.sim.coherence.cluster import Cluster, Node
from tests.sim.coherence.mounts import Mount


def _all_addresses(cluster: Cluster) -> list[str]:
    return [node.name for node in cluster.nodes] + [host.address for host in cluster.hosts]


def _leader(cluster: Cluster) -> Node | None:
    return next((node for node in cluster.nodes if node.leads), None)


def _cut(cluster: Cluster, name: str, others: list[str], rng: Random) -> str:
    direction = rng.choice(("|", "|", "|>", "<|"))
    cluster.network.cuts |= {(name, other) for other in others if direction != "<|"}
    cluster.network.cuts |= {(other, name) for other in others if direction != "|>"}
    return f"{name} {direction} {' '.join(others)}"


def kill(cluster: Cluster, node: Node, rng: Random) -> str:
    node.kill()
    return node.name


def lose_power(cluster: Cluster, node: Node, rng: Random) -> str:
    nodes = rng.sample(cluster.nodes, rng.randint(1, len(cluster.nodes)))
    for victim in nodes:
        cluster.lose_power(victim.host.machine, rng)
    return " ".join(victim.name for victim in nodes)


def freeze(cluster: Cluster, node: Node, rng: Random) -> str:
    host = rng.choice((node.host, node.host, rng.choice(cluster.hosts)))
    host.freeze(True)
    return host.address


def cut_node(cluster: Cluster, node: Node, rng: Random) -> str:
    """Cut the node off from one or all of the other nodes. Mounts still reach it."""
    others = [other.name for other in cluster.nodes if other is not node]
    return _cut(cluster, node.name, rng.sample(others, rng.choice((1, len(others)))), rng)


def cut_mount(cluster: Cluster, node: Node, rng: Random) -> str:
    names = rng.choice(([node.name], [member.name for member in cluster.nodes]))
    return _cut(cluster, rng.choice(cluster.hosts).address, names, rng)


def outlast_lease(cluster: Cluster, node: Node, rng: Random) -> str:
    """Cut a mount off for longer than a lease period, but less than a session's time to live. The leader may be killed too."""
    address, network = _next_writer(cluster, rng, work="lock").host.address, cluster.network
    node = _leader(cluster) or node
    cuts = {pair for other in cluster.nodes for pair in ((address, other.name), (other.name, address))} - network.cuts
    network.cuts |= cuts
    if kills := rng.random() < 0.5:
        node.kill()
    cluster.world.run_until(cluster.world.now + LEASE_S + 2.5)
    network.cuts -= cuts
    return f"{address}, and {node.name} was killed" if kills else address


def reset_connections(cluster: Cluster, node: Node, rng: Random) -> str:
    host = rng.choice((node.host, rng.choice(cluster.hosts)))
    host.reset_connections()
    return host.address


def delay(cluster: Cluster, node: Node, rng: Random) -> str:
    longest_s = rng.choice((0.01, 0.05, 0.3))
    pairs = [pair for pair in itertools.permutations(_all_addresses(cluster), 2) if rng.random() < 0.5]
    cluster.network.delays_s |= dict.fromkeys(pairs, longest_s)
    return f"up to {longest_s} s"


def drift_clocks(cluster: Cluster, node: Node, rng: Random) -> str:
    """Change the nodes' clock rates, within the limit that leases assume.

    No node's clock runs more than CLOCK_RATE_MAX times as fast as that of another node or a mount.
    """
    slowest = rng.choice((0.5, 0.8, 1.0, 1.0))
    rates = [slowest * rng.choice((1.0, CLOCK_RATE_MAX)) for _ in cluster.nodes]
    for member, rate in zip(cluster.nodes, rates, strict=True):
        member.host.set_rate(rate)
    return str(rates)


def hand_over(cluster: Cluster, node: Node, rng: Random) -> str:
    async def transfer() -> None:
        with contextlib.suppress(ReplicationError):
            await node.raft.transfer("")

    if node.leads:
        node.host.create_task(transfer())
    return node.name


def _next_writer(cluster: Cluster, rng: Random, mounts: Sequence[Mount] = (), work: str = "") -> Mount:
    """Run until one of `mounts` has just done this work (see `Cluster.last_writers`). If none does, return any.

    Files count only if the mount has not sent them to the log.
    """
    mounts, work = mounts or cluster.mounts, work or rng.choice(("files", "files", "files", "lock"))
    cluster.last_writers.clear()

    def is_due() -> bool:
        writer = cluster.last_writers.pop(work, None)
        if writer in mounts and (work != "files" or writer.has_unsent_changes):
            found.append(writer)
        return bool(found)

    found: list[Mount] = []
    cluster.world.run_while(lambda: not is_due(), 3, rng.choice((0.0002, 0.0002, 0.01)))
    return rng.choice(found or mounts)


def kill_mount(cluster: Cluster, node: Node, rng: Random) -> str:
    cluster.replace_mount(mount := _next_writer(cluster, rng))
    return mount.host.address


def lose_machine(cluster: Cluster, node: Node, rng: Random) -> str:
    """The machine of a mount loses power, with its node if it has one."""
    leader = _leader(cluster) or node
    beside_leader = [mount for mount in cluster.mounts if mount.host.machine == leader.host.machine and rng.random() < 0.7]
    host = _next_writer(cluster, rng, beside_leader).host
    cluster.lose_power(host.machine, rng)
    return host.address


def lose_mount_and_leader(cluster: Cluster, node: Node, rng: Random) -> str:
    """The double failure, unless the leader has the time to log what it holds."""
    description, leader = lose_machine(cluster, node, rng), _leader(cluster) or node
    cluster.world.run_until(cluster.world.now + rng.choice((0, 0, 0, rng.uniform(0, 3))))
    return f"{description}, {rng.choice((kill, kill, cut_node, hand_over))(cluster, leader, rng)}"


def cut_mount_with_leader(cluster: Cluster, node: Node, rng: Random) -> str:
    """Leave a mount and the leader on the same side of a partition, often until the next leader has stopped waiting."""
    side = [
        _next_writer(cluster, rng, cluster.direct_mounts, rng.choice(("files", "free lock", "free lock"))).host.address,
        (_leader(cluster) or node).name,
    ]
    others = [address for address in _all_addresses(cluster) if address not in side]
    cluster.network.cuts |= {*itertools.product(side, others), *itertools.product(others, side)}
    cluster.world.run_until(cluster.world.now + rng.choice((0, LEASE_S + 2.5, LEASE_S + 2.5)))
    return " ".join(side)


def slow_store(cluster: Cluster, node: Node, rng: Random) -> str:
    """Uploads end at about the time at which the leader logs by itself, or later, or not at all."""
    cluster.network.upload_s = rng.choice((1.2, 1.2, 2.0, math.inf))
    return f"up to {cluster.network.upload_s} s"


def mount_outage(cluster: Cluster, node: Node, rng: Random) -> str:
    host = _next_writer(cluster, rng).host
    if rng.random() < 0.5:
        return _cut(cluster, host.address, [other.name for other in cluster.nodes], rng)
    host.freeze(True)
    return f"{host.address} is frozen"


def quorum_outage(cluster: Cluster, node: Node, rng: Random) -> str:
    nodes, actions = cluster.nodes, []
    for victim in rng.sample(nodes, rng.randint(len(nodes) // 2 + 1, len(nodes))):
        action = rng.choice(("killed", "frozen", "cut off"))
        if action == "killed":
            cluster.lose_power(victim.host.machine, rng)
        elif action == "frozen":
            victim.host.freeze(True)
        else:
            _cut(cluster, victim.name, [other.name for other in nodes if other is not victim], rng)
        actions.append(f"{victim.name} is {action}")
    return ", ".join(actions)


#: These faults last longer than a session's time to live, as does any fault that starts together with them.
OUTAGES = (mount_outage, quorum_outage)
FAULTS = (kill, lose_power, freeze, cut_node, cut_node, cut_mount, reset_connections, delay, drift_clocks, hand_over)
FAULTS += (
    kill_mount,
    outlast_lease,
    *OUTAGES,
    lose_machine,
    lose_mount_and_leader,
    cut_mount_with_leader,
    slow_store,
    slow_store,
)
BY_NAME = {fault.__name__: fault for fault in FAULTS}


def heal(cluster: Cluster) -> None:
    cluster.network.cuts.clear()
    cluster.network.delays_s.clear()
    cluster.network.upload_s = 0.0
    for node in cluster.nodes:
        if node.host.is_dead:
            node.start()
    for host in cluster.network.hosts.values():
        host.freeze(False)
        host.set_rate(1.0)
