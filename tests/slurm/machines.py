"""A Slurm site in namespaces, as docs/guides/slurm.md expects: a login node and two compute nodes, which share no files.

The login node also runs the controller, the metadata server and MinIO.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests.kit.real import debian, programs
from tests.kit.repository import ROOT

HERE: Final = Path(__file__).parent
ADDRESSES: Final = {"login": "10.0.0.1", "gpu1": "10.0.0.11", "gpu2": "10.0.0.12"}
USERS: Final = ("alice", "bob", "carol")
S3: Final = "http://10.0.0.1:9000"
#: The environment of the administrator's shell.
ADMIN: Final = """export KEELFS_TLS_CERT=/root/certs/admin.crt KEELFS_TLS_KEY=/root/certs/admin.key
export KEELFS_TLS_CA=/etc/keelfs/ca.crt AWS_ACCESS_KEY_ID=minioadmin AWS_SECRET_ACCESS_KEY=minioadmin
"""
LIMIT_S: Final = 180

_NAMESPACES: Final = ("--net", "--mount", "--pid", "--uts", "--ipc")
_FREEZER: Final = Path("/sys/fs/cgroup/freezer")
_SERVICES: Final = f"""
minio server --address :9000 /run/minio >/var/log/minio.log 2>&1 &
keelfs cluster certs make certs --nodes n1 --host 10.0.0.1 --clients admin,mounts
cp certs/ca.crt certs/n1.* /etc/keelfs
keelfs cluster init --data /var/lib/keelfs/n1 --name n1 --listen 10.0.0.1:7420 --certs /etc/keelfs
{ADMIN}
keelfs server --data /var/lib/keelfs/n1 >/var/log/server.log 2>&1 &
until grep -q API: /var/log/minio.log && keelfs status --check 10.0.0.1; do sleep 0.5; done
"""


@dataclass(frozen=True)
class Machine:
    """A machine made of namespaces. `pid` is its init process, and `path` the value of PATH for its scripts."""

    pid: int
    path: str

    def output(self, script: str, user: str = "root") -> str:
        """Run a script in the user's home directory, and return what it has printed, even if it fails."""
        return self._start(script, user)[1]

    def run(self, script: str, user: str = "root") -> str:
        """Run a script in the user's home directory, assert that it succeeds, and return its stripped output."""
        code, output = self._start(script, user)
        assert code == 0, f"{script}\nfailed with:\n{output}"
        return output.strip()

    def _start(self, script: str, user: str) -> tuple[int, str]:
        enter = ["nsenter", f"--target={self.pid}", *_NAMESPACES, "timeout", "--verbose", str(LIMIT_S)]
        become = ["setpriv", f"--reuid={user}", f"--regid={user}", "--init-groups", "--reset-env"]
        shell = ["env", f"PATH={self.path}", "LANG=C.UTF-8", "bash", "-ec", f"umask 022; cd\n{script}"]
        with tempfile.TemporaryFile("a+") as output:  # a daemon would keep a pipe open
            process = subprocess.run(
                [*enter, *become, *shell], stdin=subprocess.DEVNULL, stdout=output, stderr=output, check=False
            )
            output.seek(0)
            return process.returncode, output.read()

    def file(self, path: str) -> Path:
        """Return the path through which the test can access a file of this machine."""
        return Path(f"/proc/{self.pid}/root{path}")


@contextlib.contextmanager
def _cgroup() -> Iterator[str]:
    """Yield a cgroup in which Slurm tracks the processes of jobs. Yields "" with cgroup v2, for which Slurm needs systemd."""
    if not (_FREEZER / "tasks").exists():
        yield ""
        return
    top = tempfile.mkdtemp(prefix="keelfs-slurm-", dir=_FREEZER)
    try:
        yield top
    finally:
        for group, _, _ in os.walk(top, topdown=False):
            os.rmdir(group)


@contextlib.contextmanager
def _booted(name: str, folder: Path) -> Iterator[Machine]:
    tools = programs.for_slurm()
    visible = sorted({str(ROOT), str(tools), sys.prefix, sys.base_prefix} - {"/usr", "/usr/local"})
    with _cgroup() as cgroup:
        command = ["unshare", *_NAMESPACES, "--kill-child", "bash", HERE / "boot.sh", name, folder, cgroup, *visible]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True) as outer:
            assert outer.stdout.readline() == b"ready\n", f"{name} has not booted"
            pid = int(debian.run("pgrep", "--parent", str(outer.pid)))
            machine = Machine(pid, f"{sys.prefix}/bin:/usr/sbin:/usr/bin:/sbin:/bin:{tools}/bin")
            tracking = f"ProctrackType=proctrack/{'cgroup' if cgroup else 'linuxproc'}\n"
            machine.file("/etc/slurm/slurm.conf").write_text((HERE / "slurm.conf").read_text() + tracking)
            yield machine


def _install(machine: Machine, address: str, munge_key: str) -> None:
    hosts = "".join(f"{ip} {name}\n" for name, ip in {"localhost": "127.0.0.1", **ADDRESSES}.items())
    machine.run(f"""
        ip address add {address}/24 dev eth0; ip link set eth0 up
        echo '{hosts}' >/etc/hosts; : >/etc/fstab
        rm -rf /opt/keelfs /sbin/mount.keelfs; mkdir /opt/keelfs; ln -s {sys.prefix} /opt/keelfs/.venv
        sed -i -E '/^({"|".join(USERS)}|speech):/d' /etc/passwd /etc/group
        echo speech:x:52000:{",".join(USERS)} >>/etc/group
        id=52000
        for user in {" ".join(USERS)}; do
          id=$((id + 1))
          echo $user:x:$id:$id::/shared/home/$user:/bin/bash >>/etc/passwd; echo $user:x:$id: >>/etc/group
        done
        echo CgroupPlugin=cgroup/v1 >/etc/slurm/cgroup.conf
        mkdir /run/munge /run/ganesha; (umask 077; echo {munge_key} >/run/munge/key)
        munged --force --key-file=/run/munge/key --log-file=/var/log/munged.log
    """)


@contextlib.contextmanager
def started(folder: Path) -> Iterator[dict[str, Machine]]:
    """Boot the machines, and start Slurm and a KeelFS cluster without volumes. Their logs stay in the folder."""
    with contextlib.ExitStack() as stack:
        machines = {name: stack.enter_context(_booted(name, folder / name)) for name in ADDRESSES}
        login, munge_key = machines["login"], secrets.token_hex(32)
        login.run("ip link add eth0 type bridge")
        for name, machine in machines.items():
            if machine is not login:
                cable = f"ip link add {name} up master eth0 type veth peer eth0 netns {machine.pid}"
                debian.run("nsenter", f"--target={login.pid}", "--net", *cable.split())
            _install(machine, ADDRESSES[name], munge_key)
            machine.run("slurmctld" if machine is login else "slurmd")
        login.run(_SERVICES)
        certificates = [login.file(f"/root/certs/{name}") for name in ("ca.crt", "mounts.crt", "mounts.key")]
        for machine in machines.values():
            debian.run("cp", "-p", *certificates, machine.file("/etc/keelfs"))
        yield machines
