"""Translates a claim and its class into a CreateVolume request, and the answer into a PersistentVolume."""

from __future__ import annotations

import itertools
from typing import Final

from keelfs.base.errors import ClientError
from keelfs.csi import names
from keelfs.csi.api import CSI_NODE, NODE, SNAPSHOT, SNAPSHOT_CONTENT, Api, Json
from keelfs.csi.controller.builtin import secret_names
from keelfs.csi.controller.builtin.objects import annotation, at, is_deleted, is_ours, reference_to, size_of, volume_of
from keelfs.csi.controller.builtin.secret_names import SecretName
from keelfs.csi.serving import Mode
from keelfs.protos import csi_pb2 as csi

PROVISIONED_BY: Final = "pv.kubernetes.io/provisioned-by"
FINALIZER: Final = "external-provisioner.volume.kubernetes.io/finalizer"
_PROVISIONER: Final = "volume.kubernetes.io/storage-provisioner"  # set when the claim is ready to be provisioned
_SELECTED_NODE: Final = "volume.kubernetes.io/selected-node"
_SOURCES: Final = {("", "PersistentVolumeClaim"), ("snapshot.storage.k8s.io", "VolumeSnapshot")}
_MODES: Final = {
    "ReadWriteOnce": Mode.SINGLE_NODE_MULTI_WRITER,
    "ReadWriteOncePod": Mode.SINGLE_NODE_SINGLE_WRITER,
    "ReadOnlyMany": Mode.MULTI_NODE_READER_ONLY,
    "ReadWriteMany": Mode.MULTI_NODE_MULTI_WRITER,
}
_SECRETS: Final = {
    "node-stage": "nodeStageSecretRef",
    "node-publish": "nodePublishSecretRef",
    "controller-expand": "controllerExpandSecretRef",
}
_PLACES_MAX: Final = 256


def volume_name(claim: Json) -> str:
    return f"pvc-{claim['metadata']['uid']}"


def needs_volume(claim: Json) -> bool:
    """A source of another kind belongs to a volume populator, which creates its own claim."""
    source = _source_of(claim)
    is_known = not source or (source.get("apiGroup") or "", source["kind"]) in _SOURCES
    is_open = not claim["spec"].get("volumeName") and not is_deleted(claim)
    return annotation(claim, _PROVISIONER) == names.DRIVER and is_open and is_known


def waits_for_pod(claim: Json, storage_class: Json) -> bool:
    return storage_class.get("volumeBindingMode") == "WaitForFirstConsumer" and not annotation(claim, _SELECTED_NODE)


def secret_for(use: str, claim: Json, storage_class: Json) -> SecretName | None:
    return secret_names.named(storage_class.get("parameters", {}), use, {"pv.name": volume_name(claim)}, claim)


async def request_for(api: Api, claim: Json, storage_class: Json) -> csi.CreateVolumeRequest:
    """Without its Secret. Raises ClientError."""
    spec, metadata, parameters = claim["spec"], claim["metadata"], storage_class.get("parameters", {})
    if unsupported := [key for key in ("selector", "volumeAttributesClassName") if spec.get(key)]:
        raise ClientError(f"KeelFS cannot provision a claim with {unsupported[0]}; remove it")
    request = csi.CreateVolumeRequest(name=volume_name(claim), volume_content_source=await _source(api, claim))
    request.parameters.update(parameters | {names.CLAIM_NAME: metadata["name"], names.CLAIM_NAMESPACE: metadata["namespace"]})
    request.capacity_range.required_bytes = size_of(at(spec, "resources", "requests", "storage"))
    for mode in spec["accessModes"]:
        capability = request.volume_capabilities.add(access_mode=Mode(mode=_MODES[mode]))
        (capability.block if spec.get("volumeMode") == "Block" else capability.mount).SetInParent()
    request.accessibility_requirements.requisite.extend(_allowed(storage_class))
    if parameters.get("topology") == "first" and (node := annotation(claim, _SELECTED_NODE)):
        request.accessibility_requirements.preferred.append(await _place_of(api, node))
    return request


