"""The life of a claim, with real pods."""

from __future__ import annotations

import json
from typing import Any

from tests.kubernetes.harness.api import Json
from tests.kubernetes.harness.containers import WORKLOAD
from tests.kubernetes.harness.namespace import Namespace, eventually
from tests.kubernetes.harness.release import Release

GROUP = "snapshot.storage.k8s.io"


def snapshot(name: str, claim: str = "", **spec: Any) -> Json:
    spec = {"source": {"persistentVolumeClaimName": claim}} | spec
    return {"apiVersion": f"{GROUP}/v1", "kind": "VolumeSnapshot", "metadata": {"name": name}, "spec": spec}


def from_snapshot(name: str) -> Json:
    return {"apiGroup": GROUP, "kind": "VolumeSnapshot", "name": name}


def is_cut(item: Json) -> bool:
    return bool(item.get("status", {}).get("readyToUse"))


def volume_of(namespace: Namespace, claim: str) -> Json:
    """Waits until the claim is bound."""
    bound = namespace.wait("pvc", claim, lambda item: item["status"]["phase"] == "Bound")
    return namespace.get("pv", bound["spec"]["volumeName"])


def path_of(volume: Json) -> str:
    return f"/{volume['spec']['csi']['volumeAttributes']['path']}"


def quotas(release: Release) -> dict[str, int]:
    listed = json.loads(release.keelfs("quota", "list", "--json", "keel://localhost/main").stdout)
    return {one["path"]: one["limits"]["bytes"] for one in listed if one["path"]}


def test_claim_write_expand_snapshot_restore_clone_delete(release: Release, namespace: Namespace) -> None:
    namespace.claim("data", "2Mi")
    namespace.pod("writer", "data", securityContext={"runAsUser": 1000})
    namespace.wait_ready("writer")
    fill = "head -c 3145728 /dev/urandom > /data/big || true; stat -c %s /data/big"
    assert namespace.sh("writer", fill) == str(2 << 20)

    namespace.patch("pvc", "data", {"spec": {"resources": {"requests": {"storage": "4Mi"}}}})
    namespace.wait("pvc", "data", lambda item: item["status"]["capacity"] == {"storage": "4Mi"})
    size, digest = namespace.sh("writer", f"{fill}; echo old > /data/note; sync /data/*; md5sum < /data/big").splitlines()
    assert size == str(3 << 20)

    namespace.apply(snapshot("before", "data"))
    content = namespace.wait("volumesnapshot", "before", is_cut)["status"]["boundVolumeSnapshotContentName"]
    namespace.sh("writer", "echo new > /data/note; sync /data/note")
    namespace.claim("restored", "4Mi", dataSource=from_snapshot("before"))
    namespace.claim("cloned", "4Mi", dataSource={"kind": "PersistentVolumeClaim", "name": "data"})
    copies = ("restored", "cloned")
    script = "for copy in restored cloned; do cat /$copy/note; md5sum < /$copy/big; done"
    mounts = [{"name": name, "mountPath": f"/{name}"} for name in copies]
    namespace.pod(
        "reader",
        containers=[{"name": "main", "image": WORKLOAD, "command": ["sh", "-ec", script], "volumeMounts": mounts}],
        volumes=[{"name": name, "persistentVolumeClaim": {"claimName": name}} for name in copies],
    )
    namespace.wait("pod", "reader", lambda item: item["status"]["phase"] in ("Succeeded", "Failed"))
    assert namespace.logs("reader").splitlines() == ["old", digest, "new", digest]

    volumes = [volume_of(namespace, claim) for claim in ("data", *copies)]
    for kind, names in {"pod": ("writer", "reader"), "pvc": ("data", *copies), "volumesnapshot": ("before",)}.items():
        for name in names:
            namespace.delete(kind, name, wait=False)
    eventually(lambda: not any(namespace.get("pv", one["metadata"]["name"]) for one in volumes), "the end of the volumes")
    eventually(lambda: not namespace.get("volumesnapshotcontent", content), "the end of the snapshot")
    assert not quotas(release).keys() & set(map(path_of, volumes))
