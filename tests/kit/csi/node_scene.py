"""The CSI node plugin on its socket, with real mounts of a real server. Requests have the shape that the kubelet gives them."""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import grpc
import pytest

from keelfs.base.mount_table import mount_lines
from keelfs.config import own_certificates
from keelfs.csi import names
from keelfs.csi.serving import Mode
from keelfs.protos import csi_pb2 as csi
from keelfs.protos import csi_pb2_grpc
from keelfs.tls.certificates import make_missing
from tests.kit.csi.node_process import IMAGE, is_running
from tests.kit.needs import require
from tests.kit.real.cluster import Cluster
from tests.kit.waiting import wait_for

_RECONNECT: Final = [(f"grpc.{name}_reconnect_backoff_ms", 100) for name in ("initial", "max")]


def capability(mode: Any = Mode.MULTI_NODE_MULTI_WRITER, **mount: Any) -> csi.VolumeCapability:
    return csi.VolumeCapability(mount=csi.VolumeCapability.MountVolume(**mount), access_mode=Mode(mode=mode))


@contextlib.contextmanager
def refused(code: grpc.StatusCode, *words: str) -> Iterator[None]:
    with pytest.raises(grpc.RpcError) as caught:
        yield
    error: Any = caught.value
    assert error.code() == code, error.details()
    assert all(word in error.details() for word in words), error.details()


