"""Initializes the empty disk of a metadata pod as a node of the cluster, before its server starts.

- A pod with an empty disk joins the cluster, and replaces any member with the same name, which must have lost its disk.
- Only the first pod creates a cluster, and only while there is no *record* of a cluster (the ConfigMap keelfs-cluster).
  Otherwise a pod that lost its disk during an outage of the other pods would start a second, empty cluster.
- If the Kubernetes cluster is lost, so is the record, but the backups survive. So the first pod creates a cluster only if the
  object stores are reachable and hold no backups. It restores the backups if the chart's values ask for that (backups.py).
- If another site owns the data, the first pod neither creates nor restores a cluster, but becomes a mirror (sites.py).
  If another site only mirrors the data, the pod creates no cluster either: that mirror may have the last copy.
"""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from pathlib import Path

from keelfs.admin.node import joining, node_directory, node_settings
from keelfs.admin.node.node_settings import NodeSettings
from keelfs.base.directory_syncs import sync_directory
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.client.session.tls import ClientTlsFiles
from keelfs.csi.meta import addresses, backups, sites
from keelfs.csi.meta.sites import SiteValues
from keelfs.rpc.admin_client import AdminClient
from keelfs.tls import certificates


@dataclass(frozen=True, slots=True)
class FirstPodOptions:
    """The settings with which the first pod creates or restores a cluster if none is reachable.

    `record` is the ID of the cluster that has run here before, or "". `other_sites` has the hosts of each other site.
    """

    record: str
    values: backups.BackupValues
    key_file: Path
    site: SiteValues = field(default_factory=SiteValues)
    other_sites: Sequence[Sequence[str]] = ()


def settings_of(pod: str, namespace: str, certs: Path, site_host: str = "") -> NodeSettings:
    """Return the settings of a pod's node, whose name is in its certificate.

    `site_host` is the address at which other sites reach the pod, or "". Raises ClientError if the certificate lacks it.
    """
    ca, cert, key = (certs / name for name in ("ca.crt", f"{pod}.crt", f"{pod}.key"))
    certificate = certificates.describe(cert)
    if site_host and certificates.missing_hosts([site_host], certificate.hosts):
        raise ClientError(
            f"its certificate does not name {site_host} yet. That takes a minute or two, unless the Job keelfs-setup fails"
        )
    listen, admin, peer = (f"0.0.0.0:{port}" for port in (addresses.CLIENT_PORT, addresses.ADMIN_PORT, addresses.PEER_PORT))
    service = addresses.host(pod, namespace)
    return NodeSettings(
        certificate.name,
        listen,
        admin,
        peer,
        advertise_client=addresses.with_port(site_host or service, addresses.CLIENT_PORT),
        advertise_admin=addresses.with_port(site_host or service, addresses.ADMIN_PORT),
        advertise_peer=addresses.with_port(service, addresses.PEER_PORT),  # Raft stays inside the site
        tls_ca=str(ca),
        tls_cert=str(cert),
        tls_key=str(key),
    )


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
        _update_addresses(data, node)
        return f"{node.name} has its data"
    with closing(AdminClient(others, tls=admin, hurried=True)) as cluster:
        try:
            old_member = joining.find(cluster.members(), node.name)
        except ClientError as error:
            if error.exit_code != ExitCode.UNAVAILABLE:
                raise
            if first is None:
                cause = str(error).partition(". ")[0]  # the advice that follows is for somebody who runs a command
                raise ClientError(
                    f"{cause}. If no pod has data, the container `join` of {addresses.pod(0)} begins; see its log",
                    exit_code=error.exit_code,
                ) from error
            return _bootstrap(data, node, admin, first, unfinished)
        _require_empty(data)
        if old_member is not None:
            cluster.remove_member(node.name)
        _set_marker(unfinished, present=True)
        joining.add(cluster, data, node)
    _set_marker(unfinished, present=False)
    return f"{node.name} has joined the cluster" + (", in place of the member that lost its disk" if old_member else "")


def _update_addresses(data: Path, node: NodeSettings) -> None:
    """Apply a change of the chart's value site.hosts. The node announces its addresses to the others when it starts."""
    if (old := node_settings.read(data)) is None:
        return
    new = replace(old, advertise_client=node.advertise_client, advertise_admin=node.advertise_admin)
    if new != old:
        node_settings.write(data, new)


def _bootstrap(data: Path, node: NodeSettings, admin: ClientTlsFiles | None, first: FirstPodOptions, unfinished: Path) -> str:
    """Create a mirror, restore the cluster or create one, unless this pod must wait."""
    others = sites.ask(first.other_sites, admin)
    if others.owner:
        adopt = sites.is_rebuild(first.site, first.record)
        _require_empty(data)
        _set_marker(unfinished, present=True)
        summary = sites.become_mirror(others.owner, admin, data, node, first.values.stores[-1], adopt=adopt)
        _set_marker(unfinished, present=False)
        return summary
    try:
        return _restore_or_create(data, node, first, unfinished, has_mirror=others.has_cluster)
    except backups.RestoreFailed:
        raise
    except ClientError as error:
        if not others.findings:
            raise
        advice = f"No other site is known to own the data. You can promote a mirror there; see {sites.GUIDE}"
        raise ClientError("\n".join([str(error), advice, *others.findings]), exit_code=error.exit_code) from error


def _restore_or_create(data: Path, node: NodeSettings, first: FirstPodOptions, unfinished: Path, *, has_mirror: bool) -> str:
    if (first.site.mirror_name or first.site.rebuild) and not (first.record or first.values.ticket):
        raise ClientError("the chart's values make this site a mirror, so it needs a site that owns the data")
    if (archive := backups.select_archive(first.values, first.key_file)) is not None:
        _require_empty(data)
        _set_marker(unfinished, present=True)
        summary = backups.restore(archive, first.key_file, data, node, first.values.until_ns)
        _set_marker(unfinished, present=False)
        return summary
    if first.values.ticket or first.record:
        reason = "backup.restore is set" if first.values.ticket else "the ConfigMap keelfs-cluster says that there was one"
        raise ClientError(
            f"no other pod is ready, and {first.values.stores[0]} has no backups; check the chart's values store.url and "
            f"backup.store. This pod starts no new cluster, because {reason}"
        )
    if has_mirror:
        raise ClientError("this pod starts no new cluster, because another site has the data of an earlier one")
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
