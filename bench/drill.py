"""The drill of recovery.py: three nodes with two Raft groups lose their disks under steady writes, and are restored.

Each group has an encrypted volume, and a junction joins them. Each tenant has a directory with a quota and a schedule of
snapshots, a grant, and a mount with its own certificate. It writes numbered files durably, and replaces the file `head` with
each, so the store also deletes objects. The administrator creates snapshots meanwhile, and holds them.

After a restore, each tenant must find a prefix of its files, with their bytes, modes and attributes, also in each snapshot.
The settings must be the same, and `keelfs fsck --deep` must find nothing. Then the writes go on, until the next loss.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from bench.programs import BenchError, wait_until
from jepsen.founding import TIMEOUT_S, add_groups, found_cluster, make_certificates, start_and_join
from jepsen.programs import KEELFS, Program, start_all
from keelfs.admin.node import groups, local_plan
from keelfs.admin.stores import backup_setup
from keelfs.objects.cipher import new_key
from keelfs.rpc.admin_client import AdminClient
from keelfs.tls.certificates import make_client

_VOLUMES: Final = ("first", "second")  # in the order of their Raft groups
_SIZES: Final = (100, 3000, 20_000, 200_000)
_MODES: Final = (0o644, 0o600, 0o755)
_SNAPSHOT_S: Final = 7.0
_HEAD: Final = "head"
NUMBER: Final = "user.number"


class Loss(NamedTuple):
    """The result of one disk loss and restore.

    `lost_s` is how long before the loss the oldest lost change was acknowledged. `back_s` is the time until all nodes are
    voters and all tenants are mounted again. `files` and `snapshots` count how many were verified.
    """

    lost_s: float
    lost_files: int
    files: int
    snapshots: int
    restore_s: float
    back_s: float


class _Snapshot(NamedTuple):
    """A snapshot that the drill created. Its number of files must be within `counts`."""

    counts: range
    created_s: float


@dataclass(slots=True)
class _Tenant:
    """A tenant and its mount. `acknowledged` holds the time at which each of its files became durable."""

    name: str
    url: str
    path: Path
    mount: Program
    acknowledged: list[float] = field(default_factory=list)
    snapshots: dict[str, _Snapshot] = field(default_factory=dict)


def keelfs(*words: object, env: Mapping[str, str]) -> str:
    """Run a keelfs command with extra environment variables, and return its output. Raises BenchError."""
    command = [sys.executable, *KEELFS, *map(str, words)]
    process = subprocess.run(command, env={**os.environ, **env}, capture_output=True, text=True, check=False)
    if process.returncode:
        raise BenchError(
            f"keelfs {' '.join(command[3:])} ended with {process.returncode}: {(process.stdout + process.stderr)[-1000:]}"
        )
    return process.stdout


def expected_file(tenant: str, number: int) -> tuple[bytes, int, bytes]:
    """Return the deterministic contents, mode and extended attribute of a tenant's numbered file."""
    rng = random.Random(f"{tenant} {number}")
    return rng.randbytes(rng.choice(_SIZES)), rng.choice(_MODES), b"%d" % number


def _write(tenant: _Tenant, rate: float, is_lost: threading.Event) -> None:
    """Write `rate` files per second until `is_lost` is set.

    Paths go through a directory descriptor, so that no file lands in the underlying directory after the unmount.
    """
    directory = os.open(tenant.path, os.O_RDONLY)
    top, due_s = Path(f"/proc/self/fd/{directory}"), time.monotonic()
    try:
        while not is_lost.wait((due_s := due_s + 1 / rate) - time.monotonic()):
            number = len(tenant.acknowledged)
            data, mode, attribute = expected_file(tenant.name, number)
            for name in (_HEAD, str(number)):
                with open(top / ".draft", "wb") as file:
                    file.write(data)
                    os.fchmod(file.fileno(), mode)
                    os.setxattr(file.fileno(), NUMBER, attribute)
                (top / ".draft").rename(top / name)
            os.fsync(directory)
            tenant.acknowledged.append(time.monotonic())
    except OSError:
        if not is_lost.is_set():
            raise
    finally:
        with contextlib.suppress(OSError):
            os.close(directory)


def compare_files(tenant: str, top: Path, counts: range) -> int:
    """Check that `top` holds exactly the tenant's first N files, for some N in `counts`. Return N. Raises BenchError."""
    names = {name for name in os.listdir(top) if not name.startswith(".")}
    count = len(names - {_HEAD})
    expected = {str(number): number for number in range(count)}
    if count or _HEAD in names:  # `head` is replaced just before the next file appears
        expected[_HEAD] = count if os.getxattr(top / _HEAD, NUMBER) == b"%d" % count else count - 1
    if names != expected.keys() or count not in counts:
        raise BenchError(f"{top} has {count} files, which are not the first {counts.start} to {counts.stop - 1}")
    for name, number in expected.items():
        path = top / name
        if (path.read_bytes(), path.stat().st_mode & 0o777, os.getxattr(path, NUMBER)) != expected_file(tenant, number):
            raise BenchError(f"{path} differs from what was written")
    return count


