"""Stands in for csi-provisioner."""

from __future__ import annotations

import asyncio
import contextlib
import time
from argparse import Namespace
from typing import Final

from grpc import StatusCode

from keelfs.base.errors import ClientError
from keelfs.csi import names
from keelfs.csi.api import CLAIM, CSI_NODE, NODE, PERSISTENT_VOLUME, STORAGE_CLASS, ApiError, Json, ResourceKind
from keelfs.csi.parameters import PLACEHOLDER, quantity
from keelfs.csi.serving import Mode
from keelfs.protos import csi_pb2 as csi
from tests.kubernetes.stand_ins import objects
from tests.kubernetes.stand_ins.objects import CONTENT, SNAPSHOT, at, secret_in
from tests.kubernetes.stand_ins.queue import Duty, Postponed
from tests.kubernetes.stand_ins.sidecar import CallFailed, Sidecar

_PROVISIONED_BY: Final = "pv.kubernetes.io/provisioned-by"
_FINALIZER: Final = "external-provisioner.volume.kubernetes.io/finalizer"
_PROTECTION: Final = {
    SNAPSHOT: "provisioner.storage.kubernetes.io/volumesnapshot-as-source-protection",
    CLAIM: "provisioner.storage.kubernetes.io/cloning-protection",
}
SWEEP_S: Final = 300
_SELECTED_NODE: Final = "volume.kubernetes.io/selected-node"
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
    with contextlib.suppress(ApiError):
        await own.api.listing(SNAPSHOT)
        own.sweeps = True
    await own.serve(
        given.worker_threads,
        Duty(CLAIM, _needs_volume, own.provision, "ProvisioningFailed"),
        Duty(PERSISTENT_VOLUME, _is_released, own.delete, "VolumeFailedDelete"),
        Duty(CLAIM, lambda claim: objects.has_finalizer(claim, _PROTECTION[CLAIM]), own.release_original, "Cloning"),
    )


