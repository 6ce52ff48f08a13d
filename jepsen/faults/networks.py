"""Network faults: partitions, packet loss, delay, duplication and reordering. Also partitioned and killed clients."""

from __future__ import annotations

import random
import signal
import time

from jepsen.cluster import Cluster
from jepsen.faults.fault import Fault
from jepsen.faults.nodes import follower, kill


def _others(cluster: Cluster, name: str) -> list[str]:
    return [other for other in cluster.nodes if other != name]


def packet_fault(cluster: Cluster, description: str, before: int = 0) -> Fault:
    """Return a fault whose effect is the number of affected packets.

    `before` is the number of packets that matched iptables rules which have since been removed.
    """

    def effect() -> str:
        count = before + cluster.lab.caught()
        return f"{count} packets" if count else ""

    return Fault(description, effect)


def cut_leader(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """Partition the leader from the other nodes. Clients still reach it."""
    cluster.lab.cut(leader, _others(cluster, leader))
    return packet_fault(cluster, f"{leader} | {' '.join(_others(cluster, leader))}")


def cut_leader_with_client(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """Partition the leader and one client from all others, so that the client reaches only a deposed leader."""
    client = rng.choice(sorted(cluster.mounts))
    others = _others(cluster, leader)
    cluster.lab.cut(leader, [*others, *(other for other in cluster.mounts if other != client)])
    cluster.lab.cut(client, others)
    return packet_fault(cluster, f"{leader} {client} | {' '.join(others)} and the other clients")


def cut_follower(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    name = follower(cluster, leader, rng)
    cluster.lab.cut(name, _others(cluster, name))
    return packet_fault(cluster, f"{name} | {' '.join(_others(cluster, name))}")


def one_way(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """Create an asymmetric partition: drop the leader's packets either from or to the other nodes."""
    deaf = rng.random() < 0.5
    for other in _others(cluster, leader):
        cluster.lab.sever(*((other, leader) if deaf else (leader, other)))
    return packet_fault(cluster, f"{leader} {'cannot receive' if deaf else 'cannot send'}")


def cut_link(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """Partition the leader from one follower. Both still reach the other nodes."""
    other = follower(cluster, leader, rng)
    cluster.lab.cut(leader, [other])
    return packet_fault(cluster, f"{leader} | {other}")


def flapping(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """Partition and reconnect the leader several times in quick succession."""
    count = 0
    for _ in range(rng.randint(3, 6)):
        cluster.lab.cut(leader, _others(cluster, leader))
        time.sleep(rng.uniform(0.1, 0.8))
        count += cluster.lab.caught()
        cluster.lab.uncut(leader, _others(cluster, leader))
        time.sleep(rng.uniform(0.1, 0.5))
    return packet_fault(cluster, leader, count)


def lose_packets(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    fraction = rng.choice((0.02, 0.1, 0.2))
    cluster.lab.lose(fraction)
    return packet_fault(cluster, f"{fraction:.0%} of all packets")


def delay_packets(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """Delay each packet by a random time, which also reorders them."""
    longest_s = rng.choice((0.01, 0.05, 0.2))
    cluster.lab.delay(longest_s, rng)
    return packet_fault(cluster, f"up to {longest_s * 1000:.0f} ms")


def duplicate_packets(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    fraction = rng.choice((0.1, 0.5))
    cluster.lab.duplicate(fraction)
    return packet_fault(cluster, f"{fraction:.0%} of all packets")


def _servers(cluster: Cluster) -> list[str]:
    """Return the hosts to which a client may connect."""
    return [*cluster.nodes, *([cluster.mirror.name] if cluster.mirror is not None else [])]


def deafen_client(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """Drop the replies to a client and then reset its connections, so that it retries requests that have taken effect."""
    client = rng.choice(sorted(cluster.mounts))
    for server in _servers(cluster):
        cluster.lab.sever(server, client)
    time.sleep(rng.uniform(0.2, 1.0))
    cluster.lab.reset(client)
    return packet_fault(cluster, client)


def abort_client(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """Abort a client's connections, which the nodes notice immediately, and keep it from reconnecting."""
    client = rng.choice(sorted(cluster.mounts))
    closed = cluster.lab.abort(client)
    cluster.lab.cut(client, _servers(cluster))
    return Fault(client, lambda: f"{closed} connections" if closed else "")


def cut_client(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    client = rng.choice(sorted(cluster.mounts))
    cluster.lab.cut(client, _servers(cluster))
    return packet_fault(cluster, client)


def kill_client(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    client = rng.choice(sorted(cluster.mounts))
    cluster.kill_mount(client)
    return Fault(client, lambda: "" if cluster.mounts[client].runs else "dead")


def kill_client_and_leader(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    client = rng.choice(sorted(cluster.mounts))
    cluster.mounts[client].send_signal(signal.SIGKILL)
    fault = kill(cluster, [leader])
    cluster.kill_mount(client)
    return fault._replace(what=f"{client} {leader}")
