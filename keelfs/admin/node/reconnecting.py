"""Lets nodes that have new addresses find each other, and updates the addresses in the stores' ownership records.

A node announces its addresses on each connection, and the leader records them. So nodes need help only if neither of two knows
where the other is. This module asks each node who and where it is, and tells the others. The further Raft groups learn it from
the first one (group_keeper.py). Nothing here changes who is a member, so it cannot cost data, and may be repeated.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

from keelfs.admin.node import cluster_view
from keelfs.admin.stores.store_owner import Effort, claim_at
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.core.cluster.catalog import FIRST

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from contextlib import AbstractContextManager

    from keelfs.admin.node.cluster_view import ClusterView
    from keelfs.admin_client import AdminClient

    Connect = Callable[[str], AbstractContextManager[AdminClient]]

_POLL_S: Final = 0.5


def reconnect(addresses: Sequence[str], connect: Connect, timeout_s: float) -> ClusterView:
    """Introduce the nodes at these admin addresses to each other. Returns when every Raft group has a leader, which has
    recorded the addresses of all nodes that answer. Raises ClientError."""
    until_s = time.monotonic() + timeout_s
    while True:
        view = cluster_view.look_at_groups(addresses, connect)
        answering = [node for node in view.nodes if node.answers]
        for node in answering if view.moved else ():
            with connect(node.admin) as client:
                client.introduce({one.name: one.peer for one in answering})
        if not (obstacle := _obstacle(view)):
            return view
        if time.monotonic() >= until_s:
            raise ClientError(
                f"{obstacle}. Start all nodes, check that they reach each other's peer ports, and repeat the command with the "
                "address of each",
                exit_code=ExitCode.UNAVAILABLE,
            )
        time.sleep(_POLL_S)


def _obstacle(view: ClusterView) -> str:
    for one in view.groups:
        where = f"Raft group {one.group}" if one.group > FIRST else "the cluster"
        silent = "".join(f"; {node.name}: {node.why}" for node in one.nodes if not node.answers)
        if not one.leader:
            return f"{where} has no leader{silent}"
        lost = [node.name for node in one.nodes if not node.answers and node.reachable]  # its address is not recorded yet
        if names := [*one.moved, *lost]:
            return f"{where} has not recorded a working address of {', '.join(names)}{silent}"
    return ""


def update_records(client: AdminClient) -> list[str]:
    """Write the present addresses into the ownership records, by which other clusters find out that this one still exists.
    Returns the failures. Raises ClientError."""
    failures = []
    standing = client.mirror_status()
    for volume in () if standing.mirrors or standing.replaced_by else client.volumes():
        try:
            if not volume.destroyed and not volume.loading:
                claim_at(client, volume, Effort.UPDATE)
        except ClientError as error:
            failures.append(f"volume {volume.name}: {error}")
    return failures
