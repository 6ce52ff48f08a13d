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


async def run(args: Namespace) -> None:
    provisioner = Provisioner("provisioner", args)
    with contextlib.suppress(ApiError):
        await provisioner.api.listing(SNAPSHOT)
        provisioner.sweeps = True
    await provisioner.serve(
        args.worker_threads,
        Duty(CLAIM, _needs_volume, provisioner.provision, "ProvisioningFailed"),
        Duty(PERSISTENT_VOLUME, _is_released, provisioner.delete, "VolumeFailedDelete"),
        Duty(CLAIM, lambda claim: objects.has_finalizer(claim, _PROTECTION[CLAIM]), provisioner.release_original, "Cloning"),
    )


class Provisioner(Sidecar):
    def __init__(self, role: str, args: Namespace) -> None:
        super().__init__(role, args)
        self.sweeps = False  # set if the snapshot CRDs existed at startup
        # The earliest time of the next attempt, by the UIDs of claim and class.
        self._delayed_s: dict[tuple[str, str], float] = {}

    async def provision(self, claim: Json) -> None:
        spec, name = claim["spec"], _volume_name(claim)
        if await self.api.get(PERSISTENT_VOLUME, name):
            return
        if not (storage_class := await self.api.get(STORAGE_CLASS, spec["storageClassName"])):
            raise ClientError(f'storageclass "{spec["storageClassName"]}" not found')
        attempt = claim["metadata"]["uid"], storage_class["metadata"]["uid"]
        if time.monotonic() < self._delayed_s.get(attempt, 0):
            raise Postponed("the next attempt waits, because the driver has answered InvalidArgument")
        if storage_class["volumeBindingMode"] == "WaitForFirstConsumer" and not at(
            claim, "metadata", "annotations", _SELECTED_NODE
        ):
            return
        await self.api.event(claim, "Provisioning", "External provisioner is provisioning volume")
        parameters = {key: value for key, value in storage_class["parameters"].items() if not key.startswith(names.CSI_PREFIX)}
        if self.args.extra_create_metadata:
            metadata = claim["metadata"]
            parameters |= {
                names.CLAIM_NAME: metadata["name"],
                names.CLAIM_NAMESPACE: metadata["namespace"],
                names.PV_NAME: name,
            }
        source, topology = await self._source(claim), await self._topology(claim, storage_class)
        await self._protect_source(claim, present=True)
        try:
            answer = await self.call(
                "CreateVolume",
                _secret_for("provisioner", claim, storage_class),
                name=name,
                parameters=parameters,
                capacity_range={"required_bytes": _request_of(claim)},
                volume_capabilities=[{"mount": {}, "access_mode": {"mode": _MODES[mode]}} for mode in spec["accessModes"]],
                volume_content_source=source,
                accessibility_requirements=topology,
            )
        except CallFailed as error:
            if error.code is StatusCode.INVALID_ARGUMENT:
                self._delayed_s[attempt] = time.monotonic() + self.args.retry_interval_max
            raise
        if 0 < answer.volume.capacity_bytes < _request_of(claim):
            raise ClientError(f"the new volume has only {answer.volume.capacity_bytes} bytes")
        if _source_of(claim)[0] is SNAPSHOT:
            await self._protect_source(claim, present=False)
        await self.api.create(PERSISTENT_VOLUME, self._volume(claim, storage_class, answer.volume))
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
        """Periodically remove the finalizers that failed restores have left."""
        while self.sweeps:
            with contextlib.suppress(ApiError):
                for snapshot in (await self.api.listing(SNAPSHOT)).items:
                    if objects.has_finalizer(snapshot, _PROTECTION[SNAPSHOT]):
                        await self._release(SNAPSHOT, snapshot)
            await asyncio.sleep(SWEEP_S)

    async def _release(self, kind: ResourceKind, source: Json) -> bool:
        """Remove a data source's protection finalizer, unless a pending claim needs it. Returns whether it was removed."""
        claims = (await self.api.listing(CLAIM, source["metadata"]["namespace"])).items
        if any(
            _source_of(claim) == (kind, source["metadata"]["name"]) and claim["status"]["phase"] == "Pending"
            for claim in claims
        ):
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
        data_source = await self.api.get(kind, name, claim["metadata"]["namespace"])
        if not data_source or "deletionTimestamp" in data_source["metadata"]:
            raise ClientError(f"the data source {name} does not exist, or is being deleted")
        content = await self.api.get(CONTENT, at(data_source, "status", "boundVolumeSnapshotContentName"))
        if content and data_source["status"]["readyToUse"]:
            min_bytes = quantity(data_source["status"]["restoreSize"])
            source = {"snapshot": {"snapshot_id": content["status"]["snapshotHandle"]}}
        elif volume := await self.api.get(PERSISTENT_VOLUME, at(data_source, "spec", "volumeName")):
            min_bytes, source = _request_of(data_source), {"volume": {"volume_id": volume["spec"]["csi"]["volumeHandle"]}}
        else:
            raise ClientError(f"the data source {name} is not ready, or not bound")
        if _request_of(claim) < min_bytes:
            raise ClientError(
                f"the request of {_request_of(claim)} bytes is less than the size {min_bytes} of the source {name}"
            )
        return source

    async def _topology(self, claim: Json, storage_class: Json) -> Json | None:
        """Return the topology requirements for CreateVolume, with the selected node's topology preferred.

        Each term of `allowedTopologies` must have exactly one key.
        """
        selected = at(claim, "metadata", "annotations", _SELECTED_NODE)
        if not (selected or "allowedTopologies" in storage_class or self.args.immediate_topology):
            return None
        capabilities = {capability.service.type for capability in (await self.call("GetPluginCapabilities", None)).capabilities}
        if csi.PluginCapability.Service.VOLUME_ACCESSIBILITY_CONSTRAINTS not in capabilities:
            return None
        labels = {node["metadata"]["name"]: node["metadata"]["labels"] for node in (await self.api.listing(NODE)).items}
        node_topologies = {
            node["metadata"]["name"]: {key: labels[node["metadata"]["name"]][key] for key in driver["topologyKeys"]}
            for node in (await self.api.listing(CSI_NODE)).items
            for driver in node["spec"]["drivers"] or ()
            if driver["name"] == names.DRIVER
        }
        if selected and selected not in node_topologies:
            raise ClientError(f"the driver is not registered on the node {selected}")
        terms = [term["matchLabelExpressions"][0] for term in storage_class.get("allowedTopologies", ())]
        topologies = [{term["key"]: value} for term in terms for value in term["values"]] or [*node_topologies.values()]
        preferred = sorted(topologies, key=lambda topology: not topology.items() <= node_topologies.get(selected, {}).items())
        return {
            "requisite": [{"segments": topology} for topology in topologies],
            "preferred": [{"segments": topology} for topology in preferred],
        }

    def _volume(self, claim: Json, storage_class: Json, volume: csi.Volume) -> Json:
        modes = claim["spec"]["accessModes"]
        source = {
            "driver": names.DRIVER,
            "volumeHandle": volume.volume_id,
            "volumeAttributes": {**volume.volume_context, "storage.kubernetes.io/csiProvisionerIdentity": "stand-in"},
            "readOnly": self.args.controller_publish_readonly and modes == ["ReadOnlyMany"],
        }
        spec = {
            "csi": source | {field: _secret_for(use, claim, storage_class) or None for use, field in _REFERENCES.items()},
            "claimRef": objects.reference_to(claim),
            "capacity": {"storage": objects.binary_quantity(volume.capacity_bytes or _request_of(claim))},
            "accessModes": modes,
            "storageClassName": storage_class["metadata"]["name"],
            "persistentVolumeReclaimPolicy": storage_class["reclaimPolicy"],
            "mountOptions": storage_class.get("mountOptions"),
        }
        if terms := [
            {
                "matchExpressions": [
                    {"key": key, "operator": "In", "values": [value]} for key, value in topology.segments.items()
                ]
            }
            for topology in volume.accessible_topology
        ]:
            spec["nodeAffinity"] = {"required": {"nodeSelectorTerms": terms}}
        annotations = {
            _PROVISIONED_BY: names.DRIVER,
            **objects.prefixed(_SECRET, _secret_for("provisioner", claim, storage_class)),
        }
        finalizers = [_FINALIZER] if storage_class["reclaimPolicy"] == "Delete" else []
        return {"metadata": {"name": _volume_name(claim), "annotations": annotations, "finalizers": finalizers}, "spec": spec}


