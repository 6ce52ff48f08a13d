"""Stands in for csi-provisioner."""

from __future__ import annotations

from argparse import Namespace
from typing import Final

from keelfs.base.errors import ClientError
from keelfs.csi import names
from keelfs.csi.api import CLAIM, PERSISTENT_VOLUME, STORAGE_CLASS, Json
from keelfs.csi.parameters import PLACEHOLDER, quantity
from keelfs.csi.serving import Mode
from keelfs.protos import csi_pb2 as csi
from tests.kubernetes.stand_ins import objects
from tests.kubernetes.stand_ins.objects import CONTENT, SNAPSHOT, at, secret_in
from tests.kubernetes.stand_ins.queue import Duty
from tests.kubernetes.stand_ins.sidecar import Sidecar

_PROVISIONED_BY: Final = "pv.kubernetes.io/provisioned-by"
_FINALIZER: Final = "external-provisioner.volume.kubernetes.io/finalizer"
_SOURCE_FINALIZER: Final = "provisioner.storage.kubernetes.io/volumesnapshot-as-source-protection"
_SECRET: Final = "volume.kubernetes.io/provisioner-deletion-secret-"
_REFERENCES: Final = {"node-stage": "nodeStageSecretRef", "controller-expand": "controllerExpandSecretRef"}
_MODES: Final = {
    "ReadWriteOnce": Mode.SINGLE_NODE_MULTI_WRITER,
    "ReadWriteOncePod": Mode.SINGLE_NODE_SINGLE_WRITER,
    "ReadOnlyMany": Mode.MULTI_NODE_READER_ONLY,
    "ReadWriteMany": Mode.MULTI_NODE_MULTI_WRITER,
}


async def run(given: Namespace) -> None:
    own = Provisioner("provisioner", given)
    await own.serve(
        given.worker_threads,
        Duty(CLAIM, _needs_volume, own.provision, "ProvisioningFailed"),
        Duty(PERSISTENT_VOLUME, _is_released, own.delete, "VolumeFailedDelete"),
    )


