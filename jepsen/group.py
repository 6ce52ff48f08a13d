"""The cache group of a run. Its members are the mounts, and two processes of `keelfs client cache` with a disk each.

Faults target these two processes, and must be invisible to the programs on the mounts.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from jepsen.disk import Disk
from jepsen.network import Lab
from jepsen.programs import KEELFS, Program, ProgramError, start_all
from keelfs.admin.node.local_plan import LocalPlan

HOSTS: Final = ("cache1", "cache2")
#: Small, so that a run moves many blocks, and large enough for members to relay them.
BLOCK_BYTES: Final = 512 << 10
_NAME: Final = "jepsen"
_COMMAND_S: Final = 60.0


class Group:
    """A run's cache group. `members` and `disks` are keyed by host. `key_file` is None unless the volume is encrypted."""

    def __init__(self, home: Path, lab: Lab, plan: LocalPlan, *, encrypted: bool) -> None:
        self.home = home
        self.url = plan.url
        self.key_file = home / "volume.key" if encrypted else None
        self._lab = lab
        self._env = plan.client_env
        self.disks = {host: Disk(home / f"{host}.cache") for host in HOSTS}
        self.members = {host: self._cache(host) for host in HOSTS}
        self._honest = dict(self.members)

    @property
    def mount_options(self) -> list[object]:
        """The options that make a mount join the group. Its buffer is small, so that most reads go to the group."""
        return ["--cache-group", _NAME, "--buffer-size", "16MiB", *(["--key-file", self.key_file] if self.key_file else [])]

    def _cache(self, host: str, module: Sequence[str] = KEELFS) -> Program:
        return self._member(host, ["client", "cache", self.url], module)

    def _member(self, host: str, arguments: Sequence[object], module: Sequence[str] = KEELFS) -> Program:
        options = ["--cache-group", _NAME, "--group-weight", 2, "--cache-dir", self.disks[host].place, "--cache-size", "256MiB"]
        return Program(
            [*arguments, *options], self.home / f"{host}.log", prefix=self._lab.prefix(host), module=module, env=self._env
        )

    def start(self) -> None:
        """Start the members. Call this after the volume is created and before it is mounted. Raises HarnessError."""
        for disk in self.disks.values():
            disk.make()
        if self.key_file:
            self.keelfs("volume", "key", "create", self.key_file)
            self.keelfs("volume", "key", "enable", self.url, "--key-file", self.key_file)
        start_all(self.members.values())

    def keelfs(self, *arguments: object) -> str:
        """Run a `keelfs` command and return its output. Raises ProgramError."""
        command, env = [sys.executable, *KEELFS, *map(str, arguments)], os.environ | self._env
        process = subprocess.run(command, env=env, capture_output=True, text=True, check=False, timeout=_COMMAND_S)
        if process.returncode:
            raise ProgramError(f"keelfs {' '.join(map(str, arguments))}: {process.stderr}")
        return process.stdout

    def forge(self, host: str, kind: str) -> None:
        """Replace a member with a forger (forger.py) until `heal`."""
        self._replace(host, self._cache(host, ("-m", "jepsen.forger", kind)))

    def mount_with_key(self, host: str, key_file: Path) -> None:
        """Replace a member with an idle mount that uses `key_file`, until `heal`."""
        mountpoint = self.home / "mounts" / host
        mountpoint.mkdir(exist_ok=True)
        self._replace(host, self._member(host, ["mount", self.url, mountpoint, "--key-file", key_file]))

    def _replace(self, host: str, replacement: Program) -> None:
        self.members[host].stop()
        self.members[host] = replacement
        replacement.start()

    def blocks(self, host: str) -> set[Path]:
        """Return the block files in the disk cache of a member or a mount. They may be renamed during the scan."""
        walk = os.walk(self.home / f"{host}.cache")
        return {
            self.home / folder / name for folder, _, names in walk if "/chunks/" in folder for name in names if name[0] != "."
        }

    def heal(self) -> None:
        """Undo all faults: free the disks, and get the original members running again."""
        for host, honest in self._honest.items():
            self.disks[host].empty()
            if self.members[host] is not honest:
                self.members[host].stop()
                self.members[host] = honest
            honest.send_signal(signal.SIGCONT)
        start_all([member for member in self.members.values() if not member.runs])

    def stop(self) -> None:
        for member in self.members.values():
            member.send_signal(signal.SIGKILL)  # if it is a mount, it exits once the janitor unmounts it
