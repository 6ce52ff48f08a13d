"""The file systems that are compared, brought up and down on loopback below one directory, all on the same disk.

KeelFS and JuiceFS store their data in a directory, in s3_server.py or in a given S3 server. Both have a trash and ACLs.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple, Self
from unittest import mock

from bench import colleague, headline
from bench.nodes import ThreeNodes
from bench.processes import match_priority, with_descendants
from bench.programs import BenchError, is_listening, run, spawn, stop, wait_until
from keelfs.admin.node import local_plan
from keelfs.admin.node.free_ports import free_ports
from keelfs.admin.node.supervisor import Supervisor
from keelfs.admin.volume.formatting import create_volume
from keelfs.client.volume_url import parse_address
from keelfs.rpc.admin_client import cluster_client

KEELFS, JUICEFS, ETCD = "keelfs", "juicefs", "etcd"
#: JuiceFS on Redis and on etcd, and the column of KeelFS's speed relative to each.
AGAINST: Final = {JUICEFS: headline.REDIS, ETCD: headline.ETCD}
_JUICEFS_MIN: Final = (1, 2)  # the first with ACLs


class Setup(NamedTuple):
    """What all systems of a comparison share."""

    home: Path
    juicefs: str = ""  # the program, if JuiceFS is compared
    version: str = ""  # of that program
    s3: bool = False
    checkout: Path = Path(__file__).resolve().parents[1]  # the KeelFS checkout to measure
    store: str = ""  # host:port of a running S3 server with the bucket `bench`; the environment has its keys
    objects: str = ""  # the directory of KeelFS's objects without S3, if it is not below `home`


def with_juicefs(home: Path, program_path: str) -> Setup:
    """Use the given program, or the one in PATH. Raises BenchError."""
    if not (program := program_path or shutil.which("juicefs")):
        raise BenchError("there is no juicefs in PATH; install it, or give its path with --juicefs")
    version = re.search(r"(\d+)\.(\d+)\.\d+", run([program, "--version"]))
    if version is None or tuple(map(int, version.groups())) < _JUICEFS_MIN:
        raise BenchError(f"{program} is not JuiceFS 1.2 or later; give such a program with --juicefs")
    if shutil.which("redis-server") is None:
        raise BenchError("JuiceFS needs redis-server: apt-get install redis-server")
    return Setup(home, program, version[0])


def port_of(address: str) -> int:
    return parse_address(address).port


class System(ABC):
    mount_options: tuple[str, ...] = ()  # of every mount

    def __init__(self, name: str, setup: Setup) -> None:
        self.name = name
        self.home = setup.home / f"mounted-{name}"
        self.mount = self.home / "mnt"
        self.server_pids: list[int] = []  # of the metadata servers
        self.client_ports: list[int] = []  # where those serve mounts
        self.peer_ports: list[int] = []  # and each other
        self.mount_pids: dict[Path, int] = {}  # without their children
        self._setup = setup
        self._pids: list[int] = []
        self._mounts: list[Path] = []
        self._s3 = setup.store  # host:port
        self._started = contextlib.ExitStack()

    def start(self) -> None:
        if self.home.exists():
            raise BenchError(f"{self.home} belongs to another run; if that has ended, remove the directory")
        self.mount.mkdir(parents=True)
        self._setup.home.chmod(0o755)  # a temporary directory is private
        self._started.callback(shutil.rmtree, self.home, ignore_errors=True)
        if self._setup.s3:
            os.environ.update(AWS_ACCESS_KEY_ID="bench", AWS_SECRET_ACCESS_KEY="bench", AWS_EC2_METADATA_DISABLED="true")
            (port,) = free_ports(1, 1)
            self._spawn("s3", [sys.executable, "-m", "bench.s3_server", str(port)], lambda: is_listening(port))
            self._s3 = f"127.0.0.1:{port}"
        self._start()

    def started(self, stack: contextlib.ExitStack) -> Self:
        """Start the system, and run it until `stack` closes."""
        stack.callback(self.stop)
        self.start()
        return self

    @abstractmethod
    def _start(self) -> None: ...

    def stop(self) -> None:
        self._started.close()

    @contextlib.contextmanager
    def scope(self) -> Iterator[None]:
        """At the end of this block, unmount the mounts that were added in it, and delete their caches."""
        outer = self._started, [*self._pids], [*self._mounts]
        try:
            with contextlib.ExitStack() as self._started:
                yield
        finally:
            self._started, self._pids, self._mounts = outer

    def pids(self) -> list[int]:
        """The system's own processes, for CPU accounting. The S3 server is not among them."""
        return self._pids

    def barrier(self) -> None:
        """Return when the mounts have finished the work that they do in the background."""
        for mount in self._mounts or [self.mount]:
            fd = os.open(mount, os.O_RDONLY)
            try:
                os.fsync(fd)
            finally:
                os.close(fd)

    def _spawn(self, name: str, command: list[str], is_ready: Callable[[], bool]) -> subprocess.Popen[bytes]:
        log = self.home / f"{name}.log"
        child = spawn(command, log)
        self._started.callback(stop, [child])
        wait_until(is_ready, f"{name} of {self.name} did not start", log)
        return child

    def _mount(self, path: Path, command: list[str]) -> None:
        path.mkdir(exist_ok=True)
        self._started.callback(shutil.rmtree, f"{path}.cache", ignore_errors=True)
        child = self._spawn(path.name, [*command, str(path)], path.is_mount)
        self._started.callback(run, ["umount", "-l", str(path)])
        self._pids += with_descendants(child.pid)  # a current JuiceFS serves from a child process
        self._mounts.append(path)
        self.mount_pids[path] = child.pid
        self._started.callback(self.mount_pids.pop, path)


