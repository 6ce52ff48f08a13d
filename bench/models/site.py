"""The machines of the experiment, each a network namespace: MinIO behind the link, a metadata server, and hosts with mounts.

MinIO keeps its objects in memory (/dev/shm), so that it does not compete with the caches for the disk.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from bench import colleague
from bench.models import jobs
from bench.models.link import META, ROUND_TRIP_S, STORE, Link, delay_command, queue_packets
from bench.processes import busy_s, cpu_s
from bench.programs import BenchError, run, spawn, stop, wait_until
from jepsen.network import Lab, why_unavailable
from keelfs.tls.certificates import make_missing, make_node

VOLUME: Final = "models"
KEY: Final = "benchmark"  # MinIO's user and password, in a network that nothing else reaches
CACHE_MIB: Final = 10240
_MINIO: Final = "minio-server=2025.01.20.14.49.07"
ENVIRONMENT: Final = {
    **dict.fromkeys(("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "MINIO_ROOT_USER", "MINIO_ROOT_PASSWORD"), KEY),
    "AWS_EC2_METADATA_DISABLED": "true",
    "MINIO_BROWSER": "off",
    "MINIO_UPDATE": "off",
    "MINIO_CI_CD": "on",
    **dict.fromkeys(("no_proxy", "NO_PROXY"), "*"),
}


@dataclass(frozen=True, slots=True)
class Settings:
    home: Path  # for programs that are fetched, and a directory for each run
    mounts: int = 8
    link_mbit: float = 1000
    scale: float = 1.0  # a factor for sizes and counts
    minio: str = ""
    juicefs: str = ""
    mount_options: Sequence[str] = ()  # of every KeelFS mount
    store_round_trip_s: float = ROUND_TRIP_S
    server_round_trip_s: float = 0.0
    checkout: Path = Path(__file__).resolve().parents[2]  # the KeelFS to measure

    @classmethod
    def of(cls, options: argparse.Namespace) -> Settings:
        """Take each setting from the option of the same name, if there is one."""
        return cls(**{name: value for name, value in vars(options).items() if name in cls.__dataclass_fields__})

    def size(self, mib: int) -> int:
        """Scale a file size of `mib` MiB, and return it in bytes, rounded to whole 4 MiB blocks."""
        return max(1, round(mib * self.scale / 4)) * 4 * jobs.MIB


class Timing(NamedTuple):
    seconds: float  # from the common start to the end of the last job
    mean_s: float  # of the jobs
    store_bytes: int  # sent meanwhile


class Site:
    """The running store, metadata server and hosts of an experiment.

    `hosts` are the hosts for mounts. `source` is an uncached mount of VOLUME on the store's host, for preparing files.
    """

    def __init__(self, settings: Settings, home: Path, lab: Lab, stack: contextlib.ExitStack) -> None:
        self.settings = settings
        self.home = home
        self.lab = lab
        self.hosts = [host for host in lab.address if host not in (STORE, META)]
        self._stack = stack
        self._roles: dict[str, list[subprocess.Popen[bytes]]] = defaultdict(list)
        self._logs: dict[Path, Path] = {}  # by mountpoint
        self._path_count = 0
        self._keelfs = ("env", f"PYTHONPATH={settings.checkout}", sys.executable, "-P", "-m", "keelfs")
        self.link = Link(lab)
        self.link.limit(settings.link_mbit)
        self._start_servers()
        self.format(VOLUME)
        (self.source,) = self.mount([STORE], "--cache-size=0")

    def _start_servers(self) -> None:
        os.environ.update(ENVIRONMENT)
        self._start_delay(STORE, self.settings.store_round_trip_s)
        if self.settings.server_round_trip_s:
            queue_packets(self.lab, META, except_from=STORE)
            self._start_delay(META, self.settings.server_round_trip_s)
        certs, address = self.home / "certs", self.lab.address[META]
        make_missing(certs, "admin", ["server"], [address])
        os.environ.update(
            KEELFS_TLS_CA=f"{certs}/ca.crt", KEELFS_TLS_CERT=f"{certs}/admin.crt", KEELFS_TLS_KEY=f"{certs}/admin.key"
        )
        serving = ["server", f"--data={self.home}/meta", f"--listen={address}:7420", "--rehearsal-interval=0s"]
        identity = [f"--tls-ca={certs}/ca.crt", f"--tls-cert={certs}/server.crt", f"--tls-key={certs}/server.key"]
        server = self.start("metadata", META, [*self._keelfs, *serving, *identity])
        self.endpoint, self.objects = self.start_store(9000)
        self.await_port(META, 7421, server)

    def _start_delay(self, host: str, round_trip_s: float) -> None:
        log = self.start("link", host, delay_command(round_trip_s))
        wait_until(lambda: "ready" in log.read_text(), "the link does not start", log)

    def start_store(self, port: int, *, tls: bool = False) -> tuple[str, Path]:
        """Start MinIO. Returns its endpoint and its directory. With `tls`, the cluster's CA signs its certificate."""
        objects = self._stack.enter_context(tempfile.TemporaryDirectory(prefix="keelfs-bench-", dir="/dev/shm"))
        address, certs = self.lab.address[STORE], self.fresh("minio-certs")
        certs.mkdir()
        if tls:
            certificate = make_node(self.home / "certs", certs.name, [address])
            certificate.rename(certs / "public.crt")
            certificate.with_suffix(".key").rename(certs / "private.key")
        command = [find_minio(self.settings), "server", "--quiet", f"--certs-dir={certs}", f"--address=:{port}", objects]
        self.await_port(STORE, port, self.start("store", STORE, command))
        return f"{'https' if tls else 'http'}://{address}:{port}", Path(objects)

    def start(self, role: str, host: str, command: Sequence[str]) -> Path:
        """Run a program on a host until the site or the enclosing `scope` ends. Returns its log."""
        log = self.fresh(f"{role}-{host}").with_suffix(".log")
        child = spawn([*self.lab.prefix(host), *command], log)
        self._roles[role].append(child)
        self._stack.callback(self._roles[role].remove, child)
        self._stack.callback(stop, [child])
        return log

    def await_port(self, host: str, port: int, log: Path) -> None:
        listing = [*self.lab.prefix(host), "ss", "-Hltn", f"sport = :{port}"]
        wait_until(lambda: bool(run(listing)), f"nothing listens on port {port} of {host}", log)

    def fresh(self, name: str) -> Path:
        """A path that was not used before."""
        self._path_count += 1
        return self.home / f"{self._path_count}-{name}"

    @contextlib.contextmanager
    def scope(self) -> Iterator[None]:
        """At the end of this block, stop the programs and mounts that were started in it."""
        outer = self._stack
        try:
            with contextlib.ExitStack() as self._stack:
                yield
        finally:
            self._stack = outer

    def keelfs(self, host: str, *words: object) -> str:
        return run([*self.lab.prefix(host), *self._keelfs, *map(str, words)])

    def url(self, volume: str) -> str:
        return f"keel://{self.lab.address[META]}:7420/{volume}"

    def format(self, volume: str, *options: str, endpoint: str = "") -> None:
        self.keelfs(STORE, "format", self.url(volume), f"--store=s3://keelfs?endpoint={endpoint or self.endpoint}", *options)
        keys = [option for option in options if option.startswith("--key-file")]
        with self.scope():
            colleague.share(*self.mount([STORE], *keys, volume=volume))

    def mount(self, hosts: Sequence[str], *options: str, volume: str = VOLUME, cache: Path | None = None) -> list[Path]:
        """Mount KeelFS on each host, and return the mountpoints. Each mount gets an empty cache unless `cache` is given."""
        command = [
            *self._keelfs,
            "mount",
            f"--cache-size={CACHE_MIB}MiB",
            *self.settings.mount_options,
            *options,
            self.url(volume),
        ]
        return self.mount_with(hosts, lambda cache_dir: [*command, f"--cache-dir={cache_dir}"], cache)

    def mount_with(
        self, hosts: Sequence[str], command: Callable[[Path], Sequence[str]], cache: Path | None = None
    ) -> list[Path]:
        """Run a mount command on each host, and return the mountpoints.

        `command` takes a cache directory, and returns all arguments except the mountpoint.
        """
        logs = {}
        for host in hosts:
            mountpoint, empty_cache = self.fresh(host), self.fresh("cache")
            mountpoint.mkdir()
            self._stack.callback(shutil.rmtree, empty_cache, ignore_errors=True)
            logs[mountpoint] = self.start("mounts", host, [*command(cache or empty_cache), str(mountpoint)])
            self._stack.callback(_unmount, mountpoint)
        for mountpoint, log in logs.items():
            wait_until(mountpoint.is_mount, "a mount does not start", log)
        self._logs |= logs
        return list(logs)

    def await_log(self, mount: Path, words: str) -> None:
        log = self._logs[mount]
        wait_until(lambda: words in log.read_text(errors="replace"), f"a mount does not log {words!r}", log)

    def conditions(self) -> str:
        """Describe the machine, the link and the mounts' options."""
        trip_ms = self.link.round_trip_s(self.hosts[0]) * 1e3
        link = f"a link of {self.settings.link_mbit:g} Mbit/s, round trip {trip_ms:.0f} ms"
        return "; ".join([f"{os.cpu_count()} cores", link, *(f"`{option}`" for option in self.settings.mount_options)])

    def pids(self, role: str) -> list[int]:
        return [child.pid for child in self._roles[role] if child.poll() is None]

    def timed(self, label: str, work: Sequence[jobs.Job]) -> Timing:
        """Run the jobs together, and print where the CPU time went. Dirty pages of earlier steps are written first."""
        run(["sync", "--file-system", str(self.home)])
        sent, before = self.link.sent_bytes(), self._cpu_s()
        spans = jobs.run_in_parallel(work)
        usage = ", ".join(f"{role} {seconds - before[role]:.2f}" for role, seconds in self._cpu_s().items())
        timing = Timing(
            seconds=max(end for _, end in spans) - min(began for began, _ in spans),
            mean_s=sum(end - began for began, end in spans) / len(spans),
            store_bytes=self.link.sent_bytes() - sent,
        )
        print(f"{label}: {timing.seconds:.3f} s, store sent {timing.store_bytes / 1e6:.1f} MB; CPU-s: {usage}", file=sys.stderr)
        return timing

    def _cpu_s(self) -> dict[str, float]:
        return {role: cpu_s(self.pids(role)) for role in self._roles} | {"machine": busy_s()}


def _unmount(mountpoint: Path) -> None:
    with contextlib.suppress(BenchError):  # the mount may never have started
        run(["umount", "-l", str(mountpoint)])


def find_minio(settings: Settings) -> str:
    """Return MinIO's path: from the settings, from PATH, or else installed from conda-forge. Raises BenchError."""
    prefix = settings.home / "minio"
    program = settings.minio or shutil.which("minio") or f"{prefix}/bin/minio"
    if program.startswith(f"{prefix}/") and not os.path.exists(program):
        run(["micromamba", "create", "-y", "-q", "-p", str(prefix), "--override-channels", "-c", "conda-forge", _MINIO])
    return program


@contextlib.contextmanager
def running(settings: Settings) -> Iterator[Site]:
    """Start a site, and remove it when the context exits. Raises BenchError, HarnessError."""
    if reason := why_unavailable():
        raise BenchError(reason)
    with contextlib.ExitStack() as stack:
        home = Path(tempfile.mkdtemp(prefix="models-", dir=settings.home))
        stack.callback(shutil.rmtree, home, ignore_errors=True)
        home.chmod(0o755)
        lab = stack.enter_context(Lab([STORE, META], [f"host{number}" for number in range(settings.mounts)]))
        yield Site(settings, home, lab, stack)