class _Site:
    """The cluster and its tenants. Must be closed."""

    def __init__(self, home: Path, tenants: int) -> None:
        self._home, self._store = home, f"file://{home}/objects"
        self._plan = plan = local_plan.make_cluster(home, 3, len(_VOLUMES))
        self._env = plan.client_env | {"KEELFS_KEY_FILE": str(home / "volumes.key")}
        self._nodes = {node.name: Program(["server", "--data", plan.data(node)], plan.log(node)) for node in plan.nodes}
        self._numbers = itertools.count()
        self.tenants = [self._tenant(f"tenant{index}", _VOLUMES[index % len(_VOLUMES)]) for index in range(tenants)]

    def _tenant(self, name: str, volume: str) -> _Tenant:
        url, path, certs = f"{self._url(volume)}/{name}", self._home / name, self._plan.certs
        path.mkdir()
        tls_env = {"KEELFS_TLS_CERT": f"{certs}/{name}.crt", "KEELFS_TLS_KEY": f"{certs}/{name}.key"}
        mount = Program(["mount", url, path, "--cache-dir", f"{path}.cache"], Path(f"{path}.log"), env=self._env | tls_env)
        return _Tenant(name, url, path, mount)

    def _url(self, volume: str) -> str:
        return f"keel://{self._plan.authority}/{volume}"

    def _keelfs(self, *words: object) -> str:
        return keelfs(*words, env=self._env)

    def _connect(self, address: str) -> contextlib.closing[AdminClient]:
        return contextlib.closing(AdminClient(address, tls=self._plan.client_tls))

    @contextlib.contextmanager
    def _whole_tree(self) -> Iterator[Path]:
        top = self._home / "all"
        top.mkdir(exist_ok=True)
        mount = Program(
            ["mount", self._url(_VOLUMES[0]), top, "--cache-dir", f"{top}.cache"], Path(f"{top}.log"), env=self._env
        )
        mount.start()
        try:
            yield top
        finally:
            mount.stop()

    def _tenant_directory(self, top: Path, tenant: _Tenant) -> Path:
        """Return the tenant's directory below `top`, a mount of the whole tree."""
        return top / tenant.url.removeprefix(self._url("")).removeprefix(f"{_VOLUMES[0]}/")

    def start(self) -> None:
        plan = self._plan
        make_certificates(plan.certs, plan.nodes)
        found_cluster(plan, self._nodes, self._connect)
        self._keelfs("volume", "key", "create", self._env["KEELFS_KEY_FILE"])
        (self._home / "objects").mkdir()
        with self._connect(plan.nodes[0].admin) as client:
            add_groups(client, len(_VOLUMES))
            backup_setup.save_key(key := new_key(), self._home / "recovery.key")
            client.set_backups(self._store, key)
        for group, volume in enumerate(_VOLUMES, 1):
            self._keelfs("format", self._url(volume), "--store", self._store, "--group", group, "--trash-days", 0)
        self._keelfs("volume", "attach", _VOLUMES[1], self._url("/".join(_VOLUMES)))
        with self._whole_tree() as top:
            for tenant in self.tenants:
                self._tenant_directory(top, tenant).mkdir()
        for tenant in self.tenants:
            make_client(plan.certs, tenant.name)
            self._keelfs("grant", "add", tenant.name, tenant.url)
            self._keelfs("quota", "set", tenant.url, "--bytes", "100GiB")
            self._keelfs("snapshot", "schedule", tenant.url, "--daily", 7)
        start_all([tenant.mount for tenant in self.tenants])

    def settings(self) -> list[object]:
        """Return the grants, quotas, schedules and volume settings, which a restore must preserve."""
        settings: list[object] = [self._keelfs("grant", "list", self._plan.authority, "--json")]
        for tenant in self.tenants:
            settings.append(json.loads(self._keelfs("quota", "get", tenant.url, "--json"))["limits"])
            settings.append(self._keelfs("snapshot", "schedule", tenant.url))
        with self._connect(self._plan.nodes[0].admin) as client:
            return [*settings, *((volume.name, volume.group, json.loads(volume.settings_json)) for volume in client.volumes())]

    def take_snapshot(self) -> None:
        number = next(self._numbers)
        tenant, name = self.tenants[number % len(self.tenants)], f"drill{number}"
        before = len(tenant.acknowledged)
        self._keelfs("snapshot", "create", tenant.url, name)
        counts = range(before, len(tenant.acknowledged) + 2)
        self._keelfs("snapshot", "hold", tenant.url, name, "drill")
        tenant.snapshots[name] = _Snapshot(counts, time.monotonic())

    def kill(self) -> float:
        """Kill all servers and mounts. Returns the time at which the servers died."""
        plan = self._plan
        group_pids = [pid for node in plan.nodes for pid in local_plan.group_servers(plan.data(node)).values()]
        for node in self._nodes.values():
            node.send_signal(signal.SIGKILL)
        for pid in group_pids:
            os.kill(pid, signal.SIGKILL)
        killed_s = time.monotonic()
        for tenant in self.tenants:
            tenant.mount.send_signal(signal.SIGKILL)
        for tenant, flag in itertools.product(self.tenants, ("-f", "-l")):
            subprocess.run(["umount", flag, tenant.path], check=False, capture_output=True)
        for program in (*self._nodes.values(), *(tenant.mount for tenant in self.tenants)):
            program.wait()
        wait_until(
            lambda: not any(Path(f"/proc/{pid}/cwd").exists() for pid in group_pids),
            "a killed server is still running",
            plan.log(plan.nodes[0]),
        )
        return killed_s

    close = kill

    def restore(self) -> tuple[float, float]:
        """Delete all disks and caches, and restore the cluster. Return the seconds of `backup restore`, and the total."""
        plan, first = self._plan, self._plan.nodes[0]
        for lost in (*map(plan.data, plan.nodes), *self._home.glob("*.cache")):
            shutil.rmtree(lost)
        began_s = time.monotonic()
        node = ("--name", first.name, "--listen", first.listen, "--certs", plan.certs)
        self._keelfs(
            "backup", "restore", self._store, "--recovery-key", self._home / "recovery.key", "--data", plan.data(first), *node
        )
        restore_s = time.monotonic() - began_s
        start_and_join(plan, self._nodes, self._connect)
        with self._connect(first.admin) as client:
            groups.await_nodes(client, TIMEOUT_S, lambda text: None)
        start_all([tenant.mount for tenant in self.tenants])
        return restore_s, time.monotonic() - began_s

    def compare(self) -> tuple[list[float], int]:
        """Verify all files and snapshots, and stop tracking the lost ones.

        Return the times at which the lost changes were acknowledged, and the number of lost files.
        """
        lost, lost_files = list[float](), 0
        with self._whole_tree() as top:
            for tenant in self.tenants:
                count = compare_files(tenant.name, tenant.path, range(len(tenant.acknowledged) + 2))
                lost += tenant.acknowledged[count:]
                lost_files += len(tenant.acknowledged[count:])
                # The last file may have survived although it was never acknowledged.
                tenant.acknowledged[count:] = [time.monotonic()] * (count - len(tenant.acknowledged))
                holds = {
                    entry["name"]: entry["holds"]
                    for entry in json.loads(self._keelfs("snapshot", "list", tenant.url, "--json"))
                }
                for name, snapshot in list(tenant.snapshots.items()):
                    if name in holds:
                        compare_files(tenant.name, self._tenant_directory(top, tenant) / ".snapshots" / name, snapshot.counts)
                    if holds.get(name) != ["drill"]:
                        lost.append(tenant.snapshots.pop(name).created_s)
        self._keelfs("fsck", "--deep", f"keel://{self._plan.authority}")
        return lost, lost_files


