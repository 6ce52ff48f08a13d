"""Containers with a subPath restart after their mount was lost, or their file was replaced."""

from __future__ import annotations

import pytest

from tests.kubernetes.claims import path_of, volume_of
from tests.kubernetes.harness.api import Json
from tests.kubernetes.harness.containers import WORKLOAD
from tests.kubernetes.harness.namespace import Namespace, eventually, is_ready
from tests.kubernetes.harness.release import Release
from tests.kubernetes.mount_pods import ClaimMount, keelfs_mounts, wait_for_event

pytestmark = pytest.mark.full


def start(namespace: Namespace, pod: str, **mounts: Json) -> None:
    """Start a pod on node1 with a container for each of `mounts`, which holds fields of its volumeMount at /data."""
    containers = [
        {
            "name": name,
            "image": WORKLOAD,
            "command": ["sh", "-c", "until [ -e /tmp/end ]; do sleep 0.2; done"],
            "env": [{"name": "PART", "value": "dir"}],
            "volumeMounts": [{"name": "data", "mountPath": "/data"} | fields],
        }
        for name, fields in mounts.items()
    ]
    namespace.pod(pod, "data", node="node1", containers=containers, restartPolicy="Always")
    namespace.wait_ready(pod)


def restart(namespace: Namespace, pod: str) -> None:
    """End each container of a pod, and wait until the kubelet has started it again."""
    for container in namespace.get("pod", pod)["spec"]["containers"]:
        namespace.exec(pod, "touch", "/tmp/end", container=container["name"], check=False)
    namespace.wait(
        "pod", pod, lambda now: is_ready(now) and all(status["restartCount"] for status in now["status"]["containerStatuses"])
    )


def delete(release: Release, namespace: Namespace, pod: str) -> None:
    uid = namespace.get("pod", pod)["metadata"]["uid"]
    namespace.delete("pod", pod)
    assert not [line for line in keelfs_mounts(release, "node1") if uid in line]


def test_containers_with_sub_paths_restart_after_their_mount_was_recreated(release: Release, namespace: Namespace) -> None:
    namespace.claim("data")
    start(namespace, "whole", main={})
    namespace.sh("whole", "mkdir /data/dir; echo kept >/data/dir/file; sync /data/dir/file /data/dir /data")
    mounts: dict[str, tuple[Json, str]] = {
        "directory": ({"subPath": "dir"}, "/data/file"),
        "file": ({"subPath": "dir/file"}, "/data"),
        "expression": ({"subPathExpr": "$(PART)", "mountPropagation": "HostToContainer"}, "/data/file"),
        "top": ({"subPath": "."}, "/data/dir/file"),
        "reader": ({"subPath": "dir", "readOnly": True}, "/data/file"),
    }
    start(namespace, "sub", **{name: fields for name, (fields, _) in mounts.items()})
    start(namespace, "deleted", main={"subPath": "dir"}, top={"subPath": "."})

    user = str(ClaimMount.of(release, namespace, "data", "node1").serving()["spec"]["securityContext"]["runAsUser"])
    script = 'kill -9 $(pgrep -f "[k]eelfs csi node") $(pgrep -u "$0" -f "keelfs mount")'
    release.cluster.nodes["node1"].run("sh", "-ec", script, user)
    wait_for_event(namespace, "sub", "MountRecreated")

    delete(release, namespace, "deleted")
    for pod in ("whole", "sub"):
        restart(namespace, pod)
    for name, (_, path) in mounts.items():
        assert namespace.sh("sub", f"cat {path}", container=name) == "kept"
    assert "Read-only" in namespace.exec("sub", "touch", "/data/new", container="reader", check=False).stderr
    namespace.sh("sub", "echo written >/data/new", container="directory")
    assert namespace.sh("whole", "cat /data/dir/new") == "written"
    delete(release, namespace, "sub")
    release.wait()


def test_a_container_keeps_the_replaced_file_of_its_sub_path_until_it_restarts(release: Release, namespace: Namespace) -> None:
    namespace.claim("data")
    for node in ("node1", "node2"):
        namespace.pod(node, "data", node=node)
    namespace.wait_ready("node1", "node2")
    namespace.sh("node2", "cd /data; for name in remote local overwritten purged; do echo v1 >$name; done; sync . *")
    before_restart = {"remote": "v1", "local": "v1", "overwritten": "v2"}
    start(namespace, "sub", **{name: {"subPath": name} for name in (*before_restart, "purged")})

    # This is what the trash does to a replaced file after a day.
    release.keelfs("file", "remove", f"keel://localhost/main{path_of(volume_of(namespace, 'data'))}/purged", "--skip-trash")
    namespace.sh("node2", "cd /data; sed -i s/v1/v2/ remote; echo v2 | tee overwritten purged; sync . *")
    namespace.sh("node1", "cd /data; sed -i s/v1/v2/ local; sync . *")
    eventually(lambda: "Stale" in namespace.exec("sub", "stat", "/data", container="purged", check=False).stderr, "the purge")
    for name, text in before_restart.items():
        assert namespace.sh("sub", "stat --cached=never /data >/dev/null; cat /data", container=name) == text

    restart(namespace, "sub")
    assert {namespace.sh("sub", "cat /data", container=name) for name in (*before_restart, "purged")} == {"v2"}
    delete(release, namespace, "sub")
