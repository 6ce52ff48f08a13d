"""Nodes that are busy, full, or registered again, and clusters that change pods. bench/pods.py measures the delays."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Iterator
from typing import Final

import pytest

from keelfs.csi.names import DRIVER, MOUNT_LABEL
from keelfs.csi.parameters import quantity
from tests.kubernetes.harness.api import Json
from tests.kubernetes.harness.containers import KEELFS_NEXT, WORKLOAD
from tests.kubernetes.harness.namespace import Namespace, eventually, is_ready
from tests.kubernetes.harness.release import Release
from tests.kubernetes.mount_pods import ClaimMount, wait_for_event

_NODE: Final = "node2"
_PLACEHOLDERS: Final = "app.kubernetes.io/component=placeholder"
#: A script that writes and syncs in a loop. Its pod fails at the first error.
_WRITER: Final = "exec 3>/data/log-$(hostname); while :; do echo x >&3; sync /data/log-$(hostname); echo x; sleep 0.5; done"
#: Writes and checks files for several lease periods, beside a busy process for each core.
_BUSY_WORK: Final = """
set -e
for _ in $(seq {cores}); do timeout 20 sh -c 'while :; do :; done' & done
head -c 32M /dev/urandom > /tmp/large
end=$(($(date +%s) + 16))
while [ $(date +%s) -lt $end ]; do
    for n in $(seq 50); do echo $n > /data/$n; [ $(cat /data/$n) = $n ]; done
    dd if=/tmp/large of=/data/large bs=1M conv=fsync oflag=nocache
    cmp /tmp/large /data/large
done
wait
"""


def _container(**resources: Json) -> list[Json]:
    return [
        {"name": "main", "image": WORKLOAD, "resources": resources, "volumeMounts": [{"name": "data", "mountPath": "/data"}]}
    ]


def _running(release: Release) -> list[Json]:
    pods = release.cluster.namespace().list("pod", fields=f"spec.nodeName={_NODE}")
    return [pod for pod in pods if pod["status"]["phase"] in ("Pending", "Running")]


def _await_quiet(release: Release) -> None:
    """Wait until the pods of earlier tests are gone."""

    def is_quiet() -> bool:
        namespaces = {pod["metadata"]["namespace"] for pod in release.cluster.namespace().list("pod")}
        return namespaces <= {"keelfs", "kube-system"} and not release.namespace.list("pod", MOUNT_LABEL)

    eventually(is_quiet, "the end of earlier pods")
    release.wait()


def _await_progress(namespace: Namespace, pod: str) -> None:
    log_length = len(namespace.logs(pod))

    def has_progressed() -> bool:
        assert is_ready(namespace.get("pod", pod)), namespace.logs(pod)[-500:]
        return len(namespace.logs(pod)) > log_length + 4

    eventually(has_progressed, f"the progress of {pod}")


@pytest.mark.parametrize("kind", ["requests", "limits"])
def test_a_mount_stays_connected_while_the_application_uses_all_cores(
    release: Release, namespace: Namespace, kind: str
) -> None:
    """The application requests all remaining CPU. With `limits`, its QoS class is Guaranteed, and it cannot use more."""
    _await_quiet(release)
    namespace.claim("data")
    cores, free = int(namespace.get("node", _NODE)["status"]["allocatable"]["cpu"]), f"{_free_millicores(release)}m"
    namespace.pod("trainer", "data", node=_NODE, containers=_container(**{kind: {"cpu": free, "memory": "1Gi"}}))
    namespace.wait_ready("trainer")
    namespace.sh("trainer", _BUSY_WORK.format(cores=cores))
    [pod] = ClaimMount.of(release, namespace, "data", _NODE).pods()
    assert "lost" not in release.namespace.logs(pod["metadata"]["name"])


def _free_millicores(release: Release) -> int:
    def millicores(text: str) -> int:
        return int(text[:-1]) if text.endswith("m") else 1000 * quantity(text)

    containers = [container for pod in _running(release) for container in pod["spec"]["containers"]]
    requested = sum(millicores(container["resources"].get("requests", {}).get("cpu", "0")) for container in containers)
    return millicores(release.namespace.get("node", _NODE)["status"]["allocatable"]["cpu"]) - requested


@contextlib.contextmanager
def _max_pods(release: Release, pods: int) -> Iterator[Callable[[int], int]]:
    """Set the node's maxPods during this context, and yield a function that changes it."""

    def limit(count: int) -> int:
        node = release.cluster.nodes[_NODE]
        settings = json.loads((node.disk / "kubelet.json").read_text())
        (node.disk / "kubelet.json").write_text(json.dumps(settings | {"maxPods": count}))
        node.run("pkill", "-x", "kubelet")
        release.namespace.wait("node", _NODE, lambda resource: resource["status"]["allocatable"]["pods"] == str(count))
        release.cluster.wait_for_nodes()
        return int(settings["maxPods"])

    original_limit = limit(pods)
    try:
        yield limit
    finally:
        limit(original_limit)


