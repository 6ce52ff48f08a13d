"""VolumeSnapshots that are refused, imported, or switched on late, on the real cluster."""

from __future__ import annotations

import datetime
import time

import pytest

from keelfs.csi.parameters import quantity
from tests.kubernetes.claims import from_snapshot, is_ready_to_use, new_class, snapshot, snapshots, volume_of, wait_for_event
from tests.kubernetes.harness.api import Json
from tests.kubernetes.harness.cluster import Kubernetes
from tests.kubernetes.harness.namespace import Namespace, eventually
from tests.kubernetes.harness.release import Release
from tests.kubernetes.harness.site import LIMIT_S
from tests.kubernetes.harness.snapshots import GROUP
from tests.kubernetes.stand_ins.objects import SECRET_OF_CONTENT, at, prefixed
from tests.kubernetes.stand_ins.provisioner import SWEEP_S


def outcome(namespace: Namespace, name: str) -> Json:
    """The status of a VolumeSnapshot, once it is ready or has an error."""
    return dict(
        namespace.wait("volumesnapshot", name, lambda resource: is_ready_to_use(resource) or at(resource, "status", "error"))[
            "status"
        ]
    )


def import_snapshot(namespace: Namespace, name: str, handle: str) -> str:
    """Import an existing snapshot by its handle, and return the name of its VolumeSnapshotContent."""
    content = f"{namespace.name}-{name}"
    spec = {"driver": "csi.keelfs.io", "deletionPolicy": "Delete", "volumeSnapshotClassName": "keelfs"}
    binding = {"source": {"snapshotHandle": handle}, "volumeSnapshotRef": {"namespace": namespace.name, "name": name}}
    namespace.apply(
        {"apiVersion": f"{GROUP}/v1", "kind": "VolumeSnapshotContent", "metadata": {"name": content}, "spec": spec | binding},
        snapshot(name, "") | {"spec": {"source": {"volumeSnapshotContentName": content}}},
    )
    return content


def test_a_snapshot_that_was_refused_for_lack_of_space_can_be_deleted(release: Release, namespace: Namespace) -> None:
    namespace.claim("data", "8Mi")
    namespace.pod("writer", "data")
    namespace.wait_ready("writer")
    for name in ("s0", "s1", "s2", "s3"):
        namespace.sh("writer", "dd if=/dev/urandom of=/data/state bs=1M count=7 conv=notrunc,fsync")
        namespace.apply(snapshot(name, "data"))
        if not (status := outcome(namespace, name))["readyToUse"]:
            break
    assert "delete a snapshot" in status["error"]["message"]
    namespace.delete("volumesnapshot", name)
    assert not namespace.get("volumesnapshotcontent", status["boundVolumeSnapshotContentName"])


def test_an_imported_snapshot_is_checked_restored_and_deleted(release: Release, namespace: Namespace) -> None:
    origin = release.cluster.new_namespace()
    origin.claim("data")
    origin.pod("writer", "data", script="head -c 1048576 /dev/urandom > /data/file; sync /data/file")
    origin.wait("pod", "writer", lambda pod: pod["status"]["phase"] == "Succeeded")
    origin.apply(snapshot("kept", "data"))
    original_status = origin.wait("volumesnapshot", "kept", is_ready_to_use)["status"]
    first = original_status["boundVolumeSnapshotContentName"]
    handle = origin.patch("volumesnapshotcontent", first, {"spec": {"deletionPolicy": "Retain"}})["status"]["snapshotHandle"]
    origin.delete("namespace", origin.name)
    origin.delete("volumesnapshotcontent", first)

    import_snapshot(namespace, "wrong", "main/claims@snapshot-never")
    content = import_snapshot(namespace, "right", handle)
    assert not outcome(namespace, "wrong")["readyToUse"]
    namespace.delete("volumesnapshot", "wrong")
    imported_status = namespace.wait("volumesnapshot", "right", is_ready_to_use)["status"]
    assert (imported_status["restoreSize"], imported_status["creationTime"]) == ("1Gi", original_status["creationTime"])
    namespace.claim("restored", imported_status["restoreSize"], dataSource=from_snapshot("right"))
    volume_of(namespace, "restored")

    namespace.delete("volumesnapshot", "right", wait=False)
    wait_for_event(release.cluster.namespace(), content, f"{SECRET_OF_CONTENT}name")
    secret = prefixed(SECRET_OF_CONTENT, {"name": "keelfs-csi", "namespace": "keelfs"})
    namespace.patch("volumesnapshotcontent", content, {"metadata": {"annotations": secret}})
    eventually(lambda: not namespace.get("volumesnapshot", "right"), "the end of the imported snapshot")
    assert handle.rpartition("@")[2] not in [row["name"] for row in snapshots(release)]


def test_a_claim_restored_from_a_snapshot_must_request_at_least_the_restore_size(
    release: Release, namespace: Namespace
) -> None:
    namespace.claim("data", "8Mi")
    namespace.pod("writer", "data", script="head -c 1048576 /dev/urandom > /data/file; sync /data/file")
    namespace.wait("pod", "writer", lambda pod: pod["status"]["phase"] == "Succeeded")
    began_s = int(time.time())
    namespace.apply(snapshot("kept", "data"))
    status = namespace.wait("volumesnapshot", "kept", is_ready_to_use)["status"]
    assert began_s <= datetime.datetime.fromisoformat(status["creationTime"]).timestamp() <= time.time()
    namespace.claim("restored", status["restoreSize"], dataSource=from_snapshot("kept"))
    namespace.pod("next", "restored")
    namespace.wait_ready("next")
    namespace.sh("next", "dd if=/data/file of=/data/copy conv=fsync")

    size = quantity(status["restoreSize"])
    for name, request in (("reader", size), ("small", size - 1)):
        namespace.claim(name, str(request), accessModes=["ReadOnlyMany"], dataSource=from_snapshot("kept"))
    assert volume_of(namespace, "reader")["spec"]["capacity"] == {"storage": "8Mi"}
    wait_for_event(namespace, "small", f"less than the size {size}")
    namespace.delete("pvc", "small")


@pytest.mark.full
@pytest.mark.timeout(1500)
def test_a_failed_restore_does_not_block_deletion_if_snapshots_were_enabled_late(own_kubernetes: Kubernetes) -> None:
    release, small = Release(own_kubernetes), {"meta": {"replicas": 1}, "webhook": {"enabled": False}}
    release.install(small | {"snapshotClass": {"enabled": False}})
    namespace = own_kubernetes.new_namespace()
    namespace.claim("data")
    volume_of(namespace, "data")  # so the provisioner has started without the CRDs
    release.install(small)
    namespace.apply(snapshot("kept", "data"))
    namespace.wait("volumesnapshot", "kept", is_ready_to_use)
    namespace.claim("refused", dataSource=from_snapshot("kept"), **new_class(namespace, {"volume": "other"}))
    wait_for_event(namespace, "refused", "a clone cannot leave it")
    assert "as-source-protection" in str(namespace.get("volumesnapshot", "kept")["metadata"]["finalizers"])
    namespace.delete("namespace", namespace.name, wait=False)
    eventually(lambda: not namespace.get("namespace", namespace.name), "the end of the namespace", SWEEP_S + LIMIT_S)
