"""The namespaces in which a cluster lives, seen from outside: addresses, and how to run a program in there."""

from __future__ import annotations

import subprocess
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests.kit.real import programs
from tests.kubernetes.harness import linux

ROOT: Final = Path(__file__).resolve().parents[3]
# The address of the control plane, DNS and MinIO. Node N has 10.97.0.(10 + N), and its pods have 10.98.N.0/24.
ADDRESS: Final = "10.97.0.1"
BRIDGE: Final = "nodes"
LIMIT_S: Final = 180.0  # the timeout of every wait; `make test` runs two other groups on the same two cores


@dataclass(frozen=True)
class Site:
    directory: Path

    @property
    def pid(self) -> int:
        return int((self.directory / "site.pid").read_text())

    @property
    def kubeconfig(self) -> Path:
        """The administrator's kubeconfig."""
        return self.directory / "admin.conf"

    @property
    def environment(self) -> dict[str, str]:
        return {"PATH": programs.PATH, "HOME": str(self.directory), "KUBECONFIG": str(self.kubeconfig), "PYTHONPATH": str(ROOT)}

    def network(self) -> AbstractContextManager[None]:
        """Return a context in which this thread and its children can reach the API server, MinIO, the nodes and the pods."""
        return linux.network_of(self.pid)

    def run(
        self, *command: str | Path, stdin: str = "", check: bool = True, limit_s: float = LIMIT_S
    ) -> subprocess.CompletedProcess[str]:
        """Run a program in the cluster's network, with kubectl and helm in its PATH."""
        with self.network():
            process = subprocess.run(
                command, env=self.environment, input=stdin, capture_output=True, text=True, timeout=limit_s, check=False
            )
        assert not check or process.returncode == 0, (
            f"{command} exited with {process.returncode}:\n{process.stdout}{process.stderr}"
        )
        return process

    def spawn(self, name: str, *command: str | Path) -> None:
        """Start a program that runs until the cluster stops. Its output goes to NAME.log, and NAME.ended appears if
        it exits.
        """
        enter = ("nsenter", f"--target={self.pid}", "--net", "--mount", "--pid", "setsid", "--fork")
        command = ("sh", "-c", '"$@"; touch "$0"', self.directory / f"{name}.ended", *command)
        with (self.directory / f"{name}.log").open("a") as log:
            subprocess.run(
                [*enter, *command], env=self.environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log, check=True
            )