class Provisioner(Sidecar):
    def __init__(self, role: str, given: Namespace) -> None:
        super().__init__(role, given)
        self.sweeps = False  # only if the snapshot CRDs existed at its start
        self._delayed_s: dict[tuple[str, str], float] = {}  # until when, by the uids of claim and class

    async def provision(self, claim: Json) -> None:
        spec, name = claim["spec"], _volume_name(claim)
        if await self.api.get(PERSISTENT_VOLUME, name):
            return
        if not (chosen := await self.api.get(STORAGE_CLASS, spec["storageClassName"])):
            raise ClientError(f'storageclass "{spec["storageClassName"]}" not found')
        attempt = claim["metadata"]["uid"], chosen["metadata"]["uid"]
        if time.monotonic() < self._delayed_s.get(attempt, 0):
            raise Postponed("the next attempt waits, because the driver has answered InvalidArgument")
        if chosen["volumeBindingMode"] == "WaitForFirstConsumer" and not at(claim, "metadata", "annotations", _SELECTED_NODE):
            return
        await self.api.event(claim, "Provisioning", "External provisioner is provisioning volume")
        parameters = {key: value for key, value in chosen["parameters"].items() if not key.startswith(names.CSI_PREFIX)}
        if self.given.extra_create_metadata:
            metadata = claim["metadata"]
            parameters |= {
                names.CLAIM_NAME: metadata["name"],
                names.CLAIM_NAMESPACE: metadata["namespace"],
                names.PV_NAME: name,
            }
        source, topology = await self._source(claim), await self._topology(claim, chosen)
        await self._protect_source(claim, present=True)
        try:
            answer = await self.call(
                "CreateVolume",
                _secret_for("provisioner", claim, chosen),
                name=name,
                parameters=parameters,
                capacity_range={"required_bytes": _request_of(claim)},
                volume_capabilities=[{"mount": {}, "access_mode": {"mode": _MODES[mode]}} for mode in spec["accessModes"]],
                volume_content_source=source,
                accessibility_requirements=topology,
            )
        except CallFailed as error:
            if error.code is StatusCode.INVALID_ARGUMENT:
                self._delayed_s[attempt] = time.monotonic() + self.given.retry_interval_max
            raise
        if 0 < answer.volume.capacity_bytes < _request_of(claim):
            raise ClientError(f"the new volume has only {answer.volume.capacity_bytes} bytes")
        if _source_of(claim)[0] is SNAPSHOT:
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

    async def release_original(self, claim: Json) -> None:
        if not await self._release(CLAIM, claim):
            raise ClientError("a pending claim is a clone of this one")

    async def maintain(self) -> None:
        """Removes the finalizers that failed restores have left."""
        while self.sweeps:
            with contextlib.suppress(ApiError):
                for snapshot in (await self.api.listing(SNAPSHOT)).items:
                    if objects.has_finalizer(snapshot, _PROTECTION[SNAPSHOT]):
                        await self._release(SNAPSHOT, snapshot)
            await asyncio.sleep(SWEEP_S)

    async def _release(self, kind: ResourceKind, source: Json) -> bool:
        """Unless a pending claim needs the source."""
        claims = (await self.api.listing(CLAIM, source["metadata"]["namespace"])).items
        if any(_source_of(one) == (kind, source["metadata"]["name"]) and one["status"]["phase"] == "Pending" for one in claims):
            return False
        await objects.set_finalizer(self.api, kind, source, _PROTECTION[kind], present=False)
        return True

    async def _protect_source(self, claim: Json, *, present: bool) -> None:
        kind, name = _source_of(claim)
        if source := await self.api.get(kind, name, claim["metadata"]["namespace"]):
            await objects.set_finalizer(self.api, kind, source, _PROTECTION[kind], present=present)

    async def _source(self, claim: Json) -> Json | None:
        kind, name = _source_of(claim)
        if not name:
            return None
        found = await self.api.get(kind, name, claim["metadata"]["namespace"])
        if not found or "deletionTimestamp" in found["metadata"]:
            raise ClientError(f"the data source {name} does not exist, or is being deleted")
        content = await self.api.get(CONTENT, at(found, "status", "boundVolumeSnapshotContentName"))
        if content and found["status"]["readyToUse"]:
            least = quantity(found["status"]["restoreSize"])
            source = {"snapshot": {"snapshot_id": content["status"]["snapshotHandle"]}}
        elif volume := await self.api.get(PERSISTENT_VOLUME, at(found, "spec", "volumeName")):
            least, source = _request_of(found), {"volume": {"volume_id": volume["spec"]["csi"]["volumeHandle"]}}
        else:
            raise ClientError(f"the data source {name} is not ready, or not bound")
        if _request_of(claim) < least:
            raise ClientError(f"the request of {_request_of(claim)} bytes is less than the size {least} of the source {name}")
        return source

    async def _topology(self, claim: Json, chosen: Json) -> Json | None:
        """`allowedTopologies` must have one key in each term. The selected node's place comes first."""
        selected = at(claim, "metadata", "annotations", _SELECTED_NODE)
        if not (selected or "allowedTopologies" in chosen or self.given.immediate_topology):
            return None
        offered = {one.service.type for one in (await self.call("GetPluginCapabilities", None)).capabilities}
        if csi.PluginCapability.Service.VOLUME_ACCESSIBILITY_CONSTRAINTS not in offered:
            return None
        labels = {node["metadata"]["name"]: node["metadata"]["labels"] for node in (await self.api.listing(NODE)).items}
        of_nodes = {
            node["metadata"]["name"]: {key: labels[node["metadata"]["name"]][key] for key in driver["topologyKeys"]}
            for node in (await self.api.listing(CSI_NODE)).items
            for driver in node["spec"]["drivers"] or ()
            if driver["name"] == names.DRIVER
        }
        if selected and selected not in of_nodes:
            raise ClientError(f"the driver is not registered on the node {selected}")
        terms = [term["matchLabelExpressions"][0] for term in chosen.get("allowedTopologies", ())]
        places = [{term["key"]: value} for term in terms for value in term["values"]] or [*of_nodes.values()]
        preferred = sorted(places, key=lambda place: not place.items() <= of_nodes.get(selected, {}).items())
        return {"requisite": [{"segments": one} for one in places], "preferred": [{"segments": one} for one in preferred]}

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
            "capacity": {"storage": objects.binary_quantity(made.capacity_bytes or _request_of(claim))},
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


def _request_of(claim: Json) -> int:
    return quantity(claim["spec"]["resources"]["requests"]["storage"])


def _source_of(claim: Json) -> tuple[ResourceKind, str]:
    """The name is empty if the claim has none."""
    source = claim["spec"].get("dataSource", {})
    return SNAPSHOT if source.get("kind") == SNAPSHOT.name else CLAIM, source.get("name", "")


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
