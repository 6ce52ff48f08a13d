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
    """Like the class `keelfs`, with more parameters."""
    usual = release.namespace.get("storageclass", "keelfs")
    fields = {"provisioner": DRIVER, "parameters": usual["parameters"] | parameters, "mountOptions": options}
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
        volume = namespace.wait("persistentvolumeclaim", claim, lambda found: found["spec"].get("volumeName"))
        return cls(
            release, namespace.get("persistentvolume", volume["spec"]["volumeName"])["spec"]["csi"]["volumeHandle"], node
        )

    def pods(self) -> list[Json]:
        found = self.release.namespace.list("pod", MOUNT_LABEL, f"spec.nodeName={self.node}")
        return [pod for pod in found if pod["metadata"]["annotations"].get(MOUNT_HANDLE) == self.handle]

    def status(self) -> dict[str, Any]:
        """The status file; empty if there is none."""
        mounts = self.release.cluster.nodes[self.node].disk / "var/lib/kubelet/plugins" / DRIVER / "mounts"
        for pod in self.pods()[:1]:
            with contextlib.suppress(FileNotFoundError):
                return dict(json.loads((mounts / pod["metadata"]["labels"][MOUNT_LABEL] / "state/status.json").read_text()))
        return {}

    def serving(self, after: int = -1, image: str = "") -> Json:
        """The pod that serves, once there have been more than `after` takeovers."""

        def look() -> Json | None:
            status = self.status()
            if status.get("state") != "serving" or status["takeovers"] <= after:
                return None
            pods = [pod for pod in self.pods() if pod["metadata"]["name"] == status["holder"]]
            return next((pod for pod in pods if image in ("", pod["spec"]["containers"][0]["image"])), None)

        return eventually(look, "a mount pod that serves")

    def kill(self, *, holder: bool) -> None:
        """SIGKILL for the worker, and perhaps for the holder."""
        user = str(self.serving()["spec"]["securityContext"]["runAsUser"])
        script = 'kill -9 $(pgrep $2 -u "$1" -f "keelfs mount")'  # the node has its own process numbers
        self.release.cluster.nodes[self.node].run("sh", "-c", script, "sh", user, "" if holder else "--newest")

    def exhaust_memory(self, *, holder: bool) -> None:
        """Fill the container until the kernel has killed the worker, and perhaps the holder. With cgroup v2, it kills both."""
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
    """The lines of the node's mount table."""
    table = release.cluster.nodes[node].run("cat", "/proc/self/mountinfo").stdout
    return [line for line in table.splitlines() if " fuse.keelfs " in line]
