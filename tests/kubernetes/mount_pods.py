"""What the tests of the CSI node plugin share: a claim's mount pods, and the processes in them."""

from __future__ import annotations

import contextlib
import json
from dataclasses import dataclass
from typing import Any

from keelfs.csi.names import DRIVER, MOUNT_HANDLE, MOUNT_LABEL
from tests.kubernetes.harness.api import Json
from tests.kubernetes.harness.namespace import Namespace, eventually, is_ready
from tests.kubernetes.harness.release import Release


def storage_class(release: Release, name: str, options: tuple[str, ...] = (), **parameters: str) -> None:
    """Create a copy of the StorageClass `keelfs` with additional parameters and these mount options."""
    default_class = release.namespace.get("storageclass", "keelfs")
    fields = {"provisioner": DRIVER, "parameters": default_class["parameters"] | parameters, "mountOptions": options}
    release.namespace.apply({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": name}, **fields})


def wait_for_event(namespace: Namespace, pod: str, *words: str) -> None:
    eventually(lambda: any(all(word in event for word in words) for event in namespace.events(pod)), f"an event with {words}")


@dataclass(frozen=True)
class ClaimMount:
    """The mount of one claim on one node."""

    release: Release
    handle: str
    node: str

    @classmethod
    def of(cls, release: Release, namespace: Namespace, claim: str, node: str) -> ClaimMount:
        volume = namespace.wait("persistentvolumeclaim", claim, lambda pvc: pvc["spec"].get("volumeName"))
        return cls(
            release, namespace.get("persistentvolume", volume["spec"]["volumeName"])["spec"]["csi"]["volumeHandle"], node
        )

    def pods(self) -> list[Json]:
        node_pods = self.release.namespace.list("pod", MOUNT_LABEL, f"spec.nodeName={self.node}")
        return [pod for pod in node_pods if pod["metadata"]["annotations"].get(MOUNT_HANDLE) == self.handle]

    def status(self) -> dict[str, Any]:
        """The status file; empty if there is none."""
        mounts = self.release.cluster.nodes[self.node].disk / "var/lib/kubelet/plugins" / DRIVER / "mounts"
        for pod in self.pods()[:1]:
            with contextlib.suppress(FileNotFoundError):
                return dict(json.loads((mounts / pod["metadata"]["labels"][MOUNT_LABEL] / "state/status.json").read_text()))
        return {}

    def serving(self, after: int = -1, image: str = "") -> Json:
        """Wait until a mount pod is serving after more than `after` takeovers, and return it."""

        def serving_pod() -> Json | None:
            status = self.status()
            if status.get("state") != "serving" or status["takeovers"] <= after:
                return None
            pods = [pod for pod in self.pods() if pod["metadata"]["name"] == status["holder"]]
            return next((pod for pod in pods if image in ("", pod["spec"]["containers"][0]["image"])), None)

        return eventually(serving_pod, "a mount pod that serves")

    def kill(self, *, holder: bool) -> None:
        """Send SIGKILL to the worker and, if `holder` is set, to the holder too."""
        user = str(self.serving()["spec"]["securityContext"]["runAsUser"])
        script = 'kill -9 $(pgrep $2 -u "$1" -f "keelfs mount")'  # the node has its own PID namespace
        self.release.cluster.nodes[self.node].run("sh", "-c", script, "sh", user, "" if holder else "--newest")

    def exhaust_memory(self, *, holder: bool) -> None:
        """Use up the container's memory until the kernel kills the worker and, if `holder` is set, the holder too.

        With cgroup v2, the kernel always kills both.
        """
        pod = self.release.namespace.wait("pod", self.serving()["metadata"]["name"], is_ready)
        container = pod["status"]["containerStatuses"][0]["containerID"].rpartition("/")[2]
        script = (
            'cd "$(find /sys/fs/cgroup/memory /sys/fs/cgroup/kubepods -name "$0" 2>/dev/null | head -1)"; '
            "if [ -e memory.max ]; then echo 4M >memory.max; exit; fi; "
            'for pid in $(pgrep $2 -u "$1" -f "keelfs mount"); do echo 1000 >/proc/$pid/oom_score_adj; done; '
            "echo $(($(cat memory.usage_in_bytes) + 50000000)) >memory.limit_in_bytes; "
            "echo $$ >cgroup.procs; exec tail /dev/zero"
        )
        words = container, str(pod["spec"]["securityContext"]["runAsUser"]), "" if holder else "--newest"
        self.release.cluster.nodes[self.node].run("sh", "-c", script, *words, check=False)


def keelfs_mounts(release: Release, node: str) -> list[str]:
    """Return the KeelFS lines of the node's mount table."""
    table = release.cluster.nodes[node].run("cat", "/proc/self/mountinfo").stdout
    return [line for line in table.splitlines() if " fuse.keelfs " in line]
