"""An object store that refuses, is slow, stands still, or breaks connections."""

from __future__ import annotations

import random

from jepsen import object_server
from jepsen.cluster import Cluster
from jepsen.faults.fault import Fault


def _trouble(cluster: Cluster, kind: str, what: str) -> Fault:
    store = cluster.store
    assert store is not None
    before = store.met
    store.trouble(kind)
    return Fault(what, lambda: f"{store.met - before} requests" if store.met > before else "")


def store_refuses(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """Half of all requests get an error, and half of those have been executed."""
    return _trouble(cluster, object_server.ERRORS, "503 Slow Down")


def store_is_late(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _trouble(cluster, object_server.LATE, "answers come up to 1.5 s later")


def store_stalls(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """No answer comes until it is mended."""
    return _trouble(cluster, object_server.STALLS, "no answers")


def store_breaks_off(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _trouble(cluster, object_server.BROKEN, "connections end without an answer")
