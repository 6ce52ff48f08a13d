"""Binds the VolumeSnapshots of KeelFS claims to their contents, in clusters without the standard snapshot controller."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from keelfs.base.errors import ClientError
from keelfs.csi import names
from keelfs.csi.api import SNAPSHOT, SNAPSHOT_CLASS, SNAPSHOT_CONTENT, Api, Json, timestamp
from keelfs.csi.controller.builtin import secret_names
from keelfs.csi.controller.builtin.objects import annotation, at, is_deleted, is_ours, reference_to, reported, volume_of
from keelfs.csi.controller.builtin.snapshotter import FINALIZER, RELEASED, failure, set_status
from keelfs.csi.parameters import Strings
from keelfs.csi.watched import Watched

_DEFAULT: Final = "snapshot.storage.kubernetes.io/is-default-class"


def snapshot_key(snapshot: Json) -> str:
    return f"{snapshot['metadata']['namespace']}/{snapshot['metadata']['name']}"


def key_of_owner(content: Json) -> str:
    """The key of the VolumeSnapshot that a content is for."""
    return snapshot_key({"metadata": content["spec"]["volumeSnapshotRef"]})


def content_name(snapshot: Json) -> str:
    return str(snapshot["spec"]["source"].get("volumeSnapshotContentName") or f"snapcontent-{snapshot['metadata']['uid']}")


@dataclass(frozen=True, slots=True)
class Binder:
    api: Api
    snapshots: Watched
    contents: Watched  # of this driver

    async def bind(self, key: str) -> None:
        """Give a VolumeSnapshot its content, and the status of that."""
        snapshot = self.snapshots.objects.get(key)
        if snapshot is None or is_deleted(snapshot):
            return
        try:
            async with reported(self.api, snapshot, "SnapshotFailed"):
                content = self.contents.objects.get(content_name(snapshot)) or await self._content_for(snapshot)
                if content is not None:
                    await self._follow(snapshot, content)
        except ClientError as error:
            if not at(snapshot, "status", "readyToUse"):
                await set_status(self.api, SNAPSHOT, snapshot, failure(snapshot, str(error)))
            raise

    async def release(self, name: str) -> None:
        """Apply the deletion policy of a content whose VolumeSnapshot is gone."""
        content = self.contents.objects.get(name)
        owner = at(content, "spec", "volumeSnapshotRef")
        if content is None or not owner.get("uid") or _is_alive(self.snapshots.objects.get(key_of_owner(content)), owner):
            return
        if not annotation(content, RELEASED):
            if not _is_alive(await self.api.get(SNAPSHOT, owner["name"], owner["namespace"]), owner):
                changes = {"annotations": {RELEASED: "yes"}, "resourceVersion": content["metadata"]["resourceVersion"]}
                await self.api.patch(SNAPSHOT_CONTENT, name, "", {"metadata": changes})
        elif content["spec"]["deletionPolicy"] == "Delete" and not is_deleted(content):
            await self.api.delete(SNAPSHOT_CONTENT, name, uid=content["metadata"]["uid"])

    async def _content_for(self, snapshot: Json) -> Json | None:
        """None if the snapshot is of another driver, or the watch is about to bring its content."""
        api, name, source = self.api, content_name(snapshot), snapshot["spec"]["source"]
        if await api.get(SNAPSHOT_CONTENT, name) is not None:
            return None
        if "persistentVolumeClaimName" not in source or at(snapshot, "status", "boundVolumeSnapshotContentName"):
            raise ClientError(f"the VolumeSnapshotContent {name} does not exist; create it, or delete this snapshot")
        volume = await volume_of(api, source["persistentVolumeClaimName"], snapshot["metadata"]["namespace"])
        if not is_ours(volume):
            return None
        chosen = await self._class_of(snapshot)
        Strings.parse(parameters := chosen.get("parameters", {}))
        secret = secret_names.named(parameters, "snapshotter", {"volumesnapshotcontent.name": name}, snapshot)
        annotations = (secret or secret_names.from_annotations(volume, secret_names.OF_VOLUME)).annotations(
            secret_names.OF_SNAPSHOT
        )
        spec = {
            "driver": names.DRIVER,
            "deletionPolicy": chosen["deletionPolicy"],
            "volumeSnapshotClassName": at(chosen, "metadata", "name"),
            "source": {"volumeHandle": volume["spec"]["csi"]["volumeHandle"]},
            "sourceVolumeMode": "Filesystem",
            "volumeSnapshotRef": reference_to(snapshot),
        }
        metadata = {"name": name, "annotations": annotations, "finalizers": [FINALIZER]}
        return await api.create(SNAPSHOT_CONTENT, {"metadata": metadata, "spec": spec})

    async def _class_of(self, snapshot: Json) -> Json:
        name = snapshot["spec"].get("volumeSnapshotClassName")
        ours = [one for one in (await self.api.listing(SNAPSHOT_CLASS)).items if one["driver"] == names.DRIVER]
        fitting = [one for one in ours if (one["metadata"]["name"] == name if name else annotation(one, _DEFAULT) == "true")]
        if not name and not fitting:
            return {"deletionPolicy": "Delete"}  # a chart cannot install a class together with the definition of its kind
        if len(fitting) != 1:
            what = f"no VolumeSnapshotClass {name!r}" if name else "several default VolumeSnapshotClasses"
            raise ClientError(f"KeelFS has {what}; name one from `kubectl get volumesnapshotclasses`")
        return fitting[0]

    async def _follow(self, snapshot: Json, content: Json) -> None:
        name, uid, owner = content["metadata"]["name"], snapshot["metadata"]["uid"], content["spec"]["volumeSnapshotRef"]
        if key_of_owner(content) != snapshot_key(snapshot) or owner.get("uid", uid) != uid:
            raise ClientError(f"the VolumeSnapshotContent {name} belongs to another VolumeSnapshot")
        if "uid" not in owner:
            finalizers = sorted({*content["metadata"].get("finalizers", ()), FINALIZER})
            version = content["metadata"]["resourceVersion"]
            metadata = {"finalizers": finalizers, "annotations": {RELEASED: None}, "resourceVersion": version}
            await self.api.patch(
                SNAPSHOT_CONTENT, name, "", {"metadata": metadata, "spec": {"volumeSnapshotRef": {"uid": uid}}}
            )
        known = content.get("status", {})
        status = {
            "boundVolumeSnapshotContentName": name,
            "readyToUse": bool(known.get("readyToUse")),
            "error": known.get("error"),
        }
        if status["readyToUse"]:
            status |= {"creationTime": timestamp(known["creationTime"] // 10**9), "restoreSize": str(known["restoreSize"])}
        await set_status(self.api, SNAPSHOT, snapshot, status)
        if status["error"]:
            await self.api.event(snapshot, "SnapshotFailed", status["error"]["message"], warning=True)
        elif status["readyToUse"] and not at(snapshot, "status", "readyToUse"):
            await self.api.event(snapshot, "SnapshotReady", f"the snapshot holds {known['restoreSize']} bytes")


def _is_alive(snapshot: Json | None, owner: Json) -> bool:
    return bool(at(snapshot, "metadata", "uid") == owner["uid"])
