"""A mirror that dies, stands still, or cannot reach its source. Who reads there waits, and sees nothing older afterwards."""

from __future__ import annotations

import random
import signal

from jepsen.cluster import Cluster
from jepsen.faults.fault import Fault
from jepsen.faults.networks import caught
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
    mirror.program.tell(signal.SIGSTOP)
    return Fault(mirror.name, lambda: "stands still" if mirror.program.stopped else "")


def cut_mirror(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """From its source; clients still reach it."""
    mirror = _mirror(cluster)
    cluster.lab.cut(mirror.name, cluster.nodes)
    return caught(cluster, f"{mirror.name} | {' '.join(cluster.nodes)}")
