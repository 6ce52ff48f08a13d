"""The CSI node plugin as a program, in a cluster whose objects are files and whose pods are processes: see node_scene.py.

pods/NAME.json      a pod, with the number of its process      node.json      the node's metadata
events              a line for each event                      secret.json    the node-stage Secret
no-pods             while this file exists, pods are refused
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import os
import re
import select
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any, Final, cast

from keelfs.base.log import configure_logs
from keelfs.base.pidfd import pidfd_open
from keelfs.csi.api import ApiError
from keelfs.csi.node.cluster import Cluster
from keelfs.csi.node.daemon import running
from keelfs.csi.node.host import Host, Times
from keelfs.csi.serving import until_stopped

Json = dict[str, Any]

IMAGE: Final = "keelfs:1"
MISSING_IMAGE: Final = "missing:1"
_TIMES: Final = Times(stage_s=120, unstage_s=120, report_s=1, usage_s=60, settings_s=0.1, maintenance_s=0.5)


def is_running(pid: int) -> bool:
    try:
        with open(pidfd_open(pid), "rb") as process:
            return not select.select([process], [], [], 0)[0]
    except OSError:
        return False


class FileCluster:
    """A fake Kubernetes cluster that is stored in files. It never restarts containers, like a kubelet in endless back-off."""

    namespace = "keelfs"

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._processes: list[subprocess.Popen[bytes]] = []

    async def node(self) -> Json:
        return dict(self._read("node.json"))

    async def own_pods(self) -> list[Json]:
        pods = [json.loads(path.read_text()) for path in self._directory.glob("pods/*.json")]
        for pod in pods:
            if not is_running(pod["pid"]):
                reason = "CrashLoopBackOff" if pod["pid"] else "ErrImagePull"
                pod["status"] = {"containerStatuses": [{"name": "mount", "state": {"waiting": {"reason": reason}}}]}
        return pods

    async def pod(self, uid: str) -> None:
        """Return None, because this fake has no application pods."""

    async def mount_pod(self, name: str) -> Json | None:
        return next((pod for pod in await self.own_pods() if pod["metadata"]["name"] == name), None)

    async def create_pod(self, pod: Json) -> str:
        if (self._directory / "no-pods").exists():
            raise ApiError("exceeded quota", 403)
        name, [container] = pod["metadata"]["name"], pod["spec"]["containers"]
        path, pid = self._directory / f"pods/{name}.json", 0
        host_paths = {volume["name"]: volume["hostPath"]["path"] for volume in pod["spec"]["volumes"] if "hostPath" in volume}
        host_paths["cache"] = f"{host_paths['state']}/cache"
        if path.exists():
            return str(name)
        if container["image"] != MISSING_IMAGE:
            arguments = [
                re.sub("=/(state|cache|key)", lambda match: f"={host_paths[match[1]]}", word) for word in container["args"]
            ]
            command = [
                "unshare",
                "--uts",
                "sh",
                "-c",
                'hostname "$0"; exec "$@"',
                name,
                sys.executable,
                "-m",
                "keelfs",
                *arguments,
            ]
            with (self._directory / "pods.log").open("ab") as log:
                self._processes.append(subprocess.Popen(command, stdout=log, stderr=log, process_group=0))  # noqa: ASYNC220
            pid = self._processes[-1].pid
        path.with_suffix(".new").write_text(json.dumps({**pod, "metadata": {**pod["metadata"], "uid": name}, "pid": pid}))
        path.with_suffix(".new").replace(path)
        return str(name)

    async def delete_pod(self, name: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            if is_running(pid := self._read(f"pods/{name}.json")["pid"]):
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(pid, signal.SIGKILL)
            (self._directory / f"pods/{name}.json").unlink()

    async def warn(self, pod: dict[str, str], reason: str, message: str) -> None:
        with (self._directory / "events").open("a") as events:
            events.write(f"{pod['name']} {reason}: {message}\n")

    async def warn_node(self, reason: str, message: str) -> None:
        await self.warn({"name": "node"}, reason, message)

    async def secret_of(self, volume: str) -> tuple[str, str]:
        return volume, "keelfs"

    async def secret(self, name: str, namespace: str) -> dict[str, str]:
        try:
            return dict(self._read("secret.json"))
        except FileNotFoundError:
            raise ApiError("forbidden", 403) from None

    def _read(self, name: str) -> Any:
        return json.loads((self._directory / name).read_text())


async def main(directory: Path, times: Times) -> None:
    cluster = cast("Cluster", FileCluster(directory))
    host = Host("node1", directory, directory / "keys", directory / "settings.json", cluster, times)
    async with running(host, ["zone", "rack"]):
        await until_stopped()


if __name__ == "__main__":
    configure_logs("info", "console")
    asyncio.run(main(Path(sys.argv[1]), dataclasses.replace(_TIMES, **json.loads(sys.argv[2]))))
