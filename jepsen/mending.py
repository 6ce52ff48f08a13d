"""Ends every fault of the cluster under test, whatever it was."""

from __future__ import annotations

import functools
import signal

from jepsen import membership
from jepsen.cluster import Cluster, wait_for
from jepsen.node import held_down
from keelfs.base.errors import ClientError


def mend(cluster: Cluster) -> None:
    """Make everything work again. Raises HarnessError, ClientError."""
    cluster.lab.heal()
    for clock in cluster.clocks.values():
        clock.set(0.0, 1.0)
    if cluster.store is not None:
        cluster.store.trouble("")
    were_full = _mend_disks(cluster)
    for group in cluster.raft_groups:
        held_down(cluster.home, group).unlink(missing_ok=True)
    for program in (*cluster.nodes.values(), *cluster.mounts.values()):
        program.tell(signal.SIGCONT)
    if membership.is_lost(cluster):
        membership.rebuild(cluster)
    cluster.start_nodes([name for name, program in cluster.nodes.items() if not program.runs])
    for group in cluster.raft_groups[1:]:
        wait_for(functools.partial(_all_answer, cluster, group), f"the servers of Raft group {group}")
    membership.restore(cluster)
    if cluster.mirror is not None:
        cluster.mirror.program.tell(signal.SIGCONT)
        if not cluster.mirror.program.runs:
            cluster.mirror.program.start()
    if cluster.group is not None:
        cluster.group.mend()
    if were_full:
        cluster.await_health()  # a node checks its free space only once a second
    for client, program in cluster.mounts.items():
        if not program.runs:
            cluster.remount(client)


def _all_answer(cluster: Cluster, group: int) -> bool:
    try:
        return cluster.nodes.keys() <= {node.name for node in cluster.view(group).nodes if node.answers}
    except ClientError:
        return False


def _mend_disks(cluster: Cluster) -> bool:
    """Make room, and check each disk that has failed, which needs its node to be down. Returns whether one was full."""
    were_full = [disk for disk in cluster.disks.values() if disk.full]
    for name, disk in cluster.disks.items():
        disk.thaw()
        if disk.read_only:
            cluster.programs[name].kill()
            disk.remount()
    for disk in were_full:
        disk.empty()
    return bool(were_full)
