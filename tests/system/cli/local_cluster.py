"""A cluster that is started with `keelfs up` and controlled through the command line."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Any

from keelfs.admin.node import processes
from tests.kit.real.cluster import SUITE_SETTINGS, keelfs
from tests.kit.waiting import wait_for


class LocalCluster:
    """A `keelfs up` cluster whose data, logs and mountpoint are all in `home`."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.directory = home / "c"
        self.mountpoint = home / "mnt"
        self.env = {
            **{name: value for name, value in os.environ.items() if not name.startswith("KEELFS_")},
            **SUITE_SETTINGS,
            "KEELFS_CONFIG": str(self.directory / "keelfs.toml"),
        }

    def run(self, *arguments: object) -> subprocess.CompletedProcess[str]:
        """Run a keelfs command with this cluster's configuration, and assert that it does not crash."""
        env = self.env if (self.directory / "keelfs.toml").exists() else {**self.env, "KEELFS_CONFIG": ""}
        process = keelfs(*arguments, env=env, check=False)
        assert "Traceback" not in process.stderr, process.stderr
        assert "this is a bug" not in process.stderr, process.stderr
        return process

    def ok(self, *arguments: object) -> str:
        """Run a command that must succeed, and return its stdout."""
        process = self.run(*arguments)
        assert process.returncode == 0, f"{arguments}: exit {process.returncode}\n{process.stdout}{process.stderr}{self.logs()}"
        return process.stdout

    def refused(self, code: int, expected: str, *arguments: object) -> None:
        """Run a command that must fail with the exit code `code` and with `expected` in its error message."""
        process = self.run(*arguments)
        message = " ".join(process.stderr.split())
        assert process.returncode == code, f"{arguments}: exit {process.returncode}\n{message}"
        assert expected in message

    def json(self, *arguments: object) -> Any:
        return json.loads(self.run(*arguments, "--json").stdout)

    def up(self, count: int, *options: object) -> str:
        """Start a cluster of `count` nodes in the background, and return its URL."""
        return self.ok("up", "-d", "--nodes", count, self.directory, *options).strip()

    def status(self) -> dict[str, Any]:
        status: dict[str, Any] = self.json("status")
        return status

    def health(self) -> int:
        """Return the exit code of `keelfs status --check`."""
        return self.run("status", "--check").returncode

    def await_health(self, code: int) -> None:
        wait_for(lambda: self.health() == code, f"health {code}")

    def leader(self) -> str:
        """Wait for a leader, and return its name."""
        wait_for(lambda: self.status()["leader"], "a leader")
        return str(self.status()["leader"])

    def data(self, name: str) -> Path:
        return self.directory / name

    def kill(self, name: str) -> None:
        """Kill a node with SIGKILL, and wait for it to exit."""
        pid = self.pid(name)
        assert pid is not None
        os.kill(pid, signal.SIGKILL)
        wait_for(lambda: self.pid(name) is None, f"the end of {name}")

    def pid(self, name: str) -> int | None:
        return processes.holder(self.data(name) / "state" / "keelfs.lock")

    def log(self) -> str:
        return (self.directory / "up.log").read_text()

    def logs(self) -> str:
        return "".join(f"\n--- {path}\n{path.read_text()[-1500:]}" for path in sorted(self.home.rglob("*.log")))

    def close(self) -> None:
        """Unmount, and kill all of the cluster's processes, whatever state they are in."""
        subprocess.run(["umount", "-l", self.mountpoint], check=False, capture_output=True)
        locks = [self.directory / "up.lock", *self.home.rglob("keelfs.lock")]
        for lock in locks:
            pid = processes.holder(lock)
            if pid is not None:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        wait_for(lambda: all(processes.holder(lock) is None for lock in locks), "all processes to exit")
