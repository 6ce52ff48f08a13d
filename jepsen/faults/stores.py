"""Object store faults: errors, slow responses, stalls and dropped connections."""

from __future__ import annotations

import random

from jepsen import object_server
from jepsen.cluster import Cluster
from jepsen.faults.fault import Fault


def _inject(cluster: Cluster, kind: str, description: str) -> Fault:
    store = cluster.store
    assert store is not None
    before = store.affected_requests
    store.set_fault(kind)
    return Fault(
        description, lambda: f"{store.affected_requests - before} requests" if store.affected_requests > before else ""
    )


def store_refuses(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """Fail half of all requests. Half of the failed requests still take effect."""
    return _inject(cluster, object_server.ERRORS, "503 Slow Down")


def store_is_late(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _inject(cluster, object_server.LATE, "answers come up to 1.5 s later")


def store_stalls(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """Block all requests until the fault is healed."""
    return _inject(cluster, object_server.STALLS, "no answers")


def store_breaks_off(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _inject(cluster, object_server.BROKEN, "connections end without an answer")
