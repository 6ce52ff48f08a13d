"""Several Raft groups on a real Kubernetes. The cluster begins with one."""

from __future__ import annotations

import json

import pytest

from tests.kubernetes.claims import copy_secret, new_class, volume_of, wait_until_gone
from tests.kubernetes.harness.cluster import Kubernetes
from tests.kubernetes.harness.control_plane import S3_KEYS
from tests.kubernetes.harness.namespace import Namespace, eventually, is_ready
from tests.kubernetes.harness.release import STORE, Release
from tests.kubernetes.meta_pods import PODS, lose_disk, wait_until_healthy, writing
from tests.kubernetes.mount_pods import ClaimMount

pytestmark = [pytest.mark.full, pytest.mark.timeout(1200)]

SERVER = "keel://localhost"


@pytest.fixture(scope="module")
def grown(module_kubernetes: Kubernetes) -> Release:
    release = Release(module_kubernetes)
    if not release.namespace.get("statefulset", "keelfs-meta"):
        release.install()
    with writing(module_kubernetes.new_namespace(), "a second Raft group"):
        release.install({"meta": {"groups": 2}})
        wait_until_healthy(release, groups=2)
    return release


def groups(release: Release) -> dict[str, int]:
    return {volume["name"]: volume["group"] for volume in json.loads(release.keelfs("volume", "list", "--json").stdout)}


def is_idle(release: Release) -> bool:
    """Return whether all Raft groups are idle. If so, a new volume goes to the group with the fewest volumes."""
    rows = json.loads(release.keelfs("cluster", "group", "list", "--json").stdout)
    return all(group["cpu"] is not None and group["cpu"] < 0.15 for group in rows)


def signal_second_group(release: Release, pod: str, name: str) -> None:
    release.namespace.sh(pod, f"kill -{name} $(cat /data/node/groups/2/state/keelfs.lock)")


def static_claim(namespace: Namespace, name: str, **attributes: str) -> None:
    secret = {"name": "keelfs-csi", "namespace": "keelfs"}
    source = {"driver": "csi.keelfs.io", "volumeHandle": name, "volumeAttributes": attributes, "nodeStageSecretRef": secret}
    spec = {"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteMany"], "csi": source}
    namespace.apply({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec})
    namespace.claim(name, storageClassName="", volumeName=name)


def test_claims_with_dedicated_volumes_spread_over_the_raft_groups(grown: Release) -> None:
    namespace, volumes = grown.cluster.new_namespace(), {}
    copy_secret(grown, "keelfs-admin", namespace.name, **S3_KEYS)
    class_field = new_class(namespace, {"store": STORE, "dataAccess": "presigned"}, namespace.name)
    for name in ("a", "b", "c", "d"):
        eventually(lambda: is_idle(grown), "idle groups")
        namespace.claim(name, **class_field)
        volumes[name] = volume_of(namespace, name)
    group_of_volume = groups(grown)
    claims = {group_of_volume[volume["spec"]["csi"]["volumeAttributes"]["volume"]]: name for name, volume in volumes.items()}
    assert claims.keys() == {1, 2}
    namespace.pod("job", claims[2], script="head -c 5000000 /dev/urandom > /data/file; sync /data/file")
    namespace.wait("pod", "job", lambda item: item["status"]["phase"] == "Succeeded")
    namespace.delete("namespace", namespace.name, wait=False)
    for volume in volumes.values():
        wait_until_gone(namespace, volume)
    assert len(groups(grown)) == len(group_of_volume) - len(volumes)


def test_a_pod_crosses_only_listed_junctions_and_survives_a_mount_crash(grown: Release) -> None:
    namespace = grown.cluster.new_namespace()
    for name in ("models", "private"):
        grown.keelfs("format", f"{SERVER}/{name}", "--store", STORE, "--data-access", "presigned", "--group", "2")
        grown.keelfs("volume", "attach", name, f"{SERVER}/main/{name}")
        grown.keelfs("grant", "add", "csi", f"{SERVER}/{name}")
    static_claim(namespace, "tree", volume="main", attachedVolumes="models")
    namespace.pod("job", "tree", node="node1")
    namespace.wait_ready("job")
    namespace.sh("job", "head -c 5000000 /dev/urandom > /tmp/weights; cp /tmp/weights /data/models")
    assert "Permission denied" in namespace.exec("job", "ls", "/data/private", check=False).stderr
    ClaimMount.of(grown, namespace, "tree", "node1").kill(holder=True)
    namespace.sh("job", "cmp /tmp/weights /data/models/weights; mv /data/models/weights /data")
    namespace.delete("pod", "job")


def test_a_pod_writes_while_its_volume_moves_and_a_metadata_pod_loses_its_disk(grown: Release) -> None:
    namespace = grown.cluster.new_namespace()
    with writing(namespace, "a move and a lost disk"):
        grown.keelfs("volume", "move", f"{SERVER}/main", "--group", "2")
        lose_disk(grown, PODS[1])
        wait_until_healthy(grown, groups=2)
    assert groups(grown)["main"] == 2
    namespace.claim("later")  # the controller follows the volume
    volume_of(namespace, "later")
    grown.keelfs("cluster", "verify")


def test_a_pod_with_a_stalled_raft_group_is_unready_unless_the_group_is_down(grown: Release) -> None:
    signal_second_group(grown, PODS[2], "STOP")
    grown.namespace.wait("pod", PODS[2], lambda pod: not is_ready(pod))
    signal_second_group(grown, PODS[1], "STOP")
    grown.namespace.delete("pod", PODS[0])
    grown.namespace.wait_ready(*PODS)
    for pod in PODS[1:]:
        signal_second_group(grown, pod, "CONT")
    wait_until_healthy(grown, groups=2)
