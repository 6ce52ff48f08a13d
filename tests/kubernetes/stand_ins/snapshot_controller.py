"""Stands in for the cluster's snapshot controller, which is not part of the chart. It uses only the default class."""

from __future__ import annotations

from argparse import Namespace
from functools import partial
from typing import Final

from keelfs.base.errors import ClientError
from keelfs.csi.api import CLAIM, PERSISTENT_VOLUME, Api, Json, timestamp
from keelfs.csi.names import CSI_PREFIX
from tests.kubernetes.stand_ins import objects
from tests.kubernetes.stand_ins.objects import CONTENT, SNAPSHOT, SNAPSHOT_CLASS, at
from tests.kubernetes.stand_ins.queue import Duty, Queue

_FINALIZER: Final = "snapshot.storage.kubernetes.io/volumesnapshot-bound-protection"
_DEFAULT: Final = "snapshot.storage.kubernetes.io/is-default-class"


async def run(args: Namespace) -> None:
    api = Api.connect("snapshot-controller")
    await Queue(api, Duty(SNAPSHOT, _is_due, partial(settle, api), "Waiting"), retry_max_s=1).run(workers=1)


async def settle(api: Api, snapshot: Json) -> None:
    """Reconcile a VolumeSnapshot with its content. Raises ClientError until the snapshotter sidecar has done its part."""
    metadata = snapshot["metadata"]
    imported = snapshot["spec"]["source"].get("volumeSnapshotContentName")
    content = await api.get(CONTENT, name := imported or f"snapcontent-{metadata['uid']}")
    if "deletionTimestamp" in metadata:
        if content:
            await api.patch(CONTENT, name, "", {"metadata": {"annotations": {objects.BEING_DELETED: "yes"}}})
        if at(content, "spec", "deletionPolicy") == "Delete":
            await api.delete(CONTENT, name)
            raise ClientError(f"{name} still exists")
        await objects.set_finalizer(api, SNAPSHOT, snapshot, _FINALIZER, present=False)
        return
    await objects.set_finalizer(api, SNAPSHOT, snapshot, _FINALIZER, present=True)
    if imported and not content:
        raise ClientError(f"{name} does not exist")
    content = content or await api.create(CONTENT, await _content_for(api, snapshot, name))
    await objects.set_finalizer(api, CONTENT, content, objects.CONTENT_FINALIZER, present=True)
    content_status = content.get("status", {})
    status = {
        "boundVolumeSnapshotContentName": name,
        "readyToUse": bool(content_status.get("readyToUse")),
        "error": content_status.get("error"),
    }
    if status["readyToUse"]:
        status["restoreSize"] = objects.binary_quantity(content_status["restoreSize"])
        status["creationTime"] = timestamp(content_status["creationTime"] / 1e9)
    await api.patch(SNAPSHOT, metadata["name"], metadata["namespace"], {"status": status}, status=True)
    if not status["readyToUse"]:
        raise ClientError(f"{name} is not ready")


async def _content_for(api: Api, snapshot: Json, name: str) -> Json:
    claim = await api.get(CLAIM, snapshot["spec"]["source"]["persistentVolumeClaimName"], snapshot["metadata"]["namespace"])
    source = at(await api.get(PERSISTENT_VOLUME, at(claim, "spec", "volumeName")), "spec", "csi")
    classes = [
        snapshot_class
        for snapshot_class in (await api.listing(SNAPSHOT_CLASS)).items
        if at(snapshot_class, "metadata", "annotations", _DEFAULT)
    ]
    if not source or not classes:
        raise ClientError("the claim is not bound, or there is no default VolumeSnapshotClass")
    secret = objects.secret_in(classes[0].get("parameters"), f"{CSI_PREFIX}snapshotter-secret-")
    annotations = objects.prefixed(objects.SECRET_OF_CONTENT, secret)
    spec = {key: classes[0][key] for key in ("driver", "deletionPolicy")}
    spec |= {"source": {"volumeHandle": source["volumeHandle"]}, "volumeSnapshotRef": objects.reference_to(snapshot)}
    return {"metadata": {"name": name, "annotations": annotations, "finalizers": [objects.CONTENT_FINALIZER]}, "spec": spec}


def _is_due(snapshot: Json) -> bool:
    return "deletionTimestamp" in snapshot["metadata"] or not at(snapshot, "status", "readyToUse")