def volume_for(claim: Json, storage_class: Json, made: csi.Volume, secret: SecretName) -> Json:
    source: Json = {"driver": names.DRIVER, "volumeHandle": made.volume_id, "volumeAttributes": dict(made.volume_context)}
    source |= {field: found._asdict() for use, field in _SECRETS.items() if (found := secret_for(use, claim, storage_class))}
    spec = {
        "csi": source | {"readOnly": claim["spec"]["accessModes"] == ["ReadOnlyMany"]},
        "claimRef": reference_to(claim),
        "capacity": {"storage": claim["spec"]["resources"]["requests"]["storage"]},
        "accessModes": claim["spec"]["accessModes"],
        "storageClassName": storage_class["metadata"]["name"],
        "persistentVolumeReclaimPolicy": storage_class.get("reclaimPolicy", "Delete"),
        "mountOptions": storage_class.get("mountOptions"),
    }
    if terms := [
        {
            "matchExpressions": [
                {"key": key, "operator": "In", "values": [value]} for key, value in sorted(place.segments.items())
            ]
        }
        for place in made.accessible_topology
    ]:
        spec["nodeAffinity"] = {"required": {"nodeSelectorTerms": terms}}
    annotations = {PROVISIONED_BY: names.DRIVER, **secret.annotations(secret_names.OF_VOLUME)}
    return {"metadata": {"name": volume_name(claim), "annotations": annotations, "finalizers": [FINALIZER]}, "spec": spec}


def _source_of(claim: Json) -> Json:
    return claim["spec"].get("dataSourceRef") or claim["spec"].get("dataSource") or {}


async def _source(api: Api, claim: Json) -> csi.VolumeContentSource | None:
    if not (given := _source_of(claim)):
        return None
    namespace, source = claim["metadata"]["namespace"], csi.VolumeContentSource()
    if (given.get("namespace") or namespace) != namespace:
        raise ClientError("the data source is in another namespace; KeelFS copies only within a namespace")
    if given["kind"] == SNAPSHOT.name:
        source.snapshot.snapshot_id = await _snapshot_id(api, given["name"], namespace)
    elif is_ours(volume := await volume_of(api, given["name"], namespace)):
        source.volume.volume_id = volume["spec"]["csi"]["volumeHandle"]
    else:
        raise ClientError(f"the claim {given['name']} is not on KeelFS, so it cannot be cloned; copy its files in a pod")
    return source


async def _snapshot_id(api: Api, name: str, namespace: str) -> str:
    snapshot = await api.get(SNAPSHOT, name, namespace)
    if snapshot is None or is_deleted(snapshot):
        raise ClientError(f"the VolumeSnapshot {name} does not exist in namespace {namespace}; correct the name")
    content = await api.get(SNAPSHOT_CONTENT, at(snapshot, "status", "boundVolumeSnapshotContentName") or "")
    is_bound = at(content, "spec", "volumeSnapshotRef", "uid") == snapshot["metadata"]["uid"]  # users cannot write a content
    if not is_bound or not at(content, "status", "readyToUse"):
        raise ClientError(f"the VolumeSnapshot {name} is not ready yet; see `kubectl describe volumesnapshot {name}`")
    if at(content, "spec", "driver") != names.DRIVER:
        raise ClientError(f"the VolumeSnapshot {name} is not on KeelFS; use a class of its own driver")
    return str(at(content, "status", "snapshotHandle"))


def _allowed(storage_class: Json) -> list[csi.Topology]:
    places = []
    for term in storage_class.get("allowedTopologies", ()):
        choices = [[(one["key"], value) for value in one["values"]] for one in term.get("matchLabelExpressions", ())]
        places += [csi.Topology(segments=dict(one)) for one in itertools.islice(itertools.product(*choices), _PLACES_MAX)]
    return places


async def _place_of(api: Api, name: str) -> csi.Topology:
    drivers = at(await api.get(CSI_NODE, name), "spec", "drivers") or ()
    keys = [key for one in drivers if one["name"] == names.DRIVER for key in one.get("topologyKeys") or ()]
    labels = at(await api.get(NODE, name), "metadata", "labels") or {}
    return csi.Topology(segments={key: labels[key] for key in keys if key in labels})