def _volume_name(claim: Json) -> str:
    return f"pvc-{claim['metadata']['uid']}"


def _request_of(claim: Json) -> int:
    return quantity(claim["spec"]["resources"]["requests"]["storage"])


def _source_of(claim: Json) -> tuple[ResourceKind, str]:
    """Return the kind and name of a claim's data source. The name is empty if it has none."""
    source = claim["spec"].get("dataSource", {})
    return SNAPSHOT if source.get("kind") == SNAPSHOT.name else CLAIM, source.get("name", "")


def _secret_for(use: str, claim: Json, storage_class: Json) -> Json:
    metadata, parameters = claim["metadata"], storage_class["parameters"]
    substitutions = {"pv.name": _volume_name(claim), "pvc.name": metadata["name"], "pvc.namespace": metadata["namespace"]}
    reference = secret_in(parameters, f"{names.CSI_PREFIX}{use}-secret-") or secret_in(parameters, f"{names.CSI_PREFIX}secret-")
    return {key: PLACEHOLDER.sub(lambda match: substitutions[match[1]], text) for key, text in reference.items()}


def _needs_volume(claim: Json) -> bool:
    is_ours = at(claim, "metadata", "annotations", "volume.kubernetes.io/storage-provisioner") == names.DRIVER
    return is_ours and not claim["spec"].get("volumeName")


def _is_released(volume: Json) -> bool:
    return (
        at(volume, "metadata", "annotations", _PROVISIONED_BY) == names.DRIVER
        and (at(volume, "status", "phase"), volume["spec"]["persistentVolumeReclaimPolicy"]) == ("Released", "Delete")
        and (objects.has_finalizer(volume, _FINALIZER) or "deletionTimestamp" not in volume["metadata"])
    )
