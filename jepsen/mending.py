"""Heals all faults of the cluster under test."""

from __future__ import annotations

import functools
import signal

from jepsen import membership
from jepsen.cluster import Cluster, wait_for
from jepsen.node import down_marker
from keelfs.base.errors import ClientError


def heal(cluster: Cluster) -> None:
    """Undo every kind of fault, and restart all processes that are down. Raises HarnessError, ClientError."""
    cluster.lab.heal()
    for clock in cluster.clocks.values():
        clock.set(0.0, 1.0)
    if cluster.store is not None:
        cluster.store.set_fault("")
    if cluster.name_servers is not None:
        cluster.name_servers.heal()
    had_full_disk = _heal_disks(cluster)
    for group in cluster.raft_groups:
        down_marker(cluster.home, group).unlink(missing_ok=True)
    for program in (*cluster.nodes.values(), *cluster.mounts.values()):
        program.send_signal(signal.SIGCONT)
    if membership.is_lost(cluster):
        membership.rebuild(cluster)
    cluster.start_nodes([name for name, program in cluster.nodes.items() if not program.runs])
    for group in cluster.raft_groups[1:]:
        wait_for(functools.partial(_all_answer, cluster, group), f"the servers of Raft group {group}")
    membership.restore(cluster)
    if cluster.mirror is not None:
        cluster.mirror.program.send_signal(signal.SIGCONT)
        if not cluster.mirror.program.runs:
            cluster.mirror.program.start()
    if cluster.group is not None:
        cluster.group.heal()
    if had_full_disk:
        cluster.await_health()  # a node checks its free space only once a second
    for client, program in cluster.mounts.items():
        if not program.runs:
            cluster.remount(client)


def _all_answer(cluster: Cluster, group: int) -> bool:
    try:
        return cluster.nodes.keys() <= {node.name for node in cluster.view(group).nodes if node.answers}
    except ClientError:
        return False


def _heal_disks(cluster: Cluster) -> bool:
    """Thaw and free all disks, and remount the failed ones after killing their nodes. Return whether any disk was full."""
    full_disks = [disk for disk in cluster.disks.values() if disk.full]
    for name, disk in cluster.disks.items():
        disk.thaw()
        if disk.read_only:
            cluster.programs[name].kill()
            disk.remount()
    for disk in full_disks:
        disk.empty()
    return bool(full_disks)
