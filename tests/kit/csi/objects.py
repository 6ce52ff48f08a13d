"""Kubernetes objects for the tests of sidecars and of the dashboard, with the fields that a real cluster gives them."""

from __future__ import annotations

from typing import Any

from keelfs.csi.api import timestamp
from keelfs.csi.names import DRIVER

Json = dict[str, Any]

LONG_AGO = "2020-01-01T00:00:00Z"
WAITING = {"phase": "Pending"}
RUNNING = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}


def api_object(kind: str, name: str, namespace: str = "", metadata: Json | None = None, **rest: Any) -> Json:
    defaults = {"name": name, "namespace": namespace, "uid": f"{kind}/{namespace}/{name}", "creationTimestamp": LONG_AGO}
    return {"kind": kind, "metadata": defaults | (metadata or {}), **rest}


def storage_class(name: str = "keelfs", provisioner: str = DRIVER, **parameters: str) -> Json:
    return api_object("StorageClass", name, provisioner=provisioner, parameters={"volume": "main", **parameters})


def claim(name: str, namespace: str = "team", storage_class: str = "keelfs", **status: Any) -> Json:
    spec = {"storageClassName": storage_class, "resources": {"requests": {"storage": "10Gi"}}}
    return api_object("PersistentVolumeClaim", name, namespace, spec=spec, status={"phase": "Pending", **status})


def bound(name: str, namespace: str = "team", driver: str = DRIVER, prefix: str = "", **attributes: str) -> list[Json]:
    """Return a bound claim and its PersistentVolume.

    `prefix` is prepended to the volume handle. The controller's prefixes end with a colon.
    """
    bound_claim, handle = claim(name, namespace, phase="Bound", capacity={"storage": "10Gi"}), f"pv-{namespace}-{name}"
    bound_claim["spec"]["volumeName"] = handle
    source = {
        "driver": driver,
        "volumeHandle": prefix + handle,
        "volumeAttributes": {"volume": "main", "path": f"claims/{namespace}/{name}", **attributes},
        "nodeStageSecretRef": {"namespace": "keelfs", "name": "keelfs-csi"},
    }
    return [
        bound_claim,
        api_object("PersistentVolume", handle, spec={"csi": source, "claimRef": {"uid": bound_claim["metadata"]["uid"]}}),
    ]


def pod(name: str, *claims: str, namespace: str = "team", node: str = "n0", status: Json = RUNNING, **metadata: Any) -> Json:
    """Return a pod that mounts each claim as a volume of the same name."""
    spec = {
        "nodeName": node,
        "volumes": [{"name": claim_name, "persistentVolumeClaim": {"claimName": claim_name}} for claim_name in claims],
        "containers": [
            {"name": "main", "volumeMounts": [{"name": claim_name, "mountPath": f"/{claim_name}"} for claim_name in claims]}
        ],
    }
    return api_object("Pod", name, namespace, metadata, spec=spec, status=status)


def mount_pod(name: str, handle: str, node: str = "n0", path: str = "claims", sharing: str = "claim", **container: Any) -> Json:
    annotations = {"volume": "main", "path": path, "sharing": sharing, "volume-handle": handle}
    status = RUNNING | {"containerStatuses": [{"name": "mount", "restartCount": 0, "state": {"running": {}}, **container}]}
    metadata = {
        "labels": {"keelfs.io/mount": name},
        "annotations": {f"keelfs.io/{key}": text for key, text in annotations.items()},
    }
    return pod(name, namespace="keelfs", node=node, status=status, **metadata)


def node(name: str, *, ready: bool = True, driver: bool = True) -> list[Json]:
    status = {"conditions": [{"type": "Ready", "status": "True" if ready else "Unknown"}]}
    return [api_object("Node", name, status=status), api_object("CSINode", name, spec={"drivers": [{"name": DRIVER}] * driver})]


def event(involved: Json, reason: str, message: str, when: str = LONG_AGO) -> Json:
    subject = {"kind": involved["kind"], **involved["metadata"]}
    fields = {"involvedObject": subject, "reason": reason, "message": message, "lastTimestamp": when}
    return api_object("Event", f"{subject['name']}.{reason}", subject["namespace"], **fields)


def busy_cluster(pods: int, now_s: float) -> list[Json]:
    """Return the objects of a large cluster, with ten pods per claim and mount pod, and a few failures."""
    objects = [storage_class(), *node("serverless", driver=False)]
    for number in range(pods // 10):
        name, node_name, namespace = f"data-{number}", f"gpu-{number % 100}", ("vision", "speech", "search")[number % 3]
        objects += [*bound(name, namespace), *node(node_name, ready=node_name != "gpu-7")]
        killed = {"reason": "OOMKilled", "exitCode": 137, "finishedAt": timestamp(now_s)} if number == 3 else {}
        handle, path = f"pv-{namespace}-{name}", f"claims/{namespace}/{name}"
        objects.append(mount_pod(f"keelfs-mount-{number:06x}", handle, node_name, path, lastState={"terminated": killed}))
        objects += (pod(f"train-{number}-{rank}", name, namespace=namespace, node=node_name) for rank in range(10))
    refused = claim("refused", "speech")
    objects += [refused, event(refused, "ProvisioningFailed", "csi <b>has no grant</b> for main/speech", timestamp(now_s))]
    objects.append(pod("refused", "refused", namespace="speech", node="", status=WAITING))
    return [*objects, pod("notebook", "data-0", namespace="vision", node="serverless", status=WAITING)]
