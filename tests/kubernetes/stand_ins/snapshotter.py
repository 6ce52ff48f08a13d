"""Stands in for csi-snapshotter."""

from __future__ import annotations

from argparse import Namespace
from typing import Final

from grpc import StatusCode as Code

from keelfs.base.errors import ClientError
from keelfs.csi import names
from keelfs.csi.api import Json
from keelfs.protos import csi_pb2 as csi
from tests.kubernetes.stand_ins import objects
from tests.kubernetes.stand_ins.objects import BEING_CREATED, BEING_DELETED, CONTENT, SNAPSHOT_CLASS, at
from tests.kubernetes.stand_ins.queue import Duty
from tests.kubernetes.stand_ins.sidecar import CallFailed, Sidecar

#: After CreateSnapshot fails with one of these codes, the snapshot may still appear.
NOT_FINAL: Final = (Code.CANCELLED, Code.DEADLINE_EXCEEDED, Code.UNAVAILABLE, Code.RESOURCE_EXHAUSTED, Code.ABORTED)


async def run(args: Namespace) -> None:
    snapshotter = Snapshotter("snapshotter", args)
    await snapshotter.serve(
        args.worker_threads, Duty(CONTENT, _is_due, snapshotter.settle, "SnapshotContentCheckandUpdateFailed", _watched)
    )


class Snapshotter(Sidecar):
    async def settle(self, content: Json) -> None:
        spec, name = content["spec"], content["metadata"]["name"]
        if _is_released(content) and not at(content, "metadata", "annotations", BEING_CREATED):
            if spec["deletionPolicy"] == "Delete" and (handle := at(content, "status", "snapshotHandle")):
                await self.call("DeleteSnapshot", _secret_of(content), snapshot_id=handle)
            await objects.set_finalizer(self.api, CONTENT, content, objects.CONTENT_FINALIZER, present=False)
            return
        try:
            await (self._import if "snapshotHandle" in spec["source"] else self._create)(content)
        except ClientError as error:
            status = {"readyToUse": False, "error": {"message": str(error)}}
            await self.api.patch(CONTENT, name, "", {"status": status}, status=True)
            raise

    async def _create(self, content: Json) -> None:
        owner, name = content["spec"]["volumeSnapshotRef"], content["metadata"]["name"]
        request = {"name": f"snapshot-{owner['uid']}", "source_volume_id": content["spec"]["source"]["volumeHandle"]}
        parameters = {names.SNAPSHOT_NAMESPACE: owner["namespace"]} if self.args.extra_create_metadata else {}
        await self._mark(name, "yes")
        try:
            snapshot = (await self.call("CreateSnapshot", _secret_of(content), parameters=parameters, **request)).snapshot
        except CallFailed as error:
            if error.code not in NOT_FINAL:
                await self._mark(name, None)
            raise
        await self._record(name, snapshot)
        await self._mark(name, None)

    async def _import(self, content: Json) -> None:
        """Import an existing snapshot. This never calls GetSnapshot, and trusts any handle if the driver has no
        ListSnapshots.
        """
        handle = content["spec"]["source"]["snapshotHandle"]
        snapshot = csi.Snapshot(snapshot_id=handle, ready_to_use=True)
        capabilities = {capability.rpc.type for capability in (await self.call("ControllerGetCapabilities", None)).capabilities}
        if csi.ControllerServiceCapability.RPC.LIST_SNAPSHOTS in capabilities:
            snapshot_class = await self.api.get(SNAPSHOT_CLASS, content["spec"].get("volumeSnapshotClassName", ""))
            secret = objects.secret_in(at(snapshot_class, "parameters"), f"{names.CSI_PREFIX}snapshotter-list-secret-")
            if not (entries := (await self.call("ListSnapshots", secret, snapshot_id=handle)).entries):
                raise ClientError(f"the driver knows no snapshot {handle}")
            snapshot = entries[0].snapshot
        await self._record(content["metadata"]["name"], snapshot)

    async def _mark(self, name: str, value: str | None) -> None:
        await self.api.patch(CONTENT, name, "", {"metadata": {"annotations": {BEING_CREATED: value}}})

    async def _record(self, name: str, snapshot: csi.Snapshot) -> None:
        status = {"snapshotHandle": snapshot.snapshot_id, "readyToUse": snapshot.ready_to_use, "error": None}
        status |= {"restoreSize": snapshot.size_bytes, "creationTime": snapshot.creation_time.ToNanoseconds()}
        await self.api.patch(CONTENT, name, "", {"status": status}, status=True)


def _secret_of(content: Json) -> Json:
    """Return the Secret that the content's annotations name. There is no fallback to the Secret of its class."""
    return objects.secret_in(content["metadata"].get("annotations"), objects.SECRET_OF_CONTENT)


def _is_released(content: Json) -> bool:
    return "deletionTimestamp" in content["metadata"] and bool(at(content, "metadata", "annotations", BEING_DELETED))


def _is_due(content: Json) -> bool:
    is_done = at(content, "status", "readyToUse") and not at(content, "metadata", "annotations", BEING_CREATED)
    return content["spec"]["driver"] == names.DRIVER and (_is_released(content) or not is_done)


def _watched(content: Json) -> object:
    """Return the fields whose change triggers a new attempt.

    They exclude what a failed attempt changes. Otherwise each failure would be retried without a delay.
    """
    return _is_released(content), _secret_of(content), bool(at(content, "status", "readyToUse"))
