"""Kubernetes objects for the tests of sidecars and of the dashboard, with the fields that a real cluster gives them."""

from __future__ import annotations

from typing import Any

from keelfs.csi.api import timestamp
from keelfs.csi.names import DRIVER

Json = dict[str, Any]

LONG_AGO = "2020-01-01T00:00:00Z"
WAITING = {"phase": "Pending"}
RUNNING = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}


def made(kind: str, name: str, namespace: str = "", metadata: Json | None = None, **rest: Any) -> Json:
    usual = {"name": name, "namespace": namespace, "uid": f"{kind}/{namespace}/{name}", "creationTimestamp": LONG_AGO}
    return {"kind": kind, "metadata": usual | (metadata or {}), **rest}


def storage_class(name: str = "keelfs", provisioner: str = DRIVER, **parameters: str) -> Json:
    return made("StorageClass", name, provisioner=provisioner, parameters={"volume": "main", **parameters})


def claim(name: str, namespace: str = "team", storage_class: str = "keelfs", **status: Any) -> Json:
    spec = {"storageClassName": storage_class, "resources": {"requests": {"storage": "10Gi"}}}
    return made("PersistentVolumeClaim", name, namespace, spec=spec, status={"phase": "Pending", **status})


def bound(name: str, namespace: str = "team", driver: str = DRIVER, prefix: str = "", **attributes: str) -> list[Json]:
    """A claim and its PersistentVolume. `prefix`: of its handle; the controller's end with a colon."""
    own, handle = claim(name, namespace, phase="Bound", capacity={"storage": "10Gi"}), f"pv-{namespace}-{name}"
    own["spec"]["volumeName"] = handle
    source = {
        "driver": driver,
        "volumeHandle": prefix + handle,
        "volumeAttributes": {"volume": "main", "path": f"claims/{namespace}/{name}", **attributes},
        "nodeStageSecretRef": {"namespace": "keelfs", "name": "keelfs-csi"},
    }
    return [own, made("PersistentVolume", handle, spec={"csi": source, "claimRef": {"uid": own["metadata"]["uid"]}})]


def pod(name: str, *claims: str, namespace: str = "team", node: str = "n0", status: Json = RUNNING, **metadata: Any) -> Json:
    """Each claim has a volume of the same name."""
    spec = {
        "nodeName": node,
        "volumes": [{"name": one, "persistentVolumeClaim": {"claimName": one}} for one in claims],
        "containers": [{"name": "main", "volumeMounts": [{"name": one, "mountPath": f"/{one}"} for one in claims]}],
    }
    return made("Pod", name, namespace, metadata, spec=spec, status=status)


def mount_pod(name: str, handle: str, node: str = "n0", path: str = "claims", sharing: str = "claim", **container: Any) -> Json:
    notes = {"volume": "main", "path": path, "sharing": sharing, "volume-handle": handle}
    status = RUNNING | {"containerStatuses": [{"name": "mount", "restartCount": 0, "state": {"running": {}}, **container}]}
    metadata = {"labels": {"keelfs.io/mount": name}, "annotations": {f"keelfs.io/{key}": text for key, text in notes.items()}}
    return pod(name, namespace="keelfs", node=node, status=status, **metadata)


def node(name: str, *, ready: bool = True, driver: bool = True) -> list[Json]:
    status = {"conditions": [{"type": "Ready", "status": "True" if ready else "Unknown"}]}
    return [made("Node", name, status=status), made("CSINode", name, spec={"drivers": [{"name": DRIVER}] * driver})]


def event(about: Json, reason: str, message: str, when: str = LONG_AGO) -> Json:
    subject = {"kind": about["kind"], **about["metadata"]}
    fields = {"involvedObject": subject, "reason": reason, "message": message, "lastTimestamp": when}
    return made("Event", f"{subject['name']}.{reason}", subject["namespace"], **fields)


def busy_cluster(pods: int, now_s: float) -> list[Json]:
    """Ten pods for each claim and mount pod, and some problems."""
    found = [storage_class(), *node("serverless", driver=False)]
    for number in range(pods // 10):
        name, where, namespace = f"data-{number}", f"gpu-{number % 100}", ("vision", "speech", "search")[number % 3]
        found += [*bound(name, namespace), *node(where, ready=where != "gpu-7")]
        killed = {"reason": "OOMKilled", "exitCode": 137, "finishedAt": timestamp(now_s)} if number == 3 else {}
        handle, path = f"pv-{namespace}-{name}", f"claims/{namespace}/{name}"
        found.append(mount_pod(f"keelfs-mount-{number:06x}", handle, where, path, lastState={"terminated": killed}))
        found += (pod(f"train-{number}-{rank}", name, namespace=namespace, node=where) for rank in range(10))
    refused = claim("refused", "speech")
    found += [refused, event(refused, "ProvisioningFailed", "csi <b>has no grant</b> for main/speech", timestamp(now_s))]
    found.append(pod("refused", "refused", namespace="speech", node="", status=WAITING))
    return [*found, pod("notebook", "data-0", namespace="vision", node="serverless", status=WAITING)]
