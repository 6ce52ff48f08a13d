"""The controller plugin on the real cluster, when things go wrong."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator

import pytest

from tests.kubernetes.claims import (
    copy_secret,
    is_ready_to_use,
    new_class,
    path_of,
    quotas,
    snapshot,
    snapshots,
    volume_of,
    wait_for_event,
    wait_until_gone,
)
from tests.kubernetes.harness.api import Json
from tests.kubernetes.harness.control_plane import S3_KEYS
from tests.kubernetes.harness.namespace import Namespace, eventually
from tests.kubernetes.harness.release import STORE, Release

pytestmark = [pytest.mark.full, pytest.mark.timeout(900)]

CONTROLLER = "app.kubernetes.io/component=controller"
BY_NAME = {"pathPattern": "${pvc.namespace}/${pvc.name}"}


def problem(claim: Json) -> str:
    return "".join(
        condition["message"] for condition in claim["status"].get("conditions", ()) if condition["type"] == "keelfs.io/Problem"
    )


def wait_for_problem(namespace: Namespace, claim: str, text: str) -> None:
    namespace.wait("pvc", claim, lambda item: text in problem(item))
    wait_for_event(namespace, claim, text)


@contextlib.contextmanager
def no_controller(release: Release) -> Iterator[None]:
    replicas = release.namespace.get("deployment", "keelfs-controller")["spec"]["replicas"]
    release.namespace.patch("deployment", "keelfs-controller", {"spec": {"replicas": 0}})
    try:
        eventually(lambda: not release.namespace.list("pod", CONTROLLER), "the end of the controllers")
        yield
    finally:
        release.namespace.patch("deployment", "keelfs-controller", {"spec": {"replicas": replicas}})
        release.wait()


def test_a_claim_reports_a_misconfiguration_and_binds_once_it_is_fixed(release: Release, namespace: Namespace) -> None:
    namespace.claim("data", **new_class(namespace, {"pathPattern": "shared"}))
    wait_for_event(namespace, "data", "claims would share a directory")
    new_class(namespace, {}, "of-${pvc.namespace}")
    wait_for_event(namespace, "data", f"of-{namespace.name}")
    copy_secret(release, "keelfs-csi", f"of-{namespace.name}")
    volume = volume_of(namespace, "data")

    release.namespace.delete("secret", f"of-{namespace.name}")
    namespace.delete("pvc", "data")
    all_namespaces = release.cluster.namespace("")
    eventually(lambda: "VolumeFailedDelete" in str(all_namespaces.events(volume["metadata"]["name"])), "the event")
    copy_secret(release, "keelfs-csi", f"of-{namespace.name}")
    wait_until_gone(namespace, volume)


def test_a_retained_directory_is_neither_deleted_nor_given_to_the_next_claim(release: Release, namespace: Namespace) -> None:
    class_field = new_class(namespace, BY_NAME, reclaimPolicy="Retain")
    namespace.claim("data", **class_field)
    volume = volume_of(namespace, "data")
    namespace.delete("pvc", "data")
    namespace.delete("pv", volume["metadata"]["name"])
    namespace.claim("data", **class_field)
    wait_for_event(namespace, "data", "was not created for this claim")
    namespace.delete("pvc", "data")
    assert quotas(release)[f"/named/{namespace.name}/data"] == 1 << 30


def test_claims_deleted_while_no_controller_runs_are_cleaned_up_later(release: Release, namespace: Namespace) -> None:
    namespace.claim("data")
    volume = volume_of(namespace, "data")
    namespace.apply(snapshot("kept", "data"))
    content = namespace.wait("volumesnapshot", "kept", is_ready_to_use)["status"]["boundVolumeSnapshotContentName"]
    with no_controller(release):
        namespace.delete("pv", volume["metadata"]["name"], wait=False)  # deleting the volume first risks leaking its data
        namespace.delete("pvc", "data")
        namespace.delete("volumesnapshot", "kept", wait=False)
    wait_until_gone(namespace, volume)
    eventually(lambda: not namespace.get("volumesnapshotcontent", content), "the end of the snapshot")
    assert path_of(volume) not in quotas(release)
    assert "snapshot-" not in release.keelfs("file", "summary", "keel://localhost/main/claims/.csi/snapshots").stdout
    assert path_of(volume) not in [row["former_path"] for row in snapshots(release)]


def test_many_claims_bind_while_the_leading_controller_is_killed(release: Release, namespace: Namespace) -> None:
    class_field = new_class(namespace, BY_NAME)
    names = [f"claim-{number}" for number in range(40)]
    began_s = time.monotonic()
    for name in names:
        namespace.claim(name, "1Mi", **class_field)
        if name == "claim-20":
            volume_of(namespace, names[0])  # once a claim is bound, a controller leads
            leader = release.namespace.get("lease", "provisioner-csi-keelfs-io")["spec"]["holderIdentity"]
            pod = release.namespace.get("pod", leader)
            container = pod["status"]["containerStatuses"][0]["containerID"].rpartition("/")[2]
            release.cluster.nodes[pod["spec"]["nodeName"]].run("ctr", "-n", "k8s.io", "tasks", "kill", "-s", "KILL", container)
    volumes = [volume_of(namespace, name) for name in names]
    print(f"{len(names)} claims were bound after {time.monotonic() - began_s:.0f} s")
    assert {path for path in quotas(release) if path.startswith(f"/named/{namespace.name}/")} == set(map(path_of, volumes))
    namespace.delete("namespace", namespace.name)
    for volume in volumes:
        wait_until_gone(namespace, volume)
    assert not [path for path in quotas(release) if path.startswith(f"/named/{namespace.name}/")]
    release.wait()


def test_an_ephemeral_volume_is_created_and_deleted_with_its_pod(release: Release, namespace: Namespace) -> None:
    topologies = [{"matchLabelExpressions": [{"key": "kubernetes.io/hostname", "values": ["node2"]}]}]
    class_field = new_class(
        namespace, {"topology": "allowed"}, volumeBindingMode="WaitForFirstConsumer", allowedTopologies=topologies
    )
    spec = class_field | {"accessModes": ["ReadWriteOncePod"], "resources": {"requests": {"storage": "1Gi"}}}
    namespace.pod("job", "unused", volumes=[{"name": "data", "ephemeral": {"volumeClaimTemplate": {"spec": spec}}}])
    namespace.wait_ready("job")
    namespace.sh("job", "echo scratch > /data/file")
    volume = volume_of(namespace, "job-data")
    assert "node2" in str(volume["spec"]["nodeAffinity"])
    namespace.delete("pod", "job")
    wait_until_gone(namespace, volume)


def test_a_claim_stays_on_the_node_of_its_first_pod(release: Release, namespace: Namespace) -> None:
    class_field = new_class(namespace, {"topology": "first"}, volumeBindingMode="WaitForFirstConsumer")
    for node in release.cluster.nodes:
        namespace.claim(node, **class_field)
        namespace.pod(node, node, node=node)
        (term,) = volume_of(namespace, node)["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"]
        assert term["matchExpressions"][0]["values"] == [node]


def test_deleting_a_claim_removes_its_dedicated_volume_and_objects(release: Release, namespace: Namespace) -> None:
    copy_secret(release, "keelfs-admin", namespace.name, **S3_KEYS)
    namespace.claim("data", **new_class(namespace, {"store": STORE, "dataAccess": "presigned"}, namespace.name))
    namespace.pod("job", "data", script="head -c 5000000 /dev/urandom > /data/file; sync /data/file")
    namespace.wait("pod", "job", lambda item: item["status"]["phase"] == "Succeeded")
    volume = volume_of(namespace, "data")
    name = volume["spec"]["csi"]["volumeAttributes"]["volume"]
    count = f"from keelfs.objects.stores import open_store; print(len(list(open_store({STORE!r}).list('{name}/'))))"
    assert int(release.namespace.exec("keelfs-meta-0", "python3", "-c", count).stdout) > 2
    namespace.delete("pod", "job")
    namespace.delete("pvc", "data")
    wait_until_gone(namespace, volume)
    assert name not in release.keelfs("volume", "list").stdout
    assert int(release.namespace.exec("keelfs-meta-0", "python3", "-c", count).stdout) == 0


def test_a_claim_reports_that_it_is_full_or_missing(release: Release, namespace: Namespace) -> None:
    original = release.namespace.get("deployment", "keelfs-controller")["spec"]["template"]["spec"]["containers"]
    checking_often = [original[0] | {"args": [*original[0]["args"], "--check-interval=2s"]}, *original[1:]]
    release.namespace.patch("deployment", "keelfs-controller", {"spec": {"template": {"spec": {"containers": checking_often}}}})
    try:
        namespace.claim("data", "1Mi")
        namespace.pod("job", "data", script="head -c 1000000 /dev/zero > /data/file; sync /data/file")
        wait_for_problem(namespace, "data", "90% of 1 MiB is used")
        namespace.patch("pvc", "data", {"spec": {"resources": {"requests": {"storage": "2Mi"}}}})
        namespace.wait("pvc", "data", lambda item: not problem(item))
        namespace.delete("pod", "job")
        url = f"keel://localhost/main{path_of(volume_of(namespace, 'data'))}"
        release.keelfs("quota", "unset", url)
        wait_for_problem(namespace, "data", "was moved or removed")
    finally:
        release.namespace.patch("deployment", "keelfs-controller", {"spec": {"template": {"spec": {"containers": original}}}})
        release.wait()
