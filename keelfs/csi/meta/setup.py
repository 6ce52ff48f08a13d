"""The chart's setup Job.

It sets up the Secrets, the cluster's record, the first volume, the driver's grant, backups and Raft groups. Every step is
idempotent.
"""

from __future__ import annotations

import asyncio
import errno
import json
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from typing import Any, Final

from keelfs.admin.node.groups import add_up_to
from keelfs.admin.stores import store_owner
from keelfs.admin.volume import formatting
from keelfs.base.console import say
from keelfs.base.errors import ClientError
from keelfs.base.patience import call_with_retries
from keelfs.core.access import grant as grants
from keelfs.core.access.grant import Grant, Role
from keelfs.csi import api, secret
from keelfs.csi.meta import addresses, backups, issuing
from keelfs.metaserver.backup.archive import FOLDER
from keelfs.objects.object_store import ObjectStoreError
from keelfs.rpc.admin_client import AdminClient
from keelfs.tls.certificates import CertificateError

RECORD: Final = "keelfs-cluster"  # the ConfigMap that records that a cluster exists; see membership.py
_CHANGEABLE: Final = ("backup_interval_s", "backup_count")
_WAIT_S: Final = 300.0
_STORE_ADVICE: Final = (
    "Check the chart's values store.url and backup.store, and the keys in the Secret that store.secret names. After you change "
    "the keys, restart the metadata pods. See 'If the install fails' in docs/reference/kubernetes-install.md."
)


async def set_up(
    replicas: int,
    clients: Sequence[str],
    days: int,
    volume: str,
    settings: dict[str, Any],
    backup: backups.BackupValues,
    operator: str,
    groups: int = 1,
) -> None:
    """Set up a cluster. If `volume` is empty, set up only its Secrets and its record.

    `operator` is the name of a client that gets the operator role, or "". Raises ClientError.
    """
    kubernetes = api.Api.connect("setup")
    try:
        secrets = await _write_secrets(kubernetes, issuing.WantedSecrets(kubernetes.namespace, replicas, clients, days))
        if issuing.ADMIN not in secrets:
            raise ClientError(f"the certificates are supplied, but the Secret {issuing.ADMIN} is missing; create it")
        if volume and await kubernetes.get(api.CONFIG_MAP, RECORD, kubernetes.namespace) is None:
            # Create the stores now, because the first pod creates no cluster until it can list them.
            await asyncio.to_thread(_make_stores, backup.stores, volume)
        with (
            secret.Secret.parse(secrets[issuing.ADMIN]).files() as tls,
            closing(AdminClient(addresses.any_admin(kubernetes.namespace), tls=tls)) as cluster,
        ):
            await _write_record(kubernetes, await asyncio.to_thread(_cluster_id, cluster))
            if volume:
                await asyncio.to_thread(first_volume, cluster, volume, settings)
                await set_up_backups(kubernetes, cluster, volume, backup)
            if operator:
                await asyncio.to_thread(cluster.add_grant, grants.encode(Grant(operator, Role.OPERATOR)))
            if volume:
                await add_groups(kubernetes, cluster, groups)
    finally:
        await kubernetes.close()


async def _write_secrets(kubernetes: api.Api, spec: issuing.WantedSecrets) -> issuing.Secrets:
    objects = {name: manifest for name in spec.secrets if (manifest := await kubernetes.get(api.SECRET, name, spec.namespace))}
    existing = {name: secret.values(manifest) for name, manifest in objects.items()}
    try:
        issued = issuing.issue(spec, existing, time.time())
    except CertificateError as error:
        raise ClientError(f"cannot issue certificates with the Secret {issuing.CA}: {error}") from error
    for name, values in issued.items():
        data = {"data": secret.encoded(values)}
        if name not in existing:
            metadata = {"name": name, "namespace": spec.namespace, "labels": {"app.kubernetes.io/name": "keelfs"}}
            await kubernetes.create(api.SECRET, {"metadata": metadata} | data)
            say(f"created the Secret {name}")
        elif values != existing[name]:
            await kubernetes.replace(api.SECRET, objects[name] | data)
            say(f"updated the Secret {name}")
    return issued


def _cluster_id(cluster: AdminClient) -> str:
    waiting = f"waiting for the pods of the StatefulSet {addresses.NAME}; see `kubectl logs {addresses.pod(0)} -c join`"
    return call_with_retries(cluster.members, _WAIT_S, on_retry=lambda _: say(waiting)).cluster_id


