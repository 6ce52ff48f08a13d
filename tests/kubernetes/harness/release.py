"""KeelFS in a cluster, installed by the chart of this checkout."""

from __future__ import annotations

import json
import subprocess
from functools import partial
from typing import Final

from tests.kubernetes.harness import snapshots
from tests.kubernetes.harness.api import Json
from tests.kubernetes.harness.chart import CHART
from tests.kubernetes.harness.cluster import Kubernetes
from tests.kubernetes.harness.control_plane import S3_ENDPOINT, S3_KEYS
from tests.kubernetes.harness.namespace import eventually
from tests.kubernetes.harness.site import LIMIT_S

STORE: Final = f"s3://keelfs?endpoint={S3_ENDPOINT}"
#: Three metadata pods on two nodes.
VALUES: Final = {
    "store": {"url": STORE, "secret": "bucket"},
    "meta": {"antiAffinity": "preferred", "minReadySeconds": 0},
    "webhook": {"enabled": True, "replicas": 1},
    "snapshotClass": {"enabled": True},
    "topologyKeys": ["kubernetes.io/hostname"],
}


class Release:
    """The release `keelfs` in the namespace `keelfs`."""

    def __init__(self, cluster: Kubernetes) -> None:
        self.cluster = cluster
        self.namespace = cluster.namespace("keelfs")

    def install(self, values: Json | None = None, *, wait: bool = True) -> None:
        """Install or upgrade the chart with VALUES plus `values`, and wait until it is ready. Earlier values are reset."""
        if (VALUES | (values or {}))["snapshotClass"] == {"enabled": True}:
            snapshots.install(self.cluster)
        self.cluster.new_namespace(self.namespace.name)
        self.namespace.apply({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "bucket"}, "stringData": S3_KEYS})
        defaults_file = self.cluster.site.directory / "values.json"
        defaults_file.write_text(json.dumps(VALUES))
        self.cluster.site.run(
            *("helm", "upgrade", "--install", "keelfs", CHART, "--namespace", self.namespace.name, "--force-conflicts"),
            *("--reset-values", "--values", defaults_file, "--values", "-"),
            stdin=json.dumps(values or {}),
        )
        if wait:
            self.wait()

    def wait(self, but: str = "") -> None:
        """Wait until every Job has succeeded and all other workloads are rolled out, except for the one named `but`."""

        def is_done(kind: str) -> bool:
            return all(_DONE[kind](workload) for workload in self.namespace.list(kind) if workload["metadata"]["name"] != but)

        for kind in _DONE:
            eventually(partial(is_done, kind), f"each {kind} of the release", 2 * LIMIT_S)

    def restart(self, *workloads: str) -> None:
        """Replace the pods of workloads such as `daemonset/keelfs-node`, one by one."""
        self.namespace.kubectl("rollout", "restart", *workloads)
        self.wait()

    def keelfs(self, *words: str, pod: str = "keelfs-meta-0", check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run a command as an administrator, with the keys of the bucket. The first volume is keel://localhost/main."""
        return self.namespace.exec(pod, "keelfs", *words, check=check)

    def leader(self, ask: str = "keelfs-meta-0") -> str:
        """The name of the metadata pod that leads."""
        return str(json.loads(self.keelfs("status", "--json", pod=ask).stdout)["leader"])


def _rolled_out(item: Json, desired: int, *counts: str) -> bool:
    status = item["status"]
    return status.get("observedGeneration") == item["metadata"]["generation"] and all(
        status.get(c, 0) == desired for c in counts
    )


def _replicas_are_ready(item: Json) -> bool:
    return _rolled_out(item, item["spec"]["replicas"], "replicas", "updatedReplicas", "readyReplicas")


_DONE: Final = {
    "job": lambda item: item["status"].get("succeeded"),
    "statefulset": _replicas_are_ready,
    "deployment": _replicas_are_ready,
    "daemonset": lambda item: _rolled_out(
        item, item["status"]["desiredNumberScheduled"], "updatedNumberScheduled", "numberReady"
    ),
}
