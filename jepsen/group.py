"""The cache group of a run. Its members are the mounts, and two processes of `keelfs client cache` with a disk each.

Faults hit these two, so the programs on the mounts must not notice them.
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
    """`members` and `disks`: by host. `key_file`: None unless the volume is encrypted."""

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
        """With little memory, most reads need the group."""
        return ["--cache-group", _NAME, "--buffer-size", "16MiB", *(["--key-file", self.key_file] if self.key_file else [])]

    def _cache(self, host: str, module: Sequence[str] = KEELFS) -> Program:
        return self._member(host, ["client", "cache", self.url], module)

    def _member(self, host: str, words: Sequence[object], module: Sequence[str] = KEELFS) -> Program:
        options = ["--cache-group", _NAME, "--group-weight", 2, "--cache-dir", self.disks[host].place, "--cache-size", "256MiB"]
        return Program(
            [*words, *options], self.home / f"{host}.log", prefix=self._lab.prefix(host), module=module, env=self._env
        )

    def start(self) -> None:
        """After the volume was created, and before it is mounted. Raises HarnessError."""
        for disk in self.disks.values():
            disk.make()
        if self.key_file:
            self.keelfs("volume", "key", "create", self.key_file)
            self.keelfs("volume", "key", "enable", self.url, "--key-file", self.key_file)
        start_all(self.members.values())

    def keelfs(self, *words: object) -> str:
        """Run a command to its end; its output. Raises ProgramError."""
        command, env = [sys.executable, *KEELFS, *map(str, words)], os.environ | self._env
        done = subprocess.run(command, env=env, capture_output=True, text=True, check=False, timeout=_COMMAND_S)
        if done.returncode:
            raise ProgramError(f"keelfs {' '.join(map(str, words))}: {done.stderr}")
        return done.stdout

    def forge(self, host: str, kind: str) -> None:
        """Until `mend`, a forger (forger.py) takes the member's place."""
        self._replace(host, self._cache(host, ("-m", "jepsen.forger", kind)))

    def mount_with_key(self, host: str, key_file: Path) -> None:
        """Until `mend`, a mount without programs takes the member's place."""
        mountpoint = self.home / "mounts" / host
        mountpoint.mkdir(exist_ok=True)
        self._replace(host, self._member(host, ["mount", self.url, mountpoint, "--key-file", key_file]))

    def _replace(self, host: str, other: Program) -> None:
        self.members[host].stop()
        self.members[host] = other
        other.start()

    def blocks(self, host: str) -> set[Path]:
        """The files in the cache of a member or a mount. Their names change while this looks."""
        walk = os.walk(self.home / f"{host}.cache")
        return {
            self.home / folder / name for folder, _, names in walk if "/chunks/" in folder for name in names if name[0] != "."
        }

    def mend(self) -> None:
        for host, honest in self._honest.items():
            self.disks[host].empty()
            if self.members[host] is not honest:
                self.members[host].stop()
                self.members[host] = honest
            honest.tell(signal.SIGCONT)
        start_all([member for member in self.members.values() if not member.runs])

    def stop(self) -> None:
        for member in self.members.values():
            member.tell(signal.SIGKILL)  # a mount among them ends with the janitor's unmount
