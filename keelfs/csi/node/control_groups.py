"""The control groups that the kubelet has made for a pod, in cgroup v1 or v2, with the cgroupfs or the systemd driver.

Kubernetes derives a pod's CPU weight from its CPU request, and refuses or evicts pods when the requests exceed the node's
capacity. But a full node is exactly where a mount needs a high weight. So a mount pod requests no CPU, and the node plugin sets
its weight directly.
"""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path
from typing import Final

#: The cgroup root as the node's PID 1 sees it. The node plugin is privileged, and shares the node's PID namespace.
ROOT: Final = Path("/proc/1/root/sys/fs/cgroup")

#: The values that the kubelet writes for a request of four cores, in v2 and v1.
_WEIGHTS: Final = {"cpu.weight": 157, "cpu.shares": 4096}
#: Guaranteed pods are directly below kubepods, and the others below their QoS class. The kubelet's --cgroup-root adds a level.
_PARENTS: Final = (
    "*kubepods*/*burstable*",
    "*kubepods*",
    "*kubepods*/*besteffort*",
    "*/*kubepods*/*burstable*",
    "*/*kubepods*",
)
_OOM_KILLS: Final = re.compile(r"^oom_kill (\d+)$", re.MULTILINE)


class PodGroup:
    """A pod's control group. The methods tolerate a group that does not exist yet or has been removed."""

    def __init__(self, root: Path, uid: str) -> None:
        self._cpu_root, self._memory_root = (root / name if os.path.isdir(root / name) else root for name in ("cpu", "memory"))
        self._name = f"*pod{re.sub('[^0-9a-f]', '?', uid)}*" if uid else ""  # the systemd driver turns "-" into "_"
        self._path: Path | None = None  # relative to both roots

    def raise_weight(self) -> bool:
        """Give the pod the CPU weight of four cores, unless it has more. Returns whether it has that weight now."""
        if self._path is None and self._name:
            candidates = (path for parent in _PARENTS for path in self._cpu_root.glob(f"{parent}/{self._name}"))
            with contextlib.suppress(OSError, StopIteration):
                self._path = next(candidates).relative_to(self._cpu_root)
        for name, weight in _WEIGHTS.items() if self._path else ():
            with contextlib.suppress(OSError), open(f"{self._cpu_root}/{self._path}/{name}", "r+b", buffering=0) as file:
                if int(file.read()) < weight:
                    file.seek(0)
                    file.write(b"%d" % weight)
                return True
        return False

    def oom_kills(self) -> int:
        """Return the number of OOM kills in the pod. With cgroup v1, containers that have exited are not counted."""
        if self._path is None:
            return 0
        count, group = 0, self._memory_root / self._path
        with contextlib.suppress(OSError):
            for path in [*group.glob("memory.events")] or group.glob("*/memory.oom_control"):
                count += sum(map(int, _OOM_KILLS.findall(path.read_text())))
        return count