class Provisioner(Sidecar):
    async def provision(self, claim: Json) -> None:
        spec, name = claim["spec"], _volume_name(claim)
        if await self.api.get(PERSISTENT_VOLUME, name):
            return
        if not (chosen := await self.api.get(STORAGE_CLASS, spec["storageClassName"])):
            raise ClientError(f'storageclass "{spec["storageClassName"]}" not found')
        await self.api.event(claim, "Provisioning", "External provisioner is provisioning volume")
        parameters = {key: value for key, value in chosen["parameters"].items() if not key.startswith(names.CSI_PREFIX)}
        if self.given.extra_create_metadata:
            metadata = claim["metadata"]
            parameters |= {
                names.CLAIM_NAME: metadata["name"],
                names.CLAIM_NAMESPACE: metadata["namespace"],
                names.PV_NAME: name,
            }
        await self._protect_source(claim, present=True)
        answer = await self.call(
            "CreateVolume",
            _secret_for("provisioner", claim, chosen),
            name=name,
            parameters=parameters,
            capacity_range={"required_bytes": quantity(spec["resources"]["requests"]["storage"])},
            volume_capabilities=[{"mount": {}, "access_mode": {"mode": _MODES[mode]}} for mode in spec["accessModes"]],
            volume_content_source=await self._source(claim),
            accessibility_requirements=await self._topology(chosen),
        )
        await self._protect_source(claim, present=False)
        await self.api.create(PERSISTENT_VOLUME, self._volume(claim, chosen, answer.volume))
        await self.api.event(claim, "ProvisioningSucceeded", f"Successfully provisioned volume {name}")

    async def delete(self, volume: Json) -> None:
        name, secret = volume["metadata"]["name"], secret_in(volume["metadata"]["annotations"], _SECRET)
        await self.call("DeleteVolume", secret, volume_id=volume["spec"]["csi"]["volumeHandle"])
        await self.api.delete(PERSISTENT_VOLUME, name)
        if objects.has_finalizer(volume, _FINALIZER):
            changes = {"metadata": {"$deleteFromPrimitiveList/finalizers": [_FINALIZER]}}
            await self.api.patch(PERSISTENT_VOLUME, name, "", changes, strategic=True)

    async def _protect_source(self, claim: Json, *, present: bool) -> None:
        source = claim["spec"].get("dataSource", {})
        if source.get("kind") == SNAPSHOT.name and (
            snapshot := await self.api.get(SNAPSHOT, source["name"], claim["metadata"]["namespace"])
        ):
            await objects.set_finalizer(self.api, SNAPSHOT, snapshot, _SOURCE_FINALIZER, present=present)

    async def _source(self, claim: Json) -> Json | None:
        if not (source := claim["spec"].get("dataSource")):
            return None
        is_snapshot = source["kind"] == SNAPSHOT.name
        found = await self.api.get(SNAPSHOT if is_snapshot else CLAIM, source["name"], claim["metadata"]["namespace"])
        if content := await self.api.get(CONTENT, at(found, "status", "boundVolumeSnapshotContentName")):
            return {"snapshot": {"snapshot_id": content["status"]["snapshotHandle"]}}
        if volume := await self.api.get(PERSISTENT_VOLUME, at(found, "spec", "volumeName")):
            return {"volume": {"volume_id": volume["spec"]["csi"]["volumeHandle"]}}
        raise ClientError(f"the data source {source['name']} is not bound")

    async def _topology(self, chosen: Json) -> Json | None:
        """Only of `allowedTopologies` with one key in each term."""
        if "allowedTopologies" not in chosen:
            return None
        offered = {one.service.type for one in (await self.call("GetPluginCapabilities", None)).capabilities}
        terms = [term["matchLabelExpressions"][0] for term in chosen["allowedTopologies"]]
        places = [{"segments": {term["key"]: value}} for term in terms for value in term["values"]]
        return {"requisite": places} if csi.PluginCapability.Service.VOLUME_ACCESSIBILITY_CONSTRAINTS in offered else None

    def _volume(self, claim: Json, chosen: Json, made: csi.Volume) -> Json:
        modes = claim["spec"]["accessModes"]
        source = {
            "driver": names.DRIVER,
            "volumeHandle": made.volume_id,
            "volumeAttributes": {**made.volume_context, "storage.kubernetes.io/csiProvisionerIdentity": "stand-in"},
            "readOnly": self.given.controller_publish_readonly and modes == ["ReadOnlyMany"],
        }
        spec = {
            "csi": source | {field: _secret_for(use, claim, chosen) or None for use, field in _REFERENCES.items()},
            "claimRef": objects.reference_to(claim),
            "capacity": claim["spec"]["resources"]["requests"],
            "accessModes": modes,
            "storageClassName": chosen["metadata"]["name"],
            "persistentVolumeReclaimPolicy": chosen["reclaimPolicy"],
            "mountOptions": chosen.get("mountOptions"),
        }
        if terms := [
            {"matchExpressions": [{"key": key, "operator": "In", "values": [value]} for key, value in place.segments.items()]}
            for place in made.accessible_topology
        ]:
            spec["nodeAffinity"] = {"required": {"nodeSelectorTerms": terms}}
        annotations = {_PROVISIONED_BY: names.DRIVER, **objects.prefixed(_SECRET, _secret_for("provisioner", claim, chosen))}
        finalizers = [_FINALIZER] if chosen["reclaimPolicy"] == "Delete" else []
        return {"metadata": {"name": _volume_name(claim), "annotations": annotations, "finalizers": finalizers}, "spec": spec}


def _volume_name(claim: Json) -> str:
    return f"pvc-{claim['metadata']['uid']}"


def _secret_for(use: str, claim: Json, chosen: Json) -> Json:
    metadata, given = claim["metadata"], chosen["parameters"]
    known = {"pv.name": _volume_name(claim), "pvc.name": metadata["name"], "pvc.namespace": metadata["namespace"]}
    named = secret_in(given, f"{names.CSI_PREFIX}{use}-secret-") or secret_in(given, f"{names.CSI_PREFIX}secret-")
    return {key: PLACEHOLDER.sub(lambda found: known[found[1]], text) for key, text in named.items()}


def _needs_volume(claim: Json) -> bool:
    is_ours = at(claim, "metadata", "annotations", "volume.kubernetes.io/storage-provisioner") == names.DRIVER
    return is_ours and not claim["spec"].get("volumeName")


def _is_released(volume: Json) -> bool:
    return (
        at(volume, "metadata", "annotations", _PROVISIONED_BY) == names.DRIVER
        and (at(volume, "status", "phase"), volume["spec"]["persistentVolumeReclaimPolicy"]) == ("Released", "Delete")
        and (objects.has_finalizer(volume, _FINALIZER) or "deletionTimestamp" not in volume["metadata"])
    )
