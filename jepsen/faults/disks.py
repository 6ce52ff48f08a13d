"""Disks of nodes that are full, stand still, fail or lose power, and bits that change on them by themselves.

A node whose disk is damaged is no use: it has to be found out, and is replaced, as an operator would do it.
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
_HELD_UP_S: Final = 0.1


def _fill(cluster: Cluster, names: Sequence[str], rng: random.Random) -> Fault:
    leave = rng.choice((0, 40 * _MIB))  # below what a node keeps free for deletions
    for name in names:
        cluster.disks[name].fill(leave)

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


def _sound(cluster: Cluster, names: Sequence[str]) -> list[str]:
    """Those whose disk another fault has not made read-only: nothing more can be shown on that one."""
    return [name for name in names if not cluster.disks[name].read_only]


def _stall(cluster: Cluster, names: Sequence[str], rng: random.Random) -> Fault:
    """Again and again nothing is written for a while; a writer of ours is held up, too."""
    took_s = [0.0]
    names = _sound(cluster, names)
    disks = [cluster.disks[name] for name in names]
    with ThreadPoolExecutor(len(cluster.disks)) as pool:
        for _ in range(rng.randint(3, 6) if disks else 0):
            for disk in disks:
                disk.freeze()
            writes = [pool.submit(disk.write_s) for disk in disks]
            time.sleep(rng.uniform(0.1, 1.0))
            for disk in disks:
                disk.thaw()
            took_s.append(min(write.result() for write in writes))
            time.sleep(rng.uniform(0.05, 0.3))
    return Fault(" ".join(names), lambda: f"a write took {max(took_s):.1f} s" if max(took_s) >= _HELD_UP_S else "")


def stall_leader_disk(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _stall(cluster, [leader], rng)


def stall_disks(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _stall(cluster, nodes.majority(cluster, rng), rng)


def _hang(cluster: Cluster, name: str) -> Fault:
    """Nothing is written until the fault is mended."""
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
    """It goes read-only, as Linux does it after an error."""
    return _fail(cluster, leader)


def fail_follower_disk(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _fail(cluster, nodes.follower(cluster, leader, rng))


def _lose_power(cluster: Cluster, names: Sequence[str], rng: random.Random) -> Fault:
    """All at the same moment. What was not synced is gone, or is there in part."""
    names = _sound(cluster, names)
    for name in names:
        cluster.disks[name].prepare_witnesses()
    nodes.kill(cluster, names)
    lost = [name for name in names if cluster.disks[name].lose_power()]
    torn = sum(
        damage.tear_log(data, rng) for name in names for data in group_directory.chosen(cluster.data(name), None).values()
    )
    there = f", but for {torn} bytes of the last write" if torn else ""
    return Fault(" ".join(names), lambda: f"what was not synced is gone{there}" if names and lost == names else "")


def lose_power_of_one(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _lose_power(cluster, [rng.choice(sorted(cluster.nodes))], rng)


def lose_power_of_majority(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _lose_power(cluster, nodes.majority(cluster, rng), rng)


def lose_power_of_all(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _lose_power(cluster, list(cluster.nodes), rng)


def flip_log(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """A bit of an acknowledged entry, at a follower: it must not start on that."""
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
    """A bit of a value in the database of a follower: a comparison of the nodes must find it."""
    name = nodes.follower(cluster, leader, rng)
    for _ in range(_TRIES):
        nodes.kill(cluster, [name])
        key = damage.flip_state(cluster.data(name), rng)
        try:
            cluster.nodes[name].start()
            found = name in cluster.different()
        except ProgramError:
            found = True
        if found:
            membership.replace(cluster, name)
            return Fault(f"{name} {key.hex()}", lambda: "found, and replaced")
    raise NoEffect("each value that was changed was written anew by the cluster before anybody looked")
