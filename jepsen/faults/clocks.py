"""Clock faults: jumps and drift."""

from __future__ import annotations

import random
import time
from typing import Final

from jepsen.cluster import Cluster
from jepsen.faults import nodes
from jepsen.faults.fault import Fault

_JUMPS_S: Final = (-20 * 3600.0, -3600.0, -30.0, -1.0, 1.0, 30.0, 3600.0, 20 * 3600.0)
_DAY_S: Final = 86400.0
_DAYS: Final = (2, 9, 90)
_RATES: Final = (0.5, 0.8, 1.25, 2.0)
_TOLERANCE_S: Final = 0.5


def jump_clocks(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """Bump the wall clocks of random nodes, each by a random offset."""
    jumps = {name: rng.choice(_JUMPS_S) for name in rng.sample(sorted(cluster.nodes), rng.randint(1, len(cluster.nodes)))}
    return _jump(cluster, jumps)


def set_leader_days_ahead(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _jump(cluster, {leader: rng.choice(_DAYS) * _DAY_S})


def set_leader_days_back(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """Set the leader's clock days ahead for a second, and then as many days behind."""
    jump_s, clock = rng.choice(_DAYS) * _DAY_S, cluster.clocks[leader]
    fault = _jump(cluster, {leader: -jump_s})
    clock.set(jump_s, 1.0)
    time.sleep(1.0)
    clock.set(-jump_s, 1.0)
    return fault


def elect_node_days_off(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """Set one follower's clock days ahead and the others' days behind, and kill the leader so that one of them is elected."""
    followers = sorted(cluster.nodes.keys() - {leader})
    ahead = rng.choice(followers)
    fault = _jump(cluster, {name: rng.choice(_DAYS) * (_DAY_S if name == ahead else -_DAY_S) for name in followers})
    return fault._replace(what=f"{fault.what}, {nodes.kill_leader(cluster, leader, rng).what}")


def _jump(cluster: Cluster, jumps: dict[str, float]) -> Fault:
    before = {name: cluster.clocks[name].off_s for name in jumps}
    for name, jump_s in jumps.items():
        cluster.clocks[name].set(jump_s, 1.0)

    def effect() -> str:
        affected = [
            name for name, jump_s in jumps.items() if abs(cluster.clocks[name].off_s - before[name] - jump_s) < _TOLERANCE_S
        ]
        return f"seen by {' '.join(affected)}" if affected else ""

    return Fault(" ".join(f"{name} {jump_s:+.0f} s" for name, jump_s in jumps.items()), effect)


def drift_clocks(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """Run each node's clocks at a random rate, which also affects its timeouts."""
    rates = {name: min(rng.choice(_RATES), cluster.clock_rate_max) for name in cluster.nodes}
    before = {name: cluster.clocks[name].off_s for name in rates}
    for name, rate in rates.items():
        cluster.clocks[name].set(0.0, rate)

    def effect() -> str:
        drifts = {name: cluster.clocks[name].off_s - before[name] for name in rates}
        return " ".join(f"{name} {drift_s:+.1f} s" for name, drift_s in drifts.items()) if any(drifts.values()) else ""

    return Fault(" ".join(f"{name} x{rate:g}" for name, rate in rates.items()), effect)
