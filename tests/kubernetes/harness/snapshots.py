"""What a cluster needs for snapshots, besides the chart: the three CRDs, without schemas, and a snapshot controller."""

from __future__ import annotations

import sys
from typing import Final

from tests.kubernetes.harness.api import Json
from tests.kubernetes.harness.cluster import Kubernetes

GROUP: Final = "snapshot.storage.k8s.io"
_KINDS: Final = {
    "volumesnapshots": ("VolumeSnapshot", "Namespaced"),
    "volumesnapshotcontents": ("VolumeSnapshotContent", "Cluster"),
    "volumesnapshotclasses": ("VolumeSnapshotClass", "Cluster"),
}


def install(cluster: Kubernetes) -> None:
    """Install the snapshot CRDs and start the controller, unless that has been done. Replaces existing CRDs for these kinds."""
    all_namespaces = cluster.namespace()
    if (cluster.site.directory / "snapshot-controller.log").exists():
        return
    all_namespaces.apply(*(_definition(plural, *rest) for plural, rest in _KINDS.items()))
    for plural in _KINDS:
        all_namespaces.wait("crd", f"{plural}.{GROUP}", _is_established)
    cluster.site.spawn("snapshot-controller", sys.executable, "-m", "tests.kubernetes.stand_ins", "snapshot_controller")


def _definition(plural: str, kind: str, scope: str) -> Json:
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    version = {"name": "v1", "served": True, "storage": True, "subresources": {"status": {}}, "schema": schema}
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{plural}.{GROUP}", "annotations": {"api-approved.kubernetes.io": "unapproved, for tests"}},
        "spec": {"group": GROUP, "names": {"kind": kind, "plural": plural}, "scope": scope, "versions": [version]},
    }


def _is_established(definition: Json) -> bool:
    conditions = definition.get("status", {}).get("conditions") or ()
    return any((condition["type"], condition["status"]) == ("Established", "True") for condition in conditions)
