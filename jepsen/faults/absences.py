"""Mounts that stay alive, but are away for longer than their session lasts."""

from __future__ import annotations

import random
import signal

from jepsen.cluster import Cluster
from jepsen.faults.fault import Fault


def _expired(cluster: Cluster, client: str) -> int:
    """How often the nodes have logged that the mount's session has expired."""
    lines = (line for name in cluster.nodes for line in (cluster.home / f"{name}.log").read_text().splitlines())
    return sum("session expired" in line and f"{cluster.mountpoint(client)} " in line for line in lines)


def _away(cluster: Cluster, client: str) -> Fault:
    before = _expired(cluster, client)
    return Fault(client, lambda: "its session has expired" if _expired(cluster, client) > before else "")


def cut_mount_for_long(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    client = rng.choice(sorted(cluster.mounts))
    cluster.lab.cut(client, list(cluster.nodes))
    return _away(cluster, client)


def freeze_mount_for_long(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    client = rng.choice(sorted(cluster.mounts))
    cluster.mounts[client].tell(signal.SIGSTOP)
    return _away(cluster, client)
