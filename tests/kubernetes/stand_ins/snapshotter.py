"""Stands in for csi-snapshotter."""

from __future__ import annotations

from argparse import Namespace

from keelfs.csi import names
from keelfs.csi.api import Json
from tests.kubernetes.stand_ins import objects
from tests.kubernetes.stand_ins.objects import BEING_DELETED, CONTENT, CONTENT_FINALIZER, SECRET_OF_CONTENT, at
from tests.kubernetes.stand_ins.queue import Duty
from tests.kubernetes.stand_ins.sidecar import Sidecar


async def run(given: Namespace) -> None:
    own = Snapshotter("snapshotter", given)
    await own.serve(given.worker_threads, Duty(CONTENT, _is_due, own.settle, "SnapshotContentCheckandUpdateFailed"))


class Snapshotter(Sidecar):
    async def settle(self, content: Json) -> None:
        spec, secret = content["spec"], objects.secret_in(content["metadata"].get("annotations"), SECRET_OF_CONTENT)
        if _is_released(content):
            if spec["deletionPolicy"] == "Delete" and (handle := at(content, "status", "snapshotHandle")):
                await self.call("DeleteSnapshot", secret, snapshot_id=handle)
            await objects.set_finalizer(self.api, CONTENT, content, CONTENT_FINALIZER, present=False)
            return
        owner = spec["volumeSnapshotRef"]
        wanted = {"name": f"snapshot-{owner['uid']}", "source_volume_id": spec["source"]["volumeHandle"]}
        parameters = {names.SNAPSHOT_NAMESPACE: owner["namespace"]} if self.given.extra_create_metadata else {}
        made = (await self.call("CreateSnapshot", secret, parameters=parameters, **wanted)).snapshot
        status = {"snapshotHandle": made.snapshot_id, "readyToUse": made.ready_to_use}
        await self.api.patch(CONTENT, content["metadata"]["name"], "", {"status": status}, status=True)


def _is_released(content: Json) -> bool:
    return "deletionTimestamp" in content["metadata"] and bool(at(content, "metadata", "annotations", BEING_DELETED))


def _is_due(content: Json) -> bool:
    return content["spec"]["driver"] == names.DRIVER and (_is_released(content) or not at(content, "status", "readyToUse"))