def test_applications_survive_takeovers_on_a_node_without_free_slots_or_cpu(release: Release, namespace: Namespace) -> None:
    _await_quiet(release)
    for claim in ("old", "new"):
        namespace.claim(claim)
    namespace.pod("writer", "old", node=_NODE, script=_WRITER)
    hog = {"name": "main", "image": WORKLOAD, "resources": {"requests": {"cpu": f"{_free_millicores(release)}m"}}}
    namespace.pod("hog", node=_NODE, containers=[hog])
    namespace.pod("idle", node=_NODE)
    namespace.wait_ready("writer", "hog", "idle")
    mount = ClaimMount.of(release, namespace, "old", _NODE)

    @contextlib.contextmanager
    def takeover(image: str = "") -> Iterator[None]:
        mount.serving()
        before = mount.status()["takeovers"]
        yield
        mount.serving(before, image)
        _await_progress(namespace, "writer")

    def await_full() -> None:
        eventually(lambda: len(mount.pods()) == 1 and all(map(is_ready, _running(release))), "one mount pod")
        release.wait()

    try:
        with _max_pods(release, len(_running(release))) as limit:
            with takeover():
                release.namespace.delete("pod", mount.serving()["metadata"]["name"], wait=False)
            await_full()
            with takeover(KEELFS_NEXT):
                release.install({"image": {"tag": KEELFS_NEXT.rpartition(":")[2]}})
            await_full()

            limit(len(_running(release)) + 1)
            namespace.pod("last", "new", node=_NODE)  # it takes the free slot, and its mount pod takes the placeholder's
            namespace.wait_ready("last")
            assert not release.namespace.list("pod", _PLACEHOLDERS, f"spec.nodeName={_NODE}")
            release.namespace.kubectl("rollout", "restart", "daemonset/keelfs-node")
            release.wait(but="keelfs-placeholder")
            for _ in range(2):  # the second crash triggers the kubelet's back-off
                with takeover():
                    mount.kill(holder=True)
            assert all(is_ready(namespace.get("pod", name)) for name in ("writer", "hog", "idle", "last"))
            assert not [event for event in release.cluster.namespace().events() if event.startswith("Preempt")]
    finally:
        namespace.kubectl("delete", "pods", "--all", "--wait=false")
        release.install()


def test_mounts_survive_the_re_registration_of_their_node(release: Release, namespace: Namespace) -> None:
    for claim in ("old", "new"):
        namespace.claim(claim)
    namespace.pod("writer", "old", node=_NODE, script=_WRITER)
    namespace.wait_ready("writer")
    mount = ClaimMount.of(release, namespace, "old", _NODE)
    namespace.delete("node", _NODE)
    release.cluster.nodes[_NODE].run("pkill", "-x", "kubelet")
    release.cluster.wait_for_nodes()
    uid = namespace.get("node", _NODE)["metadata"]["uid"]
    namespace.pod("later", "new", node=_NODE)
    namespace.wait_ready("later")
    eventually(lambda: [pod["metadata"]["ownerReferences"][0]["uid"] for pod in mount.pods()] == [uid], "the new owner")
    _await_progress(namespace, "writer")
    release.restart("daemonset/keelfs-node")
    _await_progress(namespace, "writer")


def test_a_pull_secret_on_the_service_account_does_not_block_mounts(release: Release, namespace: Namespace) -> None:
    release.namespace.patch("serviceaccount", "keelfs-mount", {"imagePullSecrets": [{"name": "regcred"}]})
    try:
        namespace.claim("data")
        namespace.pod("app", "data", node=_NODE)
        namespace.wait_ready("app")
        assert ClaimMount.of(release, namespace, "data", _NODE).serving()["spec"]["imagePullSecrets"] == [{"name": "regcred"}]
    finally:
        release.namespace.patch("serviceaccount", "keelfs-mount", {"imagePullSecrets": None})


def test_two_volumes_with_one_handle_do_not_share_a_directory(release: Release, namespace: Namespace) -> None:
    for name in ("first", "second"):
        namespace.claim(f"{name}-source")
        handle = ClaimMount.of(release, namespace, f"{name}-source", _NODE).handle
        [spec] = [
            pv["spec"] for pv in namespace.list("persistentvolume") if pv["spec"].get("csi", {}).get("volumeHandle") == handle
        ]
        source = {key: spec["csi"][key] for key in ("volumeAttributes", "nodeStageSecretRef")}
        spec = {key: spec[key] for key in ("capacity", "accessModes")} | {
            "csi": {"driver": DRIVER, "volumeHandle": "twice", **source}
        }
        volume = f"{namespace.name}-{name}"
        namespace.apply({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": volume}, "spec": spec})
        namespace.claim(name, storageClassName="", volumeName=volume)
        namespace.pod(name, name, node=_NODE)
        namespace.wait_ready("first")
    wait_for_event(namespace, "second", "FailedMount", "its own handle")
    for name in ("first", "second"):
        namespace.delete("persistentvolume", f"{namespace.name}-{name}", wait=False)


def test_an_oom_killed_mount_is_reported_in_an_event(release: Release, namespace: Namespace) -> None:
    namespace.claim("data")
    namespace.pod("app", "data", node=_NODE, script=_WRITER)
    namespace.wait_ready("app")
    ClaimMount.of(release, namespace, "data", _NODE).exhaust_memory(holder=False)
    wait_for_event(namespace, "app", "MountRestarted", "OOMKilled", "raise mountMemoryLimit")
    assert not [event for event in namespace.events("app") if "is starting" in event]
    _await_progress(namespace, "app")
