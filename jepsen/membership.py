"""Adds and removes nodes of the cluster under test, as an operator would.

`Cluster.nodes` holds the current members. A node is started when it is added, and stopped when it is removed.
"""

from __future__ import annotations

import shutil
import sys
from typing import Final

from jepsen.cluster import Cluster
from jepsen.founding import start_and_join
from jepsen.network import run
from jepsen.programs import KEELFS
from keelfs.admin.node import groups, joining
from keelfs.admin.node.node_directory import SETUP_NAME
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode

_TIMEOUT_S: Final = 120.0


def voters(cluster: Cluster) -> set[str]:
    """Return the names of the voters, as the cluster reports them."""
    return {member.name for member in cluster.admin.members().members if member.voter}


def add(cluster: Cluster, name: str) -> None:
    """Add a node with an empty disk, and wait until it is a voter. Raises ClientError, ProgramError."""
    node = cluster.place(name)
    joining.add(cluster.admin, cluster.data(name), cluster.plan.settings(node))
    cluster.nodes[name] = cluster.programs[name]
    cluster.nodes[name].start()
    joining.promote(cluster.admin, name, _TIMEOUT_S)
    groups.await_nodes(cluster.admin, _TIMEOUT_S, lambda text: None, node=name)


def remove(cluster: Cluster, name: str) -> None:
    """Remove a node from the cluster, kill it, and wipe its disk. Raises ClientError, ProgramError."""
    other_groups = groups.groups_with_member(cluster.admin, name)
    try:
        cluster.admin.remove_member(name)
    except ClientError as error:
        if error.exit_code != ExitCode.UNAVAILABLE:
            raise
        if name in {member.name for member in cluster.admin.members().members}:  # it was the leader, and had just died
            cluster.admin.remove_member(name)
    groups.remove_node(other_groups, name, force=False)
    cluster.nodes.pop(name).kill()
    wipe(cluster, name)


def replace(cluster: Cluster, name: str) -> None:
    """Remove a node and add it again empty, as after the loss of its disk. Raises ClientError, ProgramError."""
    cluster.nodes[name].kill()
    remove(cluster, name)
    add(cluster, name)


def restore(cluster: Cluster) -> None:
    """Restore the cluster's original membership. Raises ClientError, ProgramError."""
    planned = [node.name for node in cluster.plan.nodes]
    for name in planned:
        if name not in cluster.nodes:
            add(cluster, name)
    for name in set(cluster.nodes) - set(planned):
        remove(cluster, name)


def is_lost(cluster: Cluster) -> bool:
    """Return whether all nodes' disks are empty, except for the marker file that a refused restore leaves."""
    return all(path.name == SETUP_NAME for name in cluster.nodes for path in cluster.data(name).iterdir())


def rebuild(cluster: Cluster) -> None:
    """Restore the first node from the store, and add the others. Raises LabError, ClientError, ProgramError."""
    plan, first = cluster.plan, cluster.plan.nodes[0]
    options = ["--recovery-key", cluster.recovery_key, "--data", plan.data(first), "--certs", plan.certs]
    options += ["--name", first.name, "--listen", first.listen]
    run(*cluster.lab.prefix(first.name), sys.executable, *KEELFS, "backup", "restore", cluster.store_url, *options)
    start_and_join(plan, cluster.nodes, cluster.connect)
    groups.await_nodes(cluster.admin, _TIMEOUT_S, lambda text: None)


def wipe(cluster: Cluster, name: str) -> None:
    for path in cluster.data(name).iterdir():
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()
