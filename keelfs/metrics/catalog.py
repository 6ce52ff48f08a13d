"""The metrics of a server and of a mount. docs/reference/metrics.md lists them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from keelfs import __version__
from keelfs.metrics import leader, node
from keelfs.metrics.metric import Group, Metric
from keelfs.metrics.process import PROCESS

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fuseclient.session.meta_client import MetaClient
    from metaserver.server import Server

SERVER: Final[Sequence[Group[Server, Any]]] = (
    *(node.NODE, node.DISK, PROCESS),
    *(leader.LEADER, leader.VOLUMES, leader.MOUNTS, leader.MIRROR),
)

_SESSION: Final[Group[MetaClient, MetaClient]] = Group(
    lambda meta: meta,
    (
        Metric(
            "keelfs_build_info", "gauge", "Always 1. The label gives the version.", lambda _: {__version__: 1}, ("version",)
        ),
        Metric("keelfs_mount_connected", "gauge", "1 if the mount is connected to the leader.", lambda it: it.connected),
        Metric(node.EXPIRY, "gauge", node.EXPIRY_MEANING, lambda it: it.certificate_expires_s or None),
    ),
)
MOUNT: Final[Sequence[Group[MetaClient, Any]]] = (_SESSION, PROCESS)