def _work_until_loss(site: _Site, rate: float, seconds: float) -> float:
    """Run the workload, kill the site, and return the time of the kill.

    A random delay varies the age of the last log upload.
    """
    is_lost, until_s = threading.Event(), time.monotonic() + seconds
    with ThreadPoolExecutor(len(site.tenants), "writer") as pool:
        writers = [pool.submit(_write, tenant, rate, is_lost) for tenant in site.tenants]
        try:
            while time.monotonic() < until_s:
                time.sleep(max(min(_SNAPSHOT_S, until_s - time.monotonic()), 0))
                site.take_snapshot()
            time.sleep(random.uniform(0, 3))
        finally:
            is_lost.set()
            killed_s = site.kill()
        for writer in writers:
            writer.result()
    return killed_s


def measure(home: Path, tenants: int, rate: float, seconds: float, losses: int) -> list[Loss]:
    """Run the drill `losses` times. Raises BenchError if restored data differs, and may raise HarnessError or ClientError."""
    results = []
    with contextlib.closing(_Site(home, tenants)) as site:
        site.start()
        settings = site.settings()
        for _ in range(losses):
            killed_s = _work_until_loss(site, rate, seconds)
            times = site.restore()
            lost, lost_files = site.compare()
            if (restored_settings := site.settings()) != settings:
                raise BenchError(f"the settings were {settings}, and are {restored_settings}")
            counts = (
                sum(len(tenant.acknowledged) for tenant in site.tenants),
                sum(len(tenant.snapshots) for tenant in site.tenants),
            )
            results.append(Loss(killed_s - min([killed_s, *lost]), lost_files, *counts, *times))
    return results


def table(losses: Sequence[Loss]) -> str:
    head = "| loss | seconds lost | files lost | compared: files | snapshots | `backup restore` | until all is back |"
    lines = [head, "|---" * 7 + "|"]
    for number, loss in enumerate(losses, 1):
        counts = f"{loss.lost_files:,} | {loss.files:,} | {loss.snapshots}"
        lines.append(f"| {number} | {loss.lost_s:.1f} | {counts} | {loss.restore_s:.1f} s | {loss.back_s:.1f} s |")
    return "\n".join(lines)
