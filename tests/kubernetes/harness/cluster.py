"""A real Kubernetes on this machine, without a container engine. Several can run at once."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import secrets
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from tests.kit.real import programs
from tests.kubernetes.harness import containers, control_plane, linux
from tests.kubernetes.harness.api import Api, Json, Refused
from tests.kubernetes.harness.namespace import Namespace, eventually, is_ready
from tests.kubernetes.harness.node import Node
from tests.kubernetes.harness.site import LIMIT_S, ROOT, Site

_DISKS_PER_NODE: Final = 6
_LOCAL_CLASS: Final = {
    "apiVersion": "storage.k8s.io/v1",
    "kind": "StorageClass",
    "metadata": {"name": "local", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
    "provisioner": "kubernetes.io/no-provisioner",
    "volumeBindingMode": "WaitForFirstConsumer",
}


class Kubernetes:
    """A cluster that runs in `directory`. It has two nodes, MinIO, and a default StorageClass `local` with some disks."""

    def __init__(self, directory: Path) -> None:
        self.site = Site(directory)
        self.nodes = {node.name: node for node in (Node(self.site, 1), Node(self.site, 2))}

    @functools.cached_property
    def api(self) -> Api:
        return Api(self.site)

    def namespace(self, name: str = "") -> Namespace:
        """An existing namespace, or all of them."""
        return Namespace(self.site, self.api, name)

    def new_namespace(self, name: str = "") -> Namespace:
        namespace = self.namespace(name or f"test-{secrets.token_hex(3)}")
        namespace.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace.name}})
        namespace.wait("serviceaccount", "default", bool)  # pods are refused until then
        return namespace

    def audit(self) -> list[Json]:
        """Return the API server's audit events, except those of the tests and the control plane. A watch can appear twice."""
        return [json.loads(line) for line in (self.site.directory / "audit.json").read_text().split("\n")[:-1]]

    @property
    def images(self) -> Path:
        """The archive that `containers.build` writes, and `load_images` reads."""
        return self.site.directory / "images.tar"

    def load_images(self) -> None:
        """Load the images into every node. Running pods keep their old images."""
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda node: node.load(self.images), self.nodes.values()))
        self.images.unlink()

    def wait_for_nodes(self) -> None:
        for name in self.nodes:
            self.namespace().wait("node", name, lambda node: is_ready(node) and not node["spec"].get("taints"))

    def start(self, *, ca_has_key_usage: bool = False) -> None:
        with ThreadPoolExecutor() as pool:
            building = pool.submit(containers.build, self.images)
            programs.install()
            control_plane.write_credentials(self.site, self.nodes, ca_has_key_usage=ca_has_key_usage)
            control_plane.start_api_server(self.site)
            eventually(self._api_is_ready, "the API server")
            control_plane.start_controllers(self.site)
            list(pool.map(Node.power_on, self.nodes.values()))
            building.result()
            self.load_images()
        self.namespace("kube-system").apply(*control_plane.DNS_SERVICE, _LOCAL_CLASS)
        for node in self.nodes.values():
            self.namespace().apply(*(_local_disk(node, number) for number in range(_DISKS_PER_NODE)))
        self.wait_for_nodes()

    def stop(self) -> None:
        keeper = int((self.site.directory / "keeper.pid").read_text())
        assert linux.end(keeper, signal.SIGTERM, LIMIT_S), f"the cluster in {self.site.directory} does not end"

    def _api_is_ready(self) -> bool:
        assert not (ended := [path.stem for path in self.site.directory.glob("*.ended")]), f"{ended} did not start"
        with contextlib.suppress(OSError, Refused):
            return self.api.text("GET", "/readyz") == "ok"
        return False


def start_keeper(*, outlives_us: bool) -> tuple[Kubernetes, subprocess.Popen[bytes]]:
    """Start a keeper process with empty namespaces. Returns the unstarted cluster and the keeper."""
    directory = Path(tempfile.mkdtemp(prefix="keelfs-k8s-", dir=os.environ.get("KEELFS_TEST_DIR", "/var/tmp")))
    directory.chmod(0o755)
    with (directory / "keeper.log").open("w") as log:
        keeper = subprocess.Popen(
            [sys.executable, "-m", "tests.kubernetes.harness.keeper", directory, programs.CACHE],
            cwd=ROOT,
            env={},  # with the run's variables, .ci/suite.py would kill the keeper before it could clean up
            stdin=subprocess.DEVNULL if outlives_us else subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log,
            start_new_session=True,
        )
    (directory / "keeper.pid").write_text(str(keeper.pid))
    assert keeper.stdout
    (directory / "site.pid").write_bytes(keeper.stdout.readline())
    return Kubernetes(directory), keeper


@contextlib.contextmanager
def running(*, ca_has_key_usage: bool = False) -> Iterator[Kubernetes]:
    """Run a new cluster, which is removed even if this process is killed."""
    cluster, keeper = start_keeper(outlives_us=False)
    with keeper:  # on exit, closes the keeper's stdin and waits for its cleanup
        try:
            cluster.start(ca_has_key_usage=ca_has_key_usage)
        except AssertionError as error:
            error.add_note(program_logs(cluster))
            raise
        yield cluster


def program_logs(cluster: Kubernetes) -> str:
    """Return the tails of the logs of the control plane and the nodes."""
    logs = (*cluster.site.directory.glob("*.log"), *cluster.site.directory.glob("node*/var/log/*.log"))
    return "\n".join(f"--- {log}\n{log.read_text(errors='replace')[-1500:]}" for log in sorted(logs))


def _local_disk(node: Node, number: int) -> Json:
    path = f"var/lib/disks/{number}"
    (node.disk / path).mkdir(parents=True)
    on_this_node = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node.name]}]}
    spec = {
        "storageClassName": "local",
        "capacity": {"storage": "100Gi"},
        "accessModes": ["ReadWriteOnce"],
        "local": {"path": f"/{path}"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [on_this_node]}},
    }
    return {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": f"{node.name}-disk{number}"}, "spec": spec}