class Local(System):
    def _start(self) -> None:
        colleague.share(self.mount)

    def barrier(self) -> None:
        run(["sync", "--file-system", str(self.mount)])


class KeelFS(System):
    mount_module = "keelfs"  # runs the command `mount`
    _address = ""

    def _start(self) -> None:
        self._start_volume()
        colleague.share(self.add_mount(self.mount.name))

    def _start_volume(self) -> None:
        with mock.patch.dict(os.environ, PYTHONPATH=str(self._setup.checkout)):
            self._address = self._start_servers()
        self.server_pids = [*self._pids]
        self.add_volume("bench")

    def url(self, where: str) -> str:
        """Return the URL of `where`, which is a volume's name, optionally followed by a path."""
        return f"keel://{self._address}/{where}"

    def add_volume(self, name: str) -> None:
        directory = self._setup.objects or self.home / "objects"
        store = f"s3://bench?endpoint=http://{self._s3}" if self._s3 else f"file://{directory}"
        with cluster_client(self.url(name), "") as client:
            create_volume(client, name, {"store": store, "trash_days": 1, "backup_interval_s": 0})

    def _start_servers(self) -> str:
        """Start the servers, and return the leader's address."""
        server = Supervisor(local_plan.plan(self.home), None, print)
        self._started.callback(server.stop)
        server.start_servers()
        self._pids += server.pids()
        return server.plan.authority

    def add_mount(self, name: str, *options: str, where: str = "bench") -> Path:
        """Mount until the system stops, or its `scope` ends."""
        path = self.home / name
        keelfs = ["env", f"PYTHONPATH={self._setup.checkout}", sys.executable, "-P", "-m", self.mount_module]
        self._mount(path, [*keelfs, "mount", "--cache-dir", f"{path}.cache", *self.mount_options, *options, self.url(where)])
        return path


