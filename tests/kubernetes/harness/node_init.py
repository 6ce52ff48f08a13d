"""The first process of a node: `python -m tests.kubernetes.harness.node_init DIRECTORY`, in new namespaces.

It gives the node its own mounts and control groups, and keeps the programs of services.json running.
"""

from __future__ import annotations

import json
import os
import socket
import sys
import time
from pathlib import Path
from typing import Final

from tests.kubernetes.harness import linux

#: A kubelet would set these for the whole machine, unless they already appear to have these values.
_SYSCTLS: Final = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/keys/root_maxbytes": 25_000_000,
}


def _own_cgroups(name: str) -> None:
    hierarchies = linux.cgroup_hierarchies()
    linux.enter_cgroup(name)
    linux.unshare(linux.NEW_CGROUP)
    if hierarchies[0].kind == "cgroup2":
        linux.detach(linux.CGROUPS)
        linux.mount("cgroup2", linux.CGROUPS, "cgroup2")
        (linux.CGROUPS / "init").mkdir(exist_ok=True)
        (linux.CGROUPS / "init/cgroup.procs").write_text("0")
        linux.delegate_controllers(linux.CGROUPS)
        return
    for mount in linux.mounts():
        if mount.kind in ("cgroup", "cgroup2") and mount.point.parent == linux.CGROUPS:
            linux.detach(mount.point)
    for mount in hierarchies:
        options = [option for option in mount.options.split(",") if not option.startswith(("rw", "ro", "release_agent"))]
        linux.mount("cgroup", mount.point, "cgroup", options=",".join(options))


def _own_mounts(directory: Path) -> None:
    linux.mount("proc", "/proc", "proc")
    linux.mount("tmpfs", "/run", "tmpfs")
    for kind in ("proc", "sysfs"):  # a user namespace may mount these only if the node has a copy with nothing mounted on it
        Path("/run", kind).mkdir()
        linux.mount(kind, f"/run/{kind}", kind)
    for name, value in _SYSCTLS.items():
        copy = Path("/run", name.replace("/", "."))
        copy.write_text(f"{value}\n")
        linux.mount(copy, f"/proc/sys/{name}", flags=linux.BIND)
    for name in ("var/lib", "var/log", "var/cache"):
        (directory / name).mkdir(parents=True, exist_ok=True)
        linux.mount(directory / name, f"/{name}", flags=linux.BIND)
    linux.mount("none", "/", flags=linux.RECURSIVE | linux.SHARED)  # last, or each mount below a bind would appear twice


def _start(command: list[str]) -> int:
    log = (os.POSIX_SPAWN_OPEN, 1, f"/var/log/{command[0]}.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
    return os.posix_spawnp(command[0], command, os.environ, file_actions=[log, (os.POSIX_SPAWN_DUP2, 1, 2)])


def main(directory: Path) -> None:
    pid = os.readlink("/proc/self")  # the host's PID, because /proc is still the host's
    _own_cgroups(f"{directory.parent.name}-{directory.name}")
    _own_mounts(directory)
    socket.sethostname(directory.name)
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
    (directory / "pid.new").write_text(pid)
    (directory / "pid.new").replace(directory / "pid")
    while "eth0" not in Path("/proc/net/route").read_text():
        time.sleep(0.05)
    running = {_start(command): command for command in json.loads((directory / "services.json").read_text())}
    while True:
        if command := running.pop(os.wait()[0], None):
            time.sleep(0.5)
            running[_start(command)] = command


if __name__ == "__main__":
    main(Path(sys.argv[1]))
