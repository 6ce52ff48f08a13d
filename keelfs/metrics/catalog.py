"""The metrics of a server and of a mount. docs/reference/metrics.md lists them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

from keelfs.metrics import leader, node, reports
from keelfs.metrics.metric import Group, Metric
from keelfs.metrics.process import BUILD, PROCESS

if TYPE_CHECKING:
    from collections.abc import Sequence

    from keelfs.client.session.meta_client import MetaClient
    from keelfs.client.statistics.reports import Statistics
    from keelfs.metaserver.server import Server
    from keelfs.protos.report_pb2 import MountReport

SERVER: Final[Sequence[Group[Server, Any]]] = (
    *(node.NODE, node.DISK, PROCESS),
    *(leader.LEADER, leader.VOLUMES, leader.REHEARSALS, leader.MOUNTS, leader.CATALOG, leader.MIRROR),
)


class Mount(NamedTuple):
    meta: MetaClient
    statistics: Statistics | None


_SESSION: Final[Group[Mount, MetaClient]] = Group(
    lambda mount: mount.meta,
    (
        BUILD,
        Metric("keelfs_mount_connected", "gauge", "1 if the mount is connected to a node.", lambda it: it.connected),
        Metric(node.EXPIRY, "gauge", node.EXPIRY_MEANING, lambda it: it.attachment.certificate_expires_s or None),
    ),
)
_REPORT: Final[Group[Mount, MountReport]] = Group(
    lambda mount: None if mount.statistics is None else mount.statistics.report(), reports.OF_MOUNT
)
MOUNT: Final[Sequence[Group[Mount, Any]]] = (_SESSION, _REPORT, PROCESS)