class Scene:
    """A CSI node plugin under test. The volume with the ID `a` is the directory `shared/a`, and the client `name` has a grant
    for `shared`.
    """

    def __init__(self, cluster: Cluster, directory: Path) -> None:
        self.cluster = cluster
        self.directory = directory
        self.name = f"c{secrets.token_hex(4)}"
        self.shared = cluster.mountpoint / self.name
        self.plugin = directory / "plugins" / names.DRIVER
        self.channel = grpc.insecure_channel(f"unix:{self.plugin}/csi.sock", _RECONNECT)
        self.driver: subprocess.Popen[bytes] | None = None
        (directory / "pods").mkdir()
        (directory / "events").touch()
        self.write("node.json", {"uid": "1", "labels": {"zone": "north", "disk": "ssd"}})
        self.configure()
        for volume in "ab":
            (self.shared / volume).mkdir(parents=True)
        self.grant(self.name)
        self.secret = self.secret_of(self.name)

    def grant(self, name: str, *terms: str) -> None:
        self.cluster.keelfs("grant", "add", name, f"{self.cluster.url}/{self.name}", *terms)

    def secret_of(self, name: str) -> dict[str, str]:
        """Issue a new certificate for the client `name`, and return a Secret with it."""
        certs = own_certificates.authority()
        for suffix in ("crt", "key"):
            (certs / f"{name}.{suffix}").unlink(missing_ok=True)
        make_missing(certs, name, (), ())
        files = {"ca.crt": "ca.crt", "tls.crt": f"{name}.crt", "tls.key": f"{name}.key"}
        return {"servers": self.cluster.address} | {key: (certs / file).read_text() for key, file in files.items()}

    def write(self, name: str, value: object) -> None:
        (self.directory / "draft").write_text(json.dumps(value))
        (self.directory / "draft").replace(self.directory / name)

    def configure(self, image: str = IMAGE, **extra_settings: object) -> None:
        self.write("settings.json", {"parameters": {"mountImage": image}, **extra_settings})

    def start(self, **times: float) -> None:
        with (self.directory / "driver.log").open("ab") as log:
            command = [sys.executable, "-m", "tests.kit.csi.node_process", str(self.directory), json.dumps(times)]
            self.driver = subprocess.Popen(command, stdout=log, stderr=log)

    def kill_driver(self) -> None:
        if self.driver is not None:
            self.driver.kill()
            self.driver.wait()

    def kill_pods(self) -> None:
        for pid in filter(is_running, (pod["pid"] for pod in self.pods())):
            with contextlib.suppress(ProcessLookupError):
                os.killpg(pid, signal.SIGKILL)
            wait_for(lambda: not is_running(pid))  # noqa: B023

    def lose_power(self) -> None:
        self.kill_driver()
        self.kill_pods()
        for path in reversed(self.mounts()):
            subprocess.run(["umount", "--force", "--lazy", "--no-canonicalize", path], check=False, capture_output=True)

    def fields(self, method: str, volume: str = "a", pod: str = "p1", given: dict[str, str] | None = None) -> dict[str, Any]:
        """Return the default fields of a call. `given` has additional volume attributes."""
        context = {"volume": "test", "directory": self.name, "path": f"{self.name}/{volume}", **(given or {})}
        context |= {names.POD_NAME: pod, names.POD_NAMESPACE: "team", names.POD_UID: pod}
        target = self.target(volume, pod)
        target.parent.mkdir(parents=True, exist_ok=True)
        defaults = {"volume_id": volume, "volume_capability": capability(), "volume_context": context, "secrets": self.secret}
        defaults |= {"staging_target_path": f"/staged/{volume}", "target_path": str(target), "volume_path": str(target)}
        request_fields = getattr(csi, f"Node{method}Request").DESCRIPTOR.fields_by_name
        return {name: value for name, value in defaults.items() if name in request_fields}

    def begin(
        self, method: str, volume: str = "a", pod: str = "p1", given: dict[str, str] | None = None, **fields: Any
    ) -> grpc.Future[Any]:
        """Start a call of the node service, and return its future. Fields that are None are omitted."""
        request = getattr(csi, f"Node{method}Request")(**self.fields(method, volume, pod, given) | fields)
        call = getattr(csi_pb2_grpc.NodeStub(self.channel), f"Node{method}")
        future: grpc.Future[Any] = call.future(request, timeout=150, wait_for_ready=True)
        return future

    def call(self, *arguments: Any, **fields: Any) -> Any:

        return self.begin(*arguments, **fields).result()

    def call_until_ok(self, *arguments: Any, **fields: Any) -> None:
        """Retry a call until it succeeds, as the kubelet does."""

        def succeeds() -> bool:
            error: Any = self.begin(*arguments, **fields).exception()
            assert error is None or error.code() in (grpc.StatusCode.ABORTED, grpc.StatusCode.UNAVAILABLE), error
            return error is None

        wait_for(succeeds, f"the success of {arguments}", every_s=0.1)

    def use(self, volume: str = "a", pod: str = "p1", given: dict[str, str] | None = None, **fields: Any) -> Path:
        """Stage and publish a volume, and return its path in the pod."""
        self.call("StageVolume", volume, pod, given, **fields)
        self.call("PublishVolume", volume, pod, given, **fields)
        return self.target(volume, pod)

    def leave(self, volume: str = "a", *pods: str) -> None:
        """Unpublish a volume from these pods, and unstage it."""
        for pod in pods or ("p1",):
            self.call_until_ok("UnpublishVolume", volume, pod)
        self.call_until_ok("UnstageVolume", volume)

    def target(self, volume: str = "a", pod: str = "p1") -> Path:
        return self.directory / "pods" / pod / "volumes/kubernetes.io~csi" / volume / "mount"

    def bind_sub_path(self, path: str, place: str, volume: str = "a", pod: str = "p1") -> Path:
        """Prepare a subPath for the start of a container, as the kubelet's `prepareSubpathTarget` does, and return its bind.

        `place` is CONTAINER/INDEX. Raises OSError where the kubelet reports "failed to prepare subPath".
        """
        source, bind = self.target(volume, pod) / path, self.directory / "pods" / pod / "volume-subpaths" / volume / place
        if str(bind) in self.mounts():
            if os.path.samestat(bind.lstat(), source.lstat()):
                return bind
            subprocess.run(["umount", "--no-canonicalize", bind], check=True)
        bind.parent.mkdir(parents=True, exist_ok=True)
        if source.is_dir():
            bind.mkdir(exist_ok=True)
        else:
            bind.write_bytes(b"")
        subprocess.run(["mount", "--bind", source, bind], check=True)
        return bind

    def clean_sub_paths(self) -> None:
        for path in reversed(self.mounts()):
            if "/volume-subpaths/" in path:
                subprocess.run(["umount", "--no-canonicalize", path], check=True)

    def pods(self) -> list[dict[str, Any]]:
        pods = []
        for path in self.directory.glob("pods/*.json"):
            with contextlib.suppress(FileNotFoundError):
                pods.append(json.loads(path.read_text()))
        return pods

    def state(self) -> Path:
        """Return the state directory of the only mount."""
        [directory] = self.plugin.glob("mounts/*/state")
        return directory

    def events(self) -> str:
        return (self.directory / "events").read_text()

    def mounts(self) -> list[str]:
        return [path for path in (line.split()[4] for line in mount_lines()) if path.startswith(f"{self.directory}/")]

    def leftovers(self) -> list[object]:
        targets = [pod for pod in self.directory.glob("pods/*/volumes/*/*") if "mount" in os.listdir(pod)]
        return [*self.mounts(), *self.pods(), *targets, *self.plugin.glob("mounts/*"), *self.directory.glob("keys/*")]


@contextlib.contextmanager
def staging(cluster: Cluster, directory: Path, **times: float) -> Iterator[Scene]:
    """Run the node plugin in `directory`, which becomes a shared mount like the kubelet's.

    Fails if the test leaves anything behind, or if the plugin logs a traceback.
    """
    require("fuse")
    subprocess.run(["mount", "--bind", "--make-private", "--make-shared", directory, directory], check=True)
    scene = Scene(cluster, directory)
    try:
        scene.start(**times)
        yield scene
        wait_for(lambda: not scene.leftovers(), "the removal of everything", every_s=0.05)
        assert "Traceback" not in (directory / "driver.log").read_text()
    finally:
        print(scene.leftovers(), *(path.read_text() for path in directory.glob("*.log")), sep="\n")
        scene.channel.close()
        scene.lose_power()
        subprocess.run(["umount", "--lazy", directory], check=True)
