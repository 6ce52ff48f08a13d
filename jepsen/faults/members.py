"""Membership faults: nodes are added, removed and replaced under load."""

from __future__ import annotations

import random

from jepsen import membership
from jepsen.cluster import Cluster
from jepsen.faults.fault import Fault


def _with_members(cluster: Cluster, description: str) -> Fault:
    """Return a fault that counts as effective if the voters match the current `cluster.nodes`."""
    expected = set(cluster.nodes)

    def effect() -> str:
        voters = membership.voters(cluster)
        return f"the members are {' '.join(sorted(voters))}" if voters == expected else ""

    return Fault(description, effect)


def replace_node(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """Kill a random node, and add it again with an empty disk."""
    name = rng.choice(sorted(cluster.nodes))
    membership.replace(cluster, name)
    return _with_members(cluster, name)


def add_node(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    membership.add(cluster, cluster.spare)
    return _with_members(cluster, cluster.spare)


def swap_node(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """Add the spare node, and then remove a random old node, which may be the leader."""
    name = rng.choice(sorted(cluster.nodes))
    membership.add(cluster, cluster.spare)
    membership.remove(cluster, name)
    return _with_members(cluster, f"{cluster.spare} for {name}")
