"""The metrics of a server and of a mount. docs/reference/metrics.md lists them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

from keelfs.metrics import leader, node, reports
from keelfs.metrics.metric import Metric, MetricGroup
from keelfs.metrics.process import BUILD, PROCESS

if TYPE_CHECKING:
    from collections.abc import Sequence

    from keelfs.client.session.meta_client import MetaClient
    from keelfs.client.statistics.reports import Statistics
    from keelfs.metaserver.server import Server
    from keelfs.protos.report_pb2 import MountReport

SERVER: Final[Sequence[MetricGroup[Server, Any]]] = (
    *(node.NODE, node.DISK, PROCESS),
    *(leader.LEADER, leader.VOLUMES, leader.REHEARSALS, leader.MOUNTS, leader.CATALOG, leader.MIRROR),
)


class MountSources(NamedTuple):
    meta: MetaClient
    statistics: Statistics | None


_SESSION: Final[MetricGroup[MountSources, MetaClient]] = MetricGroup(
    lambda mount: mount.meta,
    (
        BUILD,
        Metric("keelfs_mount_connected", "gauge", "1 if the mount is connected to a node.", lambda meta: meta.connected),
        Metric(node.EXPIRY, "gauge", node.EXPIRY_MEANING, lambda meta: meta.attachment.certificate_expires_s or None),
    ),
)
_REPORT: Final[MetricGroup[MountSources, MountReport]] = MetricGroup(
    lambda mount: None if mount.statistics is None else mount.statistics.report(), reports.OF_MOUNT
)
MOUNT: Final[Sequence[MetricGroup[MountSources, Any]]] = (_SESSION, _REPORT, PROCESS)
