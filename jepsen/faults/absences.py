"""Faults that keep a live mount unreachable until its session expires."""

from __future__ import annotations

import random
import signal

from jepsen.cluster import Cluster
from jepsen.faults.fault import Fault


def _count_expiries(cluster: Cluster, client: str) -> int:
    """Count the expiries of the mount's session in the nodes' logs."""
    lines = (line for name in cluster.nodes for line in (cluster.home / f"{name}.log").read_text().splitlines())
    return sum("session expired" in line and f"{cluster.mountpoint(client)} " in line for line in lines)


def _expiry_fault(cluster: Cluster, client: str) -> Fault:
    before = _count_expiries(cluster, client)
    return Fault(client, lambda: "its session has expired" if _count_expiries(cluster, client) > before else "")


def cut_mount_for_long(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    client = rng.choice(sorted(cluster.mounts))
    cluster.lab.cut(client, list(cluster.nodes))
    return _expiry_fault(cluster, client)


def freeze_mount_for_long(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    client = rng.choice(sorted(cluster.mounts))
    cluster.mounts[client].send_signal(signal.SIGSTOP)
    return _expiry_fault(cluster, client)
