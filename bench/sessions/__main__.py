"""Ten thousand mounts at one leader of three nodes with default settings: they attach, idle, list one directory, and fail over.

All simulated mounts have tokens of one identity. A real mount of another identity works beside them. Needs root. The exit code
is 1 if a goal is missed.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from bench import load, processes, programs
from bench.nodes import LEADER, ThreeNodes, make_volume
from bench.programs import BenchError
from bench.sessions.crowd import DIRECTORY, Crowd
from keelfs.base.background import spawn
from keelfs.base.errors import ClientError
from keelfs.client.attr import Attr
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.session.tls import Access
from keelfs.client.volume_url import VolumeUrl
from keelfs.core.access import grant as grants
from keelfs.tls.certificates import make_client

VOLUME, CLASS, CLAIM = "jobs", "storage-class", "claim"
LISTING_S: Final = 60.0
FAILOVER_S: Final = 30.0
_NEWCOMER_S: Final = 2.0
_WORK_PAUSE_S: Final = 0.1


class Worker(threading.Thread):
    """Writes and syncs small files on the real mount."""

    def __init__(self, directory: Path) -> None:
        super().__init__(daemon=True)
        self._directory = directory
        self.has_ended = threading.Event()
        self.turn = threading.Lock()
        self.longest_s = 0.0
        self.errors: list[OSError] = []

    def run(self) -> None:
        while not self.has_ended.wait(_WORK_PAUSE_S):
            with self.turn:
                began_s = time.monotonic()
                try:
                    with open(self._directory / str(time.monotonic_ns()), "wb", buffering=0) as file:
                        file.write(b"checkpoint")
                        os.fsync(file.fileno())
                except OSError as error:
                    self.errors.append(error)
                self.longest_s = max(self.longest_s, time.monotonic() - began_s)


class Run:
    """Measures phases, and collects the goals that were missed."""

    def __init__(self, nodes: ThreeNodes, crowd: Crowd, worker: Worker) -> None:
        self.nodes, self.crowd, self.worker = nodes, crowd, worker
        self.pids = nodes.pids()
        self.missed: list[str] = []
        print(f"{'phase':<10}{'wall':>8}{'leader':>8}{'follower':>10}{'mounts':>8}{'others':>8}{'real mount':>12}{'RSS':>10}")

    @contextlib.contextmanager
    def phase(self, name: str, goal_s: float = float("inf")) -> Iterator[None]:
        """Print wall time, CPU times, the real mount's longest call, and the leader's memory."""
        before = {pid: processes.cpu_s([pid]) for pid in (*self.pids.values(), self.crowd.pid)}
        self.worker.longest_s, busy_s, began_s = 0.0, processes.busy_s(), time.monotonic()
        yield
        wall_s, self.pids = time.monotonic() - began_s, self.nodes.pids()
        used = {role: processes.cpu_s([pid]) - before[pid] for role, pid in (self.pids | {"": self.crowd.pid}).items()}
        others_s = processes.busy_s() - busy_s - sum(used.values())
        leader_s, mounts_s = used.pop(LEADER), used.pop("")
        with self.worker.turn:
            times = f"{wall_s:6.1f} s{leader_s:6.1f} s{max(used.values()):8.1f} s{mounts_s:6.1f} s{others_s:6.1f} s"
            print(f"{name:<10}{times}{self.worker.longest_s:10.2f} s{self.memory_bytes() >> 20:6} MiB", flush=True)
        if wall_s > goal_s:
            self.missed.append(f"{name} took {wall_s:.1f} s; the goal is {goal_s:g} s")

    def memory_bytes(self) -> int:
        return processes.memory_bytes(self.pids[LEADER])[1]

    def expect(self, what: str, found: int, wanted: int) -> None:
        if found != wanted:
            self.missed.append(f"{what}: {found}, not {wanted}")


async def _fill(url: VolumeUrl, access: Access, files: int) -> None:
    client = await MetaClient.connect(url, "maker", access=access)
    parent = client.root
    for name in (CLAIM.encode(), DIRECTORY):
        parent = Attr((await client.change(load.mkdir(parent, name))).attr).ino
    await asyncio.gather(*[client.change(load.create(parent, at)) for at in range(files)])
    await client.close()


async def _newcomer(url: VolumeUrl, access: Access) -> float:
    """The seconds that a new mount of another identity needs to attach, in the middle of the rush."""
    await asyncio.sleep(_NEWCOMER_S)
    began_s = time.monotonic()
    client = await MetaClient.connect(url, "newcomer", access=access)
    took_s = time.monotonic() - began_s
    await client.close()
    return took_s


def measure(run: Run, url: VolumeUrl, access: Access, mount: Path, options: argparse.Namespace) -> None:
    """All phases."""
    crowd, count, empty = run.crowd, options.sessions, run.memory_bytes()
    crowd.ask("reconnects")  # the tokens are signed
    with run.phase("attach"):
        run.expect("sessions", crowd.ask("attach"), count)
    with run.phase("idle"):
        time.sleep(options.idle)
    idle, reconnects = run.memory_bytes(), crowd.ask("reconnects")
    with run.phase("listing", LISTING_S):
        run.expect("entries", crowd.ask("listing"), count * options.files)
    listed = run.memory_bytes()
    with run.phase("change"):
        os.close(os.open(mount / CLAIM / os.fsdecode(DIRECTORY) / "new", os.O_CREAT))
    run.expect("mounts that have heard of the new file", crowd.ask("invalidations"), count)
    run.expect("entries on the real mount", len(os.listdir(mount / CLAIM / os.fsdecode(DIRECTORY))), options.files + 1)
    run.expect("connections lost during the job", crowd.ask("reconnects") - reconnects, 0)
    with ThreadPoolExecutor() as pool:
        with run.phase("failover", FAILOVER_S):
            os.kill(run.pids[LEADER], signal.SIGKILL)
            newcomer = pool.submit(asyncio.run, _newcomer(url, access))
            run.expect("sessions that were resumed", crowd.ask("request"), count)
        print(f"a new mount attached in {newcomer.result():.1f} s during the failover")
    print(f"connections: {reconnects} lost before the job, {crowd.ask('reconnects') - reconnects} made in the failover")
    print(f"memory for a session: {(idle - empty) // count >> 10} KiB, and {(listed - empty) // count >> 10} KiB after the job")
    run.expect("errors on the real mount", len(run.worker.errors), 0)


def _run(home: Path, options: argparse.Namespace, stack: contextlib.ExitStack) -> list[str]:
    nodes = ThreeNodes(home)
    stack.callback(nodes.stop)
    nodes.start()
    assert nodes.tls is not None
    make_volume(nodes, VOLUME, home / "objects")
    with contextlib.closing(nodes.admin()) as admin:
        admin.add_grant(grants.encode(grants.Grant(CLASS, grants.Role.MOUNT, VOLUME)))
        servers = ",".join(dict.fromkeys([nodes.address(), *(one.client for one in admin.members().members)]))
    url, access, mount = VolumeUrl.parse(f"keel://{servers}/{VOLUME}"), Access(nodes.tls.context()), home / "mnt"
    asyncio.run(_fill(url, access, options.files))
    mount.mkdir()
    stack.callback(programs.stop, [spawn(["mount", str(url), str(mount), "--cache-dir", f"{mount}.cache"], home / "mount.log")])
    (mount / "beside").mkdir()
    worker = Worker(mount / "beside")
    worker.start()
    stack.callback(worker.has_ended.set)
    signer = make_client(nodes.tls.ca.parent, CLASS)
    run = Run(nodes, stack.enter_context(Crowd(f"{url}/{CLAIM}", options.sessions, signer)), worker)
    measure(run, url, access, mount, options)
    return run.missed


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.sessions", description=__doc__)
    parser.add_argument("--sessions", type=int, default=10_000)
    parser.add_argument("--files", type=int, default=10_000, help="in the directory that all list")
    parser.add_argument("--idle", type=float, default=15.0, help="seconds of only renewals and reports")
    options = parser.parse_args()
    # The key exchange is the largest cost of a failover, and some machines are configured to prefer a slow one.
    print(f"OPENSSL_CONF={os.environ.setdefault('OPENSSL_CONF', os.devnull)}")
    try:
        with tempfile.TemporaryDirectory(prefix="keelfs-sessions-") as home, contextlib.ExitStack() as stack:
            missed = _run(Path(home), options, stack)
    except (BenchError, ClientError) as error:
        missed = [str(error)]
    print("\n".join(f"missed: {one}" for one in missed) or "all goals are met")
    return int(bool(missed))


if __name__ == "__main__":
    sys.exit(main())
