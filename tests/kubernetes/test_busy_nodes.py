"""Nodes that are busy, full, or registered again, and clusters that change pods. Run with `-s` to see the figures."""

from __future__ import annotations

import contextlib
import json
import statistics
import time
from collections.abc import Callable, Iterator
from typing import Final

import pytest

from keelfs.csi.names import DRIVER, MOUNT_LABEL
from keelfs.csi.parameters import quantity
from tests.kit.waiting import let_pass, wait_for
from tests.kubernetes.harness.api import Json
from tests.kubernetes.harness.containers import KEELFS_NEXT, WORKLOAD
from tests.kubernetes.harness.namespace import Namespace, eventually, is_ready
from tests.kubernetes.harness.release import Release
from tests.kubernetes.mount_pods import ClaimMount, wait_for_event

_NODE: Final = "node2"
_PLACEHOLDERS: Final = "app.kubernetes.io/component=placeholder"
#: Its pod fails at the first error.
_WRITER: Final = "exec 3>/data/log-$(hostname); while :; do echo x >&3; sync /data/log-$(hostname); echo x; sleep 0.5; done"
#: Prints small files and bytes read in 8 s each, beside as many busy processes as its argument says.
_RATES: Final = """
import os, sys, time
began, tag, files, read = time.monotonic(), os.urandom(3).hex(), 0, 0
for _ in range(int(sys.argv[1])):
    if not os.fork():
        while time.monotonic() < began + 16:
            pass
        os._exit(0)
while time.monotonic() < began + 8:
    with open(f"/data/{tag}{files}", "w") as file:
        file.write("x" * 100)
    files += bool(os.stat(file.name))
with open("/data/large", "rb", buffering=0) as file:
    while time.monotonic() < began + 16:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        file.seek(0)
        while time.monotonic() < began + 16 and (piece := file.read(1 << 20)):
            read += len(piece)
print(files, read)
"""


def _container(**resources: Json) -> list[Json]:
    return [
        {"name": "main", "image": WORKLOAD, "resources": resources, "volumeMounts": [{"name": "data", "mountPath": "/data"}]}
    ]


def _running(release: Release) -> list[Json]:
    pods = release.cluster.namespace().list("pod", fields=f"spec.nodeName={_NODE}")
    return [pod for pod in pods if pod["status"]["phase"] in ("Pending", "Running")]


def _await_quiet(release: Release) -> None:
    """The pods of earlier tests are gone."""

    def is_quiet() -> bool:
        namespaces = {pod["metadata"]["namespace"] for pod in release.cluster.namespace().list("pod")}
        return namespaces <= {"keelfs", "kube-system"} and not release.namespace.list("pod", MOUNT_LABEL)

    eventually(is_quiet, "the end of earlier pods")
    release.wait()


def _goes_on(namespace: Namespace, pod: str) -> None:
    lines = len(namespace.logs(pod))

    def has_moved() -> bool:
        assert is_ready(namespace.get("pod", pod)), namespace.logs(pod)[-500:]
        return len(namespace.logs(pod)) > lines + 4

    eventually(has_moved, f"the progress of {pod}")


@pytest.mark.parametrize("kind", ["requests", "limits"])
def test_a_mount_keeps_a_quarter_of_its_speed_while_the_application_uses_all_cores(
    release: Release, namespace: Namespace, kind: str
) -> None:
    """The application requests all CPU that is left. With `limits`, it is Guaranteed, and can use no more than that."""
    _await_quiet(release)
    namespace.claim("data")
    cores, free = int(namespace.get("node", _NODE)["status"]["allocatable"]["cpu"]), f"{_free_millicores(release)}m"
    namespace.pod("trainer", "data", node=_NODE, containers=_container(**{kind: {"cpu": free, "memory": "1Gi"}}))
    namespace.wait_ready("trainer")
    namespace.sh("trainer", "dd if=/dev/urandom of=/data/large bs=1M count=512 conv=fsync")
    idle, busy = ([*map(int, namespace.exec("trainer", "python3", "-c", _RATES, str(n)).stdout.split())] for n in (0, cores))
    print(f"{kind} {free}: {idle[0]} files and {idle[1] >> 20} MiB when idle, {busy[0]} and {busy[1] >> 20} when busy")
    assert busy[0] >= idle[0] / 4
    assert busy[1] >= idle[1] / 4
    [pod] = ClaimMount.of(release, namespace, "data", _NODE).pods()
    assert "lost" not in release.namespace.logs(pod["metadata"]["name"])


