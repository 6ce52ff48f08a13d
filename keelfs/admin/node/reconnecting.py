"""Lets nodes that have new addresses find each other.

A node announces its addresses on each connection, and the leader records them. So two nodes only need help if neither knows the
other's address. This module asks each node for its name and address, and passes them to the others. Additional Raft groups
learn the addresses from the first group (group_keeper.py). The membership never changes here, so this cannot lose data and is
safe to retry.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

from keelfs.admin.node import cluster_view
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.core.cluster.catalog import FIRST

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from contextlib import AbstractContextManager

    from keelfs.admin.node.cluster_view import ClusterView
    from keelfs.rpc.admin_client import AdminClient

    Connect = Callable[[str], AbstractContextManager[AdminClient]]

_POLL_S: Final = 0.5


def reconnect(addresses: Sequence[str], connect: Connect, timeout_s: float) -> ClusterView:
    """Introduce the nodes at these admin addresses to each other. Returns when every Raft group has a leader, which has
    recorded the addresses of all nodes that answer. Raises ClientError."""
    deadline_s = time.monotonic() + timeout_s
    while True:
        view = cluster_view.query_all_groups(addresses, connect)
        answering = [node for node in view.nodes if node.answers]
        for node in answering if view.moved else ():
            with connect(node.admin) as client:
                client.introduce({other.name: other.peer for other in answering})
        if not (obstacle := _obstacle(view)):
            return view
        if time.monotonic() >= deadline_s:
            raise ClientError(
                f"{obstacle}. Start all nodes, check that they reach each other's peer ports, and repeat the command with the "
                "address of each",
                exit_code=ExitCode.UNAVAILABLE,
            )
        time.sleep(_POLL_S)


def _obstacle(view: ClusterView) -> str:
    for group in view.groups:
        subject = f"Raft group {group.group}" if group.group > FIRST else "the cluster"
        silent = "".join(f"; {node.name}: {node.why}" for node in group.nodes if not node.answers)
        if not group.leader:
            return f"{subject} has no leader{silent}"
        # If only the leader reaches a node, its new address is not recorded yet.
        unrecorded = [node.name for node in group.nodes if not node.answers and node.reachable]
        if names := [*group.moved, *unrecorded]:
            return f"{subject} has not recorded a working address of {', '.join(names)}{silent}"
    return ""
