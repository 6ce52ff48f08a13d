"""Faults that kill, pause or partition a mirror. Its readers may block, but their reads must stay monotonic."""

from __future__ import annotations

import random
import signal

from jepsen.cluster import Cluster
from jepsen.faults.fault import Fault
from jepsen.faults.networks import packet_fault
from jepsen.mirror import Mirror


def _mirror(cluster: Cluster) -> Mirror:
    assert cluster.mirror is not None
    return cluster.mirror


def kill_mirror(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    mirror = _mirror(cluster)
    mirror.program.kill()
    return Fault(mirror.name, lambda: "" if mirror.program.runs else "dead")


def freeze_mirror(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    mirror = _mirror(cluster)
    mirror.program.send_signal(signal.SIGSTOP)
    return Fault(mirror.name, lambda: "paused" if mirror.program.stopped else "")


def cut_mirror(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """Partition the mirror from its source. Clients still reach it."""
    mirror = _mirror(cluster)
    cluster.lab.cut(mirror.name, cluster.nodes)
    return packet_fault(cluster, f"{mirror.name} | {' '.join(cluster.nodes)}")