def _free_millicores(release: Release) -> int:
    def millicores(text: str) -> int:
        return int(text[:-1]) if text.endswith("m") else 1000 * quantity(text)

    containers = [one for pod in _running(release) for one in pod["spec"]["containers"]]
    taken = sum(millicores(one["resources"].get("requests", {}).get("cpu", "0")) for one in containers)
    return millicores(release.namespace.get("node", _NODE)["status"]["allocatable"]["cpu"]) - taken


@contextlib.contextmanager
def _at_most(release: Release, pods: int) -> Iterator[Callable[[int], int]]:
    """Sets the node's maxPods, and gives a function that changes it."""

    def limit(count: int) -> int:
        node = release.cluster.nodes[_NODE]
        settings = json.loads((node.disk / "kubelet.json").read_text())
        (node.disk / "kubelet.json").write_text(json.dumps(settings | {"maxPods": count}))
        node.run("pkill", "-x", "kubelet")
        release.namespace.wait("node", _NODE, lambda found: found["status"]["allocatable"]["pods"] == str(count))
        release.cluster.wait_for_nodes()
        return int(settings["maxPods"])

    usual = limit(pods)
    try:
        yield limit
    finally:
        limit(usual)


def test_no_application_ends_on_a_node_without_free_slots_and_cpu(release: Release, namespace: Namespace) -> None:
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
        _goes_on(namespace, "writer")

    def await_full() -> None:
        eventually(lambda: len(mount.pods()) == 1 and all(map(is_ready, _running(release))), "one mount pod")
        release.wait()

    try:
        with _at_most(release, len(_running(release))) as limit:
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
            for _ in range(2):  # the kubelet backs off from the second crash
                with takeover():
                    mount.kill(holder=True)
            assert all(is_ready(namespace.get("pod", name)) for name in ("writer", "hog", "idle", "last"))
            assert not [event for event in release.cluster.namespace().events() if event.startswith("Preempt")]
    finally:
        namespace.kubectl("delete", "pods", "--all", "--wait=false")
        release.install()


def test_mounts_outlive_a_node_that_registers_again(release: Release, namespace: Namespace) -> None:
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
    _goes_on(namespace, "writer")
    release.restart("daemonset/keelfs-node")
    _goes_on(namespace, "writer")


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
            one["spec"]
            for one in namespace.list("persistentvolume")
            if one["spec"].get("csi", {}).get("volumeHandle") == handle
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


def test_a_mount_that_runs_out_of_memory_says_so(release: Release, namespace: Namespace) -> None:
    namespace.claim("data")
    namespace.pod("app", "data", node=_NODE, script=_WRITER)
    namespace.wait_ready("app")
    ClaimMount.of(release, namespace, "data", _NODE).exhaust_memory(holder=False)
    wait_for_event(namespace, "app", "MountRestarted", "OOMKilled", "raise mountMemoryLimit")
    assert not [event for event in namespace.events("app") if "is starting" in event]
    _goes_on(namespace, "app")


def test_a_new_claim_delays_its_pod_by_at_most_two_seconds(release: Release, namespace: Namespace) -> None:
    """The kubelet looks at its containers once a second, and the end of the last pod marks such a moment. So the pods start at
    five even offsets from it. Otherwise all would be rounded alike, and the medians would differ by whole seconds."""

    def start_s(name: str, claim: str, offset_s: float) -> float:
        _await_quiet(release)
        let_pass(offset_s, "the kubelet's period goes on")
        began_s = time.monotonic()
        if claim:
            namespace.claim(claim)
        namespace.pod(name, claim, node=_NODE)
        wait_for(lambda: is_ready(namespace.get("pod", name)), name, every_s=0.05)
        took_s = time.monotonic() - began_s
        if claim:
            user = ClaimMount.of(release, namespace, claim, _NODE).serving()["spec"]["securityContext"]["runAsUser"]
            script = f"for pid in $(pgrep -u {user}); do grep ^Pss: /proc/$pid/smaps_rollup; done"
            lines = release.cluster.nodes[_NODE].run("sh", "-c", script).stdout.splitlines()
            print(f"an idle mount pod has {sum(int(line.split()[1]) for line in lines) >> 10} MiB")
        namespace.delete("pod", name)
        return took_s

    plain_s, mounted_s = ([start_s(f"p{kind}{n}", kind and f"{kind}{n}", n / 5) for n in range(5)] for kind in ("", "data"))
    print(f"seconds until a pod is ready: {plain_s} without a volume, {mounted_s} with a new claim")
    assert statistics.median(mounted_s) <= statistics.median(plain_s) + 2
