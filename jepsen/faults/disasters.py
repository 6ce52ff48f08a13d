"""The loss of the whole cluster. Only its store is left, from which mending.py restores it."""

from __future__ import annotations

import random
import time

from jepsen import membership
from jepsen.cluster import Cluster
from jepsen.faults import nodes
from jepsen.faults.fault import Fault


def lose_cluster(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """Kill and wipe all nodes. Also kill the mounts, so that none retries a change at the restored cluster."""
    nodes.kill(cluster, list(cluster.nodes))
    dead_s = time.monotonic()
    for client in cluster.mounts:
        cluster.kill_mount(client)
    for name in cluster.nodes:
        membership.wipe(cluster, name)
    return Fault(" ".join(cluster.nodes), lambda: "empty disks" if membership.is_lost(cluster) else "", began_s=dead_s)
