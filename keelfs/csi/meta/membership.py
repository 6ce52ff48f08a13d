"""Initializes the empty disk of a metadata pod as a node of the cluster, before its server starts.

- A pod with an empty disk joins the cluster, and replaces any member with the same name, which must have lost its disk.
- Only the first pod creates a cluster, and only while there is no *record* of a cluster (the ConfigMap keelfs-cluster).
  Otherwise a pod that lost its disk during an outage of the other pods would start a second, empty cluster.
- If the Kubernetes cluster is lost, so is the record, but the backups survive. So the first pod creates a cluster only if the
  object stores are reachable and hold no backups. It restores the backups if the chart's values ask for that (backups.py).
"""

from __future__ import annotations

import shutil
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from keelfs.admin.node import joining, node_directory
from keelfs.admin.node.node_settings import NodeSettings
from keelfs.base.directory_syncs import sync_directory
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.client.session.tls import ClientTlsFiles
from keelfs.csi.meta import addresses, backups
from keelfs.rpc.admin_client import AdminClient


@dataclass(frozen=True, slots=True)
class FirstPodOptions:
    """The settings with which the first pod creates or restores a cluster if none is reachable.

    `has_record` is true if a cluster has been created here before.
    """

    has_record: bool
    values: backups.BackupValues
    key_file: Path


def settings_of(pod: str, namespace: str, certs: Path) -> NodeSettings:
    ports = (addresses.CLIENT_PORT, addresses.ADMIN_PORT, addresses.PEER_PORT)
    listen, admin, peer = (f"0.0.0.0:{port}" for port in ports)
    advertised = [f"{addresses.host(pod, namespace)}:{port}" for port in ports]
    files = [str(certs / name) for name in ("ca.crt", f"{pod}.crt", f"{pod}.key")]
    return NodeSettings(pod, listen, admin, peer, advertised[0], advertised[1], advertised[2], files[0], files[1], files[2])


def prepare(data: Path, node: NodeSettings, others: str, admin: ClientTlsFiles | None, first: FirstPodOptions | None) -> str:
    """Make one attempt to prepare a pod's data directory, and return a description of the outcome.

    `others` is an admin address of the cluster. `first` is None for all pods but the first. Raises ClientError.
    """
    unfinished = data.with_name(f"{data.name}.joining")
    # An earlier attempt was interrupted. No server has run on this directory, so it is safe to start over.
    if unfinished.exists():
        shutil.rmtree(data, ignore_errors=True)
        _set_marker(unfinished, present=False)
    if node_directory.is_node(data):
        return f"{node.name} has its data"
    with closing(AdminClient(others, tls=admin, hurried=True)) as cluster:
        try:
            old_member = joining.find(cluster.members(), node.name)
        except ClientError as error:
            if first is None or error.exit_code != ExitCode.UNAVAILABLE:
                raise
            return _bootstrap(data, node, first, unfinished)
        _require_empty(data)
        if old_member is not None:
            cluster.remove_member(node.name)
        _set_marker(unfinished, present=True)
        joining.add(cluster, data, node)
    _set_marker(unfinished, present=False)
    return f"{node.name} has joined the cluster" + (", in place of the member that lost its disk" if old_member else "")


def _bootstrap(data: Path, node: NodeSettings, first: FirstPodOptions, unfinished: Path) -> str:
    """Restore the cluster or create one, unless this pod must wait."""
    if (archive := backups.select_archive(first.values, first.key_file)) is not None:
        _require_empty(data)
        _set_marker(unfinished, present=True)
        summary = backups.restore(archive, first.key_file, data, node, first.values.until_ns)
        _set_marker(unfinished, present=False)
        return summary
    if first.values.ticket or first.has_record:
        reason = "backup.restore is set" if first.values.ticket else "the ConfigMap keelfs-cluster says that there was one"
        raise ClientError(
            f"no other pod is ready, and {first.values.stores[0]} has no backups; check the chart's values store.url and "
            f"backup.store. This pod starts no new cluster, because {reason}"
        )
    node_directory.found_new_cluster(data, node)
    return f"{node.name} is the first node of a new cluster"


def _require_empty(data: Path) -> None:
    if data.exists() and any(data.iterdir()):
        raise ClientError(f"{data} is not empty, and does not belong to a node; delete this pod's claim and the pod")


def _set_marker(path: Path, *, present: bool) -> None:
    """Durably create or remove the file that marks a data directory as unfinished.

    If a removed marker reappeared after a power loss, `prepare` would delete the node's data.
    """
    if present:
        path.touch()
    else:
        path.unlink()
    sync_directory(path.parent, strict=True)
