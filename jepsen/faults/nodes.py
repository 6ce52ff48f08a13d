"""Process faults: nodes are killed, paused or restarted."""

from __future__ import annotations

import random
import signal
import time
from collections.abc import Sequence

from jepsen.cluster import Cluster
from jepsen.faults.fault import Fault


def follower(cluster: Cluster, leader: str, rng: random.Random) -> str:
    return rng.choice([name for name in cluster.nodes if name != leader])


def majority(cluster: Cluster, rng: random.Random) -> list[str]:
    return rng.sample(sorted(cluster.nodes), len(cluster.nodes) // 2 + 1)


def kill(cluster: Cluster, names: Sequence[str]) -> Fault:
    """Kill these nodes simultaneously."""
    for name in names:
        cluster.nodes[name].send_signal(signal.SIGKILL)
    for name in names:
        cluster.nodes[name].wait()
    return Fault(" ".join(names), lambda: "" if any(cluster.nodes[name].runs for name in names) else "dead")


def kill_follower(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return kill(cluster, [follower(cluster, leader, rng)])


def kill_leader(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return kill(cluster, [leader])


def kill_majority(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return kill(cluster, majority(cluster, rng))


def kill_all(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return kill(cluster, list(cluster.nodes))


def restart_leader(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """Stop the leader gracefully, as an upgrade does. Healing starts it again."""
    code = cluster.nodes[leader].stop()
    return Fault(leader, lambda: f"ended with exit code {code}")


def restart_all(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """Do a rolling restart: each node is ready again before the next one stops."""
    before = cluster.pids()
    for name, node in cluster.nodes.items():
        node.stop()
        node.start()
        if name != list(cluster.nodes)[-1]:
            time.sleep(rng.random())
    return Fault("one after the other", lambda: "" if before & cluster.pids() else "new processes")


def _freeze(cluster: Cluster, name: str) -> Fault:
    cluster.nodes[name].send_signal(signal.SIGSTOP)
    return Fault(name, lambda: "paused" if cluster.nodes[name].stopped else "")


def freeze_leader(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _freeze(cluster, leader)


def freeze_follower(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _freeze(cluster, follower(cluster, leader, rng))
