"""Clocks of nodes that are set, and that go too fast or too slowly."""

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
_NEAR_S: Final = 0.5


def jump_clocks(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """The time of day of some nodes, each by another time."""
    jumps = {name: rng.choice(_JUMPS_S) for name in rng.sample(sorted(cluster.nodes), rng.randint(1, len(cluster.nodes)))}
    return _jump(cluster, jumps)


def set_leader_days_ahead(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _jump(cluster, {leader: rng.choice(_DAYS) * _DAY_S})


def set_leader_days_back(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """It is as far ahead for a second before, as when somebody corrects it the wrong way."""
    jump_s, clock = rng.choice(_DAYS) * _DAY_S, cluster.clocks[leader]
    fault = _jump(cluster, {leader: -jump_s})
    clock.set(jump_s, 1.0)
    time.sleep(1.0)
    clock.set(-jump_s, 1.0)
    return fault


def elect_node_days_off(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """One follower is days ahead and the others are days behind. Then the leader is killed, so one of them leads."""
    followers = sorted(cluster.nodes.keys() - {leader})
    ahead = rng.choice(followers)
    fault = _jump(cluster, {name: rng.choice(_DAYS) * (_DAY_S if name == ahead else -_DAY_S) for name in followers})
    return fault._replace(what=f"{fault.what}, {nodes.kill_leader(cluster, leader, rng).what}")


def _jump(cluster: Cluster, jumps: dict[str, float]) -> Fault:
    before = {name: cluster.clocks[name].off_s for name in jumps}
    for name, jump_s in jumps.items():
        cluster.clocks[name].set(jump_s, 1.0)

    def effect() -> str:
        seen = [name for name, jump_s in jumps.items() if abs(cluster.clocks[name].off_s - before[name] - jump_s) < _NEAR_S]
        return f"seen by {' '.join(seen)}" if seen else ""

    return Fault(" ".join(f"{name} {jump_s:+.0f} s" for name, jump_s in jumps.items()), effect)


def drift_clocks(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """All clocks of all nodes, each at another rate: timeouts too."""
    rates = {name: min(rng.choice(_RATES), cluster.clock_rate_max) for name in cluster.nodes}
    before = {name: cluster.clocks[name].off_s for name in rates}
    for name, rate in rates.items():
        cluster.clocks[name].set(0.0, rate)

    def effect() -> str:
        off = {name: cluster.clocks[name].off_s - before[name] for name in rates}
        return " ".join(f"{name} {off_s:+.1f} s" for name, off_s in off.items()) if any(off.values()) else ""

    return Fault(" ".join(f"{name} x{rate:g}" for name, rate in rates.items()), effect)
