"""Creates and deletes the snapshots that VolumeSnapshotContents stand for, as the standard sidecar does."""

from __future__ import annotations

import contextlib
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from keelfs.base.errors import ClientError
from keelfs.csi.api import SNAPSHOT_CONTENT, timestamp
from keelfs.csi.controller.builtin import secret_names
from keelfs.csi.controller.builtin.objects import annotation, at, is_deleted, reported, set_finalizer
from keelfs.csi.controller.handles import Handle, HandleKind
from keelfs.csi.serving import CsiError
from keelfs.protos import csi_pb2 as csi

if TYPE_CHECKING:
    from keelfs.csi.api import Api, Json, Kind
    from keelfs.csi.controller.service import Controller
    from keelfs.csi.watched import Watched

FINALIZER: Final = "snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection"
#: On a content: its VolumeSnapshot is gone, or about to go.
RELEASED: Final = "snapshot.storage.kubernetes.io/volumesnapshot-being-deleted"


@dataclass(frozen=True, slots=True)
class Snapshotter:
    api: Api
    service: Controller
    contents: Watched

    async def reconcile(self, name: str) -> None:
        if (content := self.contents.objects.get(name)) is None:
            return
        if is_deleted(content) and (annotation(content, RELEASED) or not at(content, "spec", "volumeSnapshotRef", "uid")):
            async with reported(self.api, content, "SnapshotDeleteError"):
                await self._delete(content)
        elif not at(content, "status", "readyToUse") and await self._is_current(content):
            try:
                async with reported(self.api, content, "SnapshotCreationFailed"):
                    status = await self._cut(content)
            except ClientError as error:
                await set_status(self.api, SNAPSHOT_CONTENT, content, failure(content, str(error)))
                raise
            await set_status(self.api, SNAPSHOT_CONTENT, content, status)

    async def _is_current(self, content: Json) -> bool:
        """If not, the watch brings the change."""
        current = await self.api.get(SNAPSHOT_CONTENT, content["metadata"]["name"])
        return bool(at(current, "metadata", "resourceVersion") == content["metadata"]["resourceVersion"])

    async def _cut(self, content: Json) -> Json:
        source, secrets = content["spec"]["source"], await self._secrets(content)
        if "snapshotHandle" in source:
            made = (
                await self.service.GetSnapshot(csi.GetSnapshotRequest(snapshot_id=source["snapshotHandle"], secrets=secrets))
            ).snapshot
        else:
            request = csi.CreateSnapshotRequest(source_volume_id=source["volumeHandle"], name=_name(content), secrets=secrets)
            made = (await self.service.CreateSnapshot(request)).snapshot
        facts = {"creationTime": made.creation_time.ToNanoseconds(), "restoreSize": made.size_bytes}
        return {"snapshotHandle": made.snapshot_id, "readyToUse": True, "error": None, **facts}

    async def _delete(self, content: Json) -> None:
        if FINALIZER not in content["metadata"].get("finalizers", ()) or not await self._is_current(content):
            return
        if content["spec"]["deletionPolicy"] == "Delete" and (handle := _handle(content)):
            await self.service.DeleteSnapshot(
                csi.DeleteSnapshotRequest(snapshot_id=handle, secrets=await self._secrets(content))
            )
        await set_finalizer(self.api, SNAPSHOT_CONTENT, content, FINALIZER, present=False)

    async def _secrets(self, content: Json) -> dict[str, str]:
        secret = secret_names.from_annotations(content, secret_names.OF_SNAPSHOT)
        return await secret.read(self.api) if secret.name else {}


def failure(one: Json, message: str) -> Json:
    """The status of a snapshot or content that has failed. The same failure keeps its time, so that it is not a change."""
    known = at(one, "status", "error") or {}
    return {
        "readyToUse": False,
        "error": known if known.get("message") == message else {"message": message, "time": timestamp(time.time())},
    }


async def set_status(api: Api, kind: Kind, one: Json, status: Json) -> None:
    if any(at(one, "status", key) != value for key, value in status.items()):
        metadata = one["metadata"]
        changes = {"metadata": {"uid": metadata["uid"]}, "status": status}
        await api.patch(kind, metadata["name"], metadata.get("namespace", ""), changes, status=True)


def _name(content: Json) -> str:
    return f"snapshot-{at(content, 'spec', 'volumeSnapshotRef', 'uid')}"


def _handle(content: Json) -> str:
    """Also of a snapshot that was cut just before a crash. Empty if there cannot be one."""
    source = content["spec"]["source"]
    if "snapshotHandle" in source:
        return str(source["snapshotHandle"])
    with contextlib.suppress(CsiError):
        if volume := Handle.parse(source["volumeHandle"], HandleKind.VOLUME):
            return str(at(content, "status", "snapshotHandle") or volume.snapshot(_name(content)))
    return ""