async def _write_record(kubernetes: api.Api, cluster_id: str) -> None:
    data = {"data": {"id": cluster_id}}
    if (config_map := await kubernetes.get(api.CONFIG_MAP, RECORD, kubernetes.namespace)) is None:
        await kubernetes.create(api.CONFIG_MAP, {"metadata": {"name": RECORD, "namespace": kubernetes.namespace}} | data)
    elif config_map | data != config_map:  # a restored cluster has another ID
        await kubernetes.replace(api.CONFIG_MAP, config_map | data)


async def set_up_backups(kubernetes: api.Api, cluster: AdminClient, volume: str, values: backups.BackupValues) -> None:
    """Enable backups. The recovery key is saved in the Secret before the cluster receives it. Raises ClientError."""
    await asyncio.to_thread(_make_stores, values.stores[:1], volume)
    await asyncio.to_thread(backups.turn_on, cluster, values, await backups.recovery_key(kubernetes, cluster))


def _make_stores(urls: Sequence[str], volume: str) -> None:
    """Create and check the backup store `urls[0]` and, if given, the volume's store `urls[1]`."""
    with _with_store_advice():
        for url, prefix in zip(urls, (FOLDER, volume), strict=False):
            formatting.check_store(url, prefix)


@contextmanager
def _with_store_advice() -> Iterator[None]:
    """Append advice about the chart's values to errors that an object store caused."""
    try:
        yield
    except ClientError as error:
        if not isinstance(error.__cause__, ObjectStoreError):
            raise
        raise ClientError(f"{str(error).rstrip('.')}. {_STORE_ADVICE}", exit_code=error.exit_code) from error


async def add_groups(kubernetes: api.Api, cluster: AdminClient, count: int) -> None:
    """Add Raft groups until the cluster has `count`. Raises ClientError, also if it has more."""
    existing = len(await asyncio.to_thread(cluster.groups, at_leader=True)) or 1
    if existing > count:
        raise ClientError(
            f"the cluster has {existing} Raft groups, but the pods have ports for {count}; set meta.groups={existing}"
        )
    # Wait until the StatefulSet's rollout has finished. An old pod could not serve a new group, and the new pods would wait for
    # that group before they become ready.
    deadline_s = time.monotonic() + _WAIT_S
    while existing < count and not _is_updated(await kubernetes.get(api.STATEFUL_SET, addresses.NAME, kubernetes.namespace)):
        if time.monotonic() > deadline_s:
            raise ClientError(
                f"the StatefulSet {addresses.NAME} still has old pods, so no Raft group was added; check its pods"
            )
        await asyncio.sleep(1)
    if existing < count:
        await asyncio.to_thread(add_up_to, cluster, count)
        say(f"the cluster now has {count} Raft groups")


def _is_updated(stateful_set: api.Json | None) -> bool:
    if stateful_set is None:
        return False
    status = stateful_set.get("status", {})
    is_observed = status.get("observedGeneration") == stateful_set["metadata"]["generation"]
    return bool(is_observed and status.get("updatedReplicas") == stateful_set["spec"]["replicas"])


def _finalize(cluster: AdminClient) -> None:
    """Finalize the format, and retry while the cluster is busy.

    Creating the first volume normally finalizes the format too. But it does not if a pod has joined the cluster and has not
    started its server yet.
    """
    call_with_retries(cluster.finalize, _WAIT_S, errno=errno.EBUSY, on_retry=lambda error: say(f"waiting: {error}"))


def first_volume(cluster: AdminClient, name: str, settings: dict[str, Any]) -> None:
    """Create or update the volume, and give the driver its grant. Raises ClientError."""
    with _with_store_advice():
        if formatting.find_volume(cluster, name) is not None:
            changed = cluster.set_volume(name, json.dumps({key: settings[key] for key in _CHANGEABLE}))
            store_owner.take_ownership_at(cluster, changed)  # an earlier run may have been interrupted before this step
        else:
            if not cluster.volumes():
                _finalize(cluster)
            formatting.create_volume(cluster, name, settings, owner=(0, 0))
    if not any(grants.decode(grant_json).volume == name for grant_json in cluster.grants(issuing.DRIVER_IDENTITY).grants_json):
        cluster.add_grant(grants.encode(Grant(issuing.DRIVER_IDENTITY, Role.MOUNT, name, quotas=True)))
    say(f"volume {name} is ready")
