"""Claims, their classes and their snapshots, and what KeelFS holds for them."""

from __future__ import annotations

import json
from typing import Any

from tests.kubernetes.harness.api import Json
from tests.kubernetes.harness.namespace import Namespace, eventually
from tests.kubernetes.harness.release import Release
from tests.kubernetes.harness.snapshots import GROUP


def snapshot(name: str, claim: str) -> Json:
    spec = {"source": {"persistentVolumeClaimName": claim}}
    return {"apiVersion": f"{GROUP}/v1", "kind": "VolumeSnapshot", "metadata": {"name": name}, "spec": spec}


def from_snapshot(name: str) -> Json:
    return {"apiGroup": GROUP, "kind": "VolumeSnapshot", "name": name}


def is_ready_to_use(item: Json) -> bool:
    return bool(item.get("status", {}).get("readyToUse"))


def volume_of(namespace: Namespace, claim: str) -> Json:
    """Wait until the claim is bound, and return its PersistentVolume."""
    bound = namespace.wait("pvc", claim, lambda item: item["status"]["phase"] == "Bound")
    return namespace.get("pv", bound["spec"]["volumeName"])


def path_of(volume: Json) -> str:
    return f"/{volume['spec']['csi']['volumeAttributes']['path']}"


def quotas(release: Release) -> dict[str, int]:
    rows = json.loads(release.keelfs("quota", "list", "--json", "keel://localhost/main").stdout)
    return {quota["path"]: quota["limits"]["bytes"] for quota in rows if quota["path"]}


def snapshots(release: Release) -> list[Json]:
    """List the snapshots of deleted claims. Only root sees them, so this pretends to be root in the metadata pod."""
    as_root = "import os, runpy; os.geteuid = lambda: 0; runpy.run_module('keelfs', run_name='__main__')"
    words = ("snapshot", "list", "--json", "keel://localhost/main/claims")
    return list(json.loads(release.namespace.exec("keelfs-meta-0", "python3", "-c", as_root, *words).stdout))


def new_class(namespace: Namespace, parameters: Json, secret: str = "keelfs-csi", **fields: Any) -> Json:
    """Create a StorageClass that is named after the namespace. Returns the field with which a claim selects it."""
    all_parameters = {} if "store" in parameters else {"volume": "main", "directory": "named"}
    all_parameters |= {"csi.storage.k8s.io/secret-name": secret, "csi.storage.k8s.io/secret-namespace": "keelfs"} | parameters
    namespace.delete("storageclass", namespace.name)
    head = {"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": namespace.name}}
    namespace.apply(head | {"provisioner": "csi.keelfs.io", "parameters": all_parameters} | fields)
    return {"storageClassName": namespace.name}


def copy_secret(release: Release, original: str, name: str, **extra_data: str) -> None:
    data = release.namespace.get("secret", original)["data"]
    release.namespace.apply(
        {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "data": data, "stringData": extra_data}
    )


def wait_for_event(namespace: Namespace, claim: str, text: str) -> None:
    eventually(lambda: any(text in event for event in namespace.events(claim)), f"an event with {text!r}")


def wait_until_gone(namespace: Namespace, volume: Json) -> None:
    eventually(lambda: not namespace.get("pv", volume["metadata"]["name"]), "the end of the volume")
