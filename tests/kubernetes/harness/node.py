"""A node: namespaces with containerd, a kubelet and kube-proxy in them."""

from __future__ import annotations

import json
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from tests.kit.real.programs import PREFIX
from tests.kit.waiting import wait_for
from tests.kubernetes.harness import linux, registry
from tests.kubernetes.harness.containers import PAUSE
from tests.kubernetes.harness.control_plane import DNS
from tests.kubernetes.harness.site import ADDRESS, BRIDGE, LIMIT_S, Site

_CONTAINERD: Final = """\
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{pause}"
restrict_oom_score_adj = true  # root may lack CAP_SYS_RESOURCE
disable_apparmor = true
cni = {{ bin_dir = "{prefix}/lib/cni", conf_dir = "{directory}" }}
registry.mirrors."{registry}".endpoint = ["http://{registry}"]
"""


@dataclass(frozen=True)
class Node:
    site: Site
    number: int  # from 1

    @property
    def name(self) -> str:
        return f"node{self.number}"

    @property
    def address(self) -> str:
        return f"10.97.0.{10 + self.number}"

    @property
    def disk(self) -> Path:
        """The directory with the node's var/lib, var/log and var/cache, without the mounts below them. It survives
        `power_off`.
        """
        return self.site.directory / self.name

    @property
    def is_on(self) -> bool:
        return (self.disk / "pid").exists()

    @property
    def pid(self) -> int:
        """The host's PID of the node's init process. /proc/PID/root is the node's file system."""
        return int((self.disk / "pid").read_text())

    def mounts(self) -> list[linux.Mount]:
        return linux.mounts(self.pid)

    def run(self, *command: str | Path, stdin: str = "", check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run one of this machine's programs inside the node, as root."""
        enter = ("nsenter", f"--target={self.pid}", "--mount", "--pid", "--net", "--uts", "--cgroup")
        return self.site.run(*enter, *command, stdin=stdin, check=check)

    def power_on(self) -> None:
        """Start the node, and return once containerd answers. The kubelet needs a few more seconds."""
        self._configure()
        namespaces = ("unshare", "--net", "--mount", "--pid", "--uts", "--ipc", "--fork", "--kill-child")
        self.site.spawn(self.name, *namespaces, sys.executable, "-m", "tests.kubernetes.harness.node_init", self.disk)
        wait_for(lambda: self.is_on, f"the start of {self.name}", LIMIT_S, every_s=0.05)
        outside = (
            f"link add {self.name} type veth peer name eth0 address 02:00:00:00:00:{self.number:02x} netns {self.pid}",
            f"link set {self.name} master {BRIDGE} up",
            f"route replace 10.98.{self.number}.0/24 via {self.address}",
        )
        inside = (
            "link set lo up",
            f"address add {self.address}/24 dev eth0",
            "link set eth0 up",
            f"route add default via {ADDRESS}",
            *(f"route add 10.98.{other}.0/24 via 10.97.0.{10 + other}" for other in range(1, 10) if other != self.number),
        )
        self.site.run("ip", "-batch", "-", stdin="\n".join(outside))
        self.run("ip", "-batch", "-", stdin="\n".join(inside))
        wait_for(lambda: self.run("ctr", "version", check=False).returncode == 0, "containerd", LIMIT_S, every_s=0.1)

    def power_off(self) -> None:
        """Simulate a power loss, except that the page cache survives.

        The network is cut first, so that other machines do not see the node's connections close.
        """
        self.site.run("ip", "link", "delete", self.name)
        linux.kill_namespace(self.pid)
        (self.disk / "pid").unlink()
        linux.remove_cgroups(f"{self.site.directory.name}-{self.name}")

    def load(self, archive: Path) -> None:
        self.run("ctr", "--namespace=k8s.io", "images", "import", archive)

    def _configure(self) -> None:
        directory = self.disk
        directory.mkdir(exist_ok=True)
        addresses = {"type": "host-local", "dataDir": "/run/cni", "subnet": f"10.98.{self.number}.0/24"}
        plugins = [
            {"type": "ptp", "ipam": addresses | {"routes": [{"dst": "0.0.0.0/0"}]}},
            {"type": "portmap", "capabilities": {"portMappings": True}},
        ]
        services = [
            ["containerd", f"--config={directory}/containerd.toml"],
            ["kubelet", f"--config={directory}/kubelet.json", f"--kubeconfig={directory}.conf", f"--node-ip={self.address}"],
            ["kube-proxy", f"--kubeconfig={self.site.kubeconfig}", "--cluster-cidr=10.98.0.0/16", "--conntrack-max-per-core=0"],
        ]
        (directory / "containerd.toml").write_text(
            _CONTAINERD.format(pause=PAUSE, prefix=PREFIX, directory=directory, registry=registry.NAME)
        )
        (directory / "kubelet.json").write_text(json.dumps(self._kubelet()))
        (directory / "00-pods.conflist").write_text(json.dumps({"cniVersion": "0.4.0", "name": "pods", "plugins": plugins}))
        (directory / "services.json").write_text(json.dumps(services))

    def _kubelet(self) -> dict[str, Any]:
        return {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "authentication": {"x509": {"clientCAFile": f"{self.site.directory}/ca.crt"}},
            "cgroupDriver": "cgroupfs",
            "clusterDNS": [DNS],
            "clusterDomain": "cluster.local",
            "resolvConf": "",
            "volumePluginDir": "/var/lib/kubelet/flex",
            "failSwapOn": False,
            "failCgroupV1": False,
            "oomScoreAdj": 0,
            "maxPods": 150,
            "syncFrequency": "10s",  # how soon a pod sees a changed Secret or ConfigMap
            # The disk is the machine's: however full it is, no pod is evicted and no image is deleted.
            "evictionHard": {"memory.available": "100Mi"},
            "imageGCHighThresholdPercent": 100,
        }
