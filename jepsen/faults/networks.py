"""Networks that are cut, lose packets, deliver them late, twice or in another order; clients that are cut off, or die."""

from __future__ import annotations

import random
import time

from jepsen.cluster import Cluster
from jepsen.faults.fault import Fault
from jepsen.faults.nodes import follower


def _others(cluster: Cluster, name: str) -> list[str]:
    return [other for other in cluster.nodes if other != name]


def caught(cluster: Cluster, what: str, before: int = 0) -> Fault:
    """By what the rules of the network have caught; `before`: by those that are gone already."""

    def effect() -> str:
        count = before + cluster.lab.caught()
        return f"{count} packets" if count else ""

    return Fault(what, effect)


def cut_leader(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """From the other nodes; clients still reach it."""
    cluster.lab.cut(leader, _others(cluster, leader))
    return caught(cluster, f"{leader} | {' '.join(_others(cluster, leader))}")


def cut_leader_with_client(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """A leader of the past and a client that knows nobody else, on one side; the rest on the other."""
    client = rng.choice(sorted(cluster.mounts))
    others = _others(cluster, leader)
    cluster.lab.cut(leader, [*others, *(other for other in cluster.mounts if other != client)])
    cluster.lab.cut(client, others)
    return caught(cluster, f"{leader} {client} | {' '.join(others)} and the other clients")


def cut_follower(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    name = follower(cluster, leader, rng)
    cluster.lab.cut(name, _others(cluster, name))
    return caught(cluster, f"{name} | {' '.join(_others(cluster, name))}")


def one_way(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """The leader hears nobody, or is not heard."""
    deaf = rng.random() < 0.5
    for other in _others(cluster, leader):
        cluster.lab.sever(*((other, leader) if deaf else (leader, other)))
    return caught(cluster, f"{leader} {'hears nobody' if deaf else 'is not heard'}")


def cut_link(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """One link of the leader is gone, and both ends still hear the rest."""
    other = follower(cluster, leader, rng)
    cluster.lab.cut(leader, [other])
    return caught(cluster, f"{leader} | {other}")


def flapping(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """The leader's network comes and goes."""
    count = 0
    for _ in range(rng.randint(3, 6)):
        cluster.lab.cut(leader, _others(cluster, leader))
        time.sleep(rng.uniform(0.1, 0.8))
        count += cluster.lab.caught()
        cluster.lab.uncut(leader, _others(cluster, leader))
        time.sleep(rng.uniform(0.1, 0.5))
    return caught(cluster, leader, count)


def lose_packets(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    share = rng.choice((0.02, 0.1, 0.2))
    cluster.lab.lose(share)
    return caught(cluster, f"{share:.0%} of all packets")


def delay_packets(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """Each for another time, so that they overtake each other."""
    longest_s = rng.choice((0.01, 0.05, 0.2))
    cluster.lab.delay(longest_s, rng)
    return caught(cluster, f"up to {longest_s * 1000:.0f} ms")


def duplicate_packets(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    share = rng.choice((0.1, 0.5))
    cluster.lab.duplicate(share)
    return caught(cluster, f"{share:.0%} of all packets")


def _servers(cluster: Cluster) -> list[str]:
    """Whom a client may talk to."""
    return [*cluster.nodes, *([cluster.mirror.name] if cluster.mirror is not None else [])]


def deafen_client(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """What a client asks takes effect, no answer comes back, and then the connection is gone: it has to ask again."""
    client = rng.choice(sorted(cluster.mounts))
    for server in _servers(cluster):
        cluster.lab.sever(server, client)
    time.sleep(rng.uniform(0.2, 1.0))
    cluster.lab.reset(client)
    return caught(cluster, client)


def abort_client(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """A client's connections end, which the nodes notice at once, and it makes no new ones."""
    client = rng.choice(sorted(cluster.mounts))
    closed = cluster.lab.abort(client)
    cluster.lab.cut(client, _servers(cluster))
    return Fault(client, lambda: f"{closed} connections" if closed else "")


def cut_client(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    client = rng.choice(sorted(cluster.mounts))
    cluster.lab.cut(client, _servers(cluster))
    return caught(cluster, client)


def kill_client(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    client = rng.choice(sorted(cluster.mounts))
    cluster.kill_mount(client)
    return Fault(client, lambda: "" if cluster.mounts[client].runs else "dead")
