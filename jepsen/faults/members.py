"""Nodes that are added, removed and replaced while programs work."""

from __future__ import annotations

import random

from jepsen import membership
from jepsen.cluster import Cluster
from jepsen.faults.fault import Fault


def _with_members(cluster: Cluster, what: str) -> Fault:
    """The fault is that these are the members now."""
    expected = set(cluster.nodes)

    def effect() -> str:
        voters = membership.voters(cluster)
        return f"the members are {' '.join(sorted(voters))}" if voters == expected else ""

    return Fault(what, effect)


def replace_node(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """It dies with its disk, and comes back with an empty one."""
    name = rng.choice(sorted(cluster.nodes))
    membership.replace(cluster, name)
    return _with_members(cluster, name)


def add_node(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    membership.add(cluster, cluster.spare)
    return _with_members(cluster, cluster.spare)


def swap_node(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """A new one comes, then an old one goes, which may be the leader."""
    name = rng.choice(sorted(cluster.nodes))
    membership.add(cluster, cluster.spare)
    membership.remove(cluster, name)
    return _with_members(cluster, f"{cluster.spare} for {name}")