class KeelFS3(KeelFS):
    def _start_servers(self) -> str:
        self.nodes = nodes = ThreeNodes(self.home)
        self._started.callback(nodes.stop)
        nodes.start()
        self._pids += nodes.pids().values()
        self.client_ports = [port_of(node.listen) for node in nodes.plan.nodes]
        self.peer_ports = [port_of(node.peer) for node in nodes.plan.nodes]
        return nodes.address()


class JuiceFS(System):
    mount_options: tuple[str, ...] = ("--cache-size=4096",)

    def __init__(self, name: str, setup: Setup, appendfsync: str = "everysec") -> None:
        """`appendfsync` is the Redis setting that controls when its log is synced."""
        super().__init__(name, setup)
        self._appendfsync = appendfsync
        self.meta = ""

    def _start(self) -> None:
        self.meta = self._start_servers()
        self.server_pids = [*self._pids]
        store = ["--storage", "file", "--bucket", f"{self.home}/objects/"]
        if self._s3:
            store = ["--storage", "minio", "--bucket", f"http://{self._s3}/bench"]
            store += ["--access-key", os.environ["AWS_ACCESS_KEY_ID"], "--secret-key", os.environ["AWS_SECRET_ACCESS_KEY"]]
        run([self._setup.juicefs, "format", *store, "--enable-acl", "--trash-days=1", self.meta, self.name])
        colleague.share(self.add_mount(self.mount.name))

    def add_mount(self, name: str) -> Path:
        """Mount until the system stops, or its `scope` ends."""
        path = self.home / name
        options = self.client_options(Path(f"{path}.cache"))
        self._mount(path, [self._setup.juicefs, "mount", "--no-syslog", *options, *self.mount_options, self.meta])
        match_priority(self.mount_pids[path])
        return path

    def stop(self) -> None:
        # The volume is thrown away, and a mount can take long to end by itself.
        for pid in self.mount_pids.values():
            os.killpg(pid, signal.SIGKILL)
        super().stop()

    def client_options(self, cache: Path) -> list[str]:
        """The options of a mount or a gateway."""
        quiet = ["--no-usage-report", "--metrics", "127.0.0.1:0", "--backup-meta", "0"]
        return [*quiet, "--cache-dir", str(cache), "--free-space-ratio", "0.01"]

    def _start_servers(self) -> str:
        """Start the database, and return its URL."""
        (port,) = free_ports(1, 1)
        command = ["redis-server", "--port", str(port), "--bind", "127.0.0.1", "--dir", str(self.home), "--save", ""]
        command += ["--appendonly", "yes", "--appendfsync", self._appendfsync]
        self._pids.append(self._spawn("redis", command, lambda: is_listening(port)).pid)
        self.client_ports = [port]
        return f"redis://127.0.0.1:{port}/1"


class JuiceFSOnEtcd(JuiceFS):
    """Its metadata is replicated like that of KeelFS3: a change is on the disks of two of three nodes."""

    def _start_servers(self) -> str:
        self.client_ports = free_ports(3, 2)
        self.peer_ports = [port + 1 for port in self.client_ports]
        cluster = ",".join(f"etcd{port}=http://127.0.0.1:{port + 1}" for port in self.client_ports)
        for port in self.client_ports:
            clients, peers = (f"http://127.0.0.1:{number}" for number in (port, port + 1))
            command = ["etcd", f"--name=etcd{port}", f"--data-dir={self.home}/etcd{port}", f"--initial-cluster={cluster}"]
            command += [f"--listen-client-urls={clients}", f"--advertise-client-urls={clients}"]
            command += [f"--listen-peer-urls={peers}", f"--initial-advertise-peer-urls={peers}"]
            self._pids.append(self._spawn(f"etcd{port}", command, partial(is_listening, port)).pid)
        return f"etcd://{','.join(f'127.0.0.1:{port}' for port in self.client_ports)}/juicefs"


def juicefs_on(name: str, setup: Setup) -> JuiceFS:
    """Return the system for a key of AGAINST."""
    return (JuiceFSOnEtcd if name == ETCD else JuiceFS)(name, setup)
