"""Disk faults: full disks, stalls, failures, power loss and bit flips.

A node with a corrupt disk must be detected. It is then replaced, as an operator would do.
"""

from __future__ import annotations

import os
import random
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from jepsen import membership
from jepsen.cluster import Cluster
from jepsen.faults import damage, nodes
from jepsen.faults.fault import Fault, NoEffect
from jepsen.programs import ProgramError
from keelfs.admin.node import group_directory

_MIB: Final = 1 << 20
_TRIES: Final = 3
_STALL_MIN_S: Final = 0.1


def _fill(cluster: Cluster, names: Sequence[str], rng: random.Random) -> Fault:
    free_bytes = rng.choice((0, 40 * _MIB))  # less than a node reserves for deletions
    for name in names:
        cluster.disks[name].fill(free_bytes)

    def effect() -> str:
        free = max(cluster.disks[name].free_bytes for name in names)
        return f"{free // _MIB} MiB free" if free <= 50 * _MIB else ""

    return Fault(" ".join(names), effect)


def fill_leader(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _fill(cluster, [leader], rng)


def fill_follower(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _fill(cluster, [nodes.follower(cluster, leader, rng)], rng)


def fill_all(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _fill(cluster, list(cluster.nodes), rng)


def _writable(cluster: Cluster, names: Sequence[str]) -> list[str]:
    """Return the nodes whose disks are writable. A further fault would have no visible effect on a read-only disk."""
    return [name for name in names if not cluster.disks[name].read_only]


def _stall(cluster: Cluster, names: Sequence[str], rng: random.Random) -> Fault:
    """Freeze and thaw the disks repeatedly. A probe write measures each stall."""
    stalls_s = [0.0]
    names = _writable(cluster, names)
    disks = [cluster.disks[name] for name in names]
    with ThreadPoolExecutor(len(cluster.disks)) as pool:
        for _ in range(rng.randint(3, 6) if disks else 0):
            for disk in disks:
                disk.freeze()
            writes = [pool.submit(disk.write_s) for disk in disks]
            time.sleep(rng.uniform(0.1, 1.0))
            for disk in disks:
                disk.thaw()
            stalls_s.append(min(write.result() for write in writes))
            time.sleep(rng.uniform(0.05, 0.3))
    return Fault(" ".join(names), lambda: f"a write took {max(stalls_s):.1f} s" if max(stalls_s) >= _STALL_MIN_S else "")


def stall_leader_disk(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _stall(cluster, [leader], rng)


def stall_disks(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _stall(cluster, nodes.majority(cluster, rng), rng)


def _hang(cluster: Cluster, name: str) -> Fault:
    """Freeze a node's disk until the fault is healed."""
    cluster.disks[name].freeze()
    writer = threading.Thread(target=os.utime, args=[cluster.data(name)], daemon=True)
    writer.start()
    return Fault(name, lambda: "a write hangs" if writer.is_alive() else "")


def hang_leader_disk(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _hang(cluster, leader)


def hang_follower_disk(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _hang(cluster, nodes.follower(cluster, leader, rng))


def _fail(cluster: Cluster, name: str) -> Fault:
    cluster.disks[name].fail()
    return Fault(name, lambda: "read-only" if cluster.disks[name].read_only else "")


def fail_leader_disk(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """Inject an error that makes the leader's disk read-only."""
    return _fail(cluster, leader)


def fail_follower_disk(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _fail(cluster, nodes.follower(cluster, leader, rng))


def _lose_power(cluster: Cluster, names: Sequence[str], rng: random.Random) -> Fault:
    """Cut the power of these nodes simultaneously. Unsynced writes are lost or torn."""
    names = _writable(cluster, names)
    for name in names:
        cluster.disks[name].prepare_witnesses()
    nodes.kill(cluster, names)
    lost = [name for name in names if cluster.disks[name].lose_power()]
    torn_bytes = sum(
        damage.tear_log(data, rng)
        for name in names
        for data in group_directory.select_directories(cluster.data(name), None).values()
    )
    torn_note = f", except for {torn_bytes} bytes of the last write" if torn_bytes else ""
    return Fault(" ".join(names), lambda: f"unsynced data was lost{torn_note}" if names and lost == names else "")


def lose_power_of_one(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _lose_power(cluster, [rng.choice(sorted(cluster.nodes))], rng)


def lose_power_of_majority(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _lose_power(cluster, nodes.majority(cluster, rng), rng)


def lose_power_of_all(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _lose_power(cluster, list(cluster.nodes), rng)


def flip_log(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """Flip a bit of an acknowledged entry in a follower's log. The follower must refuse to start."""
    name = nodes.follower(cluster, leader, rng)
    nodes.kill(cluster, [name])
    file = damage.flip_log(cluster.data(name), rng)
    try:
        cluster.nodes[name].start()
    except ProgramError as error:
        refused = "damaged" in str(error)
    else:
        refused = False
    if not refused:
        raise damage.Unnoticed(f"{name} started on a log with a flipped bit in {file}")
    membership.replace(cluster, name)
    return Fault(f"{name} {file.name}", lambda: "refused, and replaced")


def flip_state(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """Flip a bit of a value in a follower's database. Comparing the nodes' states must detect it."""
    name = nodes.follower(cluster, leader, rng)
    for _ in range(_TRIES):
        nodes.kill(cluster, [name])
        key = damage.flip_state(cluster.data(name), rng)
        try:
            cluster.nodes[name].start()
            is_detected = name in cluster.diverged_nodes()
        except ProgramError:
            is_detected = True
        if is_detected:
            membership.replace(cluster, name)
            return Fault(f"{name} {key.hex()}", lambda: "found, and replaced")
    raise NoEffect("the cluster overwrote each corrupted value before the comparison")
