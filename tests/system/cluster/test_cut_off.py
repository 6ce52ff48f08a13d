"""Client and server lose contact without a crash: a cut connection, a frozen client, or a frozen server.

Sessions have a time to live of 4 s here, and a shorter outage loses nothing. After a longer one, a client reports any lost
writes once and continues, and its late writes cannot overwrite newer data. A server that was frozen itself must not expire its
clients' sessions.
"""

from __future__ import annotations

import errno
import os
import random
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from keelfs.client.volume_url import parse_address
from keelfs.config.target import admin_address
from keelfs.rpc.admin_client import admin
from tests.kit.real.cluster import VOLUME, Cluster, Process, reach_through
from tests.kit.real.tcp_proxy import Proxy
from tests.kit.waiting import let_pass, wait_for

pytestmark = pytest.mark.full

TTL_S = 4.0


def noise(size: int, seed: int = 0) -> bytes:
    return random.Random(seed).randbytes(size)


@contextmanager
def short_sessions(home: Path) -> Iterator[Cluster]:
    """Yield a server whose sessions expire after TTL_S, with its volume mounted as 'mnt'."""
    with Cluster(home, options=("--session-ttl", f"{TTL_S:g}s")) as cluster:
        cluster.start_mounted()
        yield cluster


@contextmanager
def through_a_proxy(cluster: Cluster) -> Iterator[tuple[Path, Proxy]]:
    """Yield a second mount, 'far', and the TCP proxy that can cut its connection."""
    port = int(cluster.address.rpartition(":")[2])
    with Proxy(port) as proxy:
        reach_through(proxy.port)
        yield cluster.mount("far", url=f"keel://127.0.0.1:{proxy.port}/{VOLUME}"), proxy
        cluster.unmount("far")


def sessions(cluster: Cluster) -> list[int]:
    """Return the IDs of the open sessions.

    This must not start a subprocess. It would close its inherited descriptors, and closing a file with unstored writes waits
    for the unreachable server.
    """
    with admin(admin_address(parse_address(cluster.address))) as client:
        return [session.session for session in client.status().sessions]


def errno_of(call: Callable[[], object]) -> int:
    """Return the errno with which `call` fails, or 0 if it succeeds."""
    try:
        call()
    except OSError as error:
        return error.errno or -1
    return 0


def freeze(process: Process, seconds: float) -> None:
    """Suspend the process for `seconds`. The duration is what is being tested, so there is no condition to wait for."""
    os.kill(process.pid, signal.SIGSTOP)
    let_pass(seconds, "the fault lasts")
    os.kill(process.pid, signal.SIGCONT)


def test_a_disconnection_shorter_than_the_session_ttl_causes_no_error(home: Path) -> None:
    with short_sessions(home) as cluster, through_a_proxy(cluster) as (far, proxy):
        completed: list[str] = []

        def run_and_record(name: str, call: Callable[[], object]) -> None:
            call()
            completed.append(name)

        with open(far / "f", "wb", buffering=0) as file:
            file.write(noise(100_000, 1))
            (far / "gone").write_bytes(b"unlinked while it is open")
            with open(far / "gone", "rb") as unlinked_file:
                (far / "gone").unlink()
                (cluster.mountpoint / "d0").mkdir()  # during the cut, it would wait for a lease
                proxy.off()
                calls = {
                    "fsync": lambda: os.fsync(file.fileno()),
                    "mkdir": lambda: os.mkdir(far / "d"),
                    "rename": lambda: os.rename(far / "d0", far / "d1"),
                }
                threads = [threading.Thread(target=run_and_record, args=call) for call in calls.items()]
                for thread in threads:
                    thread.start()
                threads[0].join(TTL_S / 3)
                assert not completed
                proxy.on()
                for thread in threads:
                    thread.join(60)
                assert sorted(completed) == ["fsync", "mkdir", "rename"]
                assert unlinked_file.read() == b"unlinked while it is open"
        assert (cluster.mountpoint / "f").read_bytes() == noise(100_000, 1)
        assert sorted(os.listdir(cluster.mountpoint)) == ["d", "d1", "f"]


def test_a_long_disconnection_expires_the_session_and_sets_conflicting_writes_aside(home: Path) -> None:
    with short_sessions(home) as cluster, through_a_proxy(cluster) as (far, proxy):
        (far / "kept").write_bytes(b"kept")
        fd = os.open(far / "f", os.O_CREAT | os.O_WRONLY)
        os.write(fd, b"durable")
        os.fsync(fd)
        os.write(fd, b" and set aside")
        proxy.off()
        wait_for(lambda: len(sessions(cluster)) == 1, "the session to end")
        # Another client may use the file now. Late writes of the expired session must not overwrite its data.
        (cluster.mountpoint / "f").write_bytes(b"somebody else's")
        proxy.on()
        assert errno_of(lambda: os.fsync(fd)) == errno.EIO, "writes were lost and nobody was told"
        assert errno_of(lambda: os.close(fd)) in (0, errno.EIO)
        assert (cluster.mountpoint / "f").read_bytes() == b"somebody else's"
        # The mount keeps working.
        assert (far / "kept").read_bytes() == b"kept"
        assert (far / "f").read_bytes() == b"somebody else's"
        wait_for(lambda: [path.read_bytes()[-9:] for path in far.glob("f.set-aside-*")] == [b"set aside"], "the copy")
        (far / "new").write_bytes(noise(300_000, 2))
        wait_for((cluster.mountpoint / "new").exists, "the new file")
        assert (cluster.mountpoint / "new").read_bytes() == noise(300_000, 2)


def test_a_client_frozen_past_its_ttl_stores_its_writes_and_reads_no_wrong_data(home: Path) -> None:
    with short_sessions(home) as cluster:
        frozen = cluster.mount("frozen")
        fd = os.open(frozen / "f", os.O_CREAT | os.O_RDWR)
        os.write(fd, b"durable")
        os.fsync(fd)
        os.write(fd, b" and late")
        unnamed = os.open(frozen / "unnamed", os.O_CREAT | os.O_RDWR)
        os.write(unnamed, noise(3_000_000))
        os.fsync(unnamed)
        os.unlink(frozen / "unnamed")
        freeze(cluster.mounts["frozen"], 2 * TTL_S)
        os.fsync(fd)
        os.close(fd)
        reads: list[bytes] = []
        read_errno = errno_of(lambda: reads.append(os.pread(unnamed, 100, 0)))
        assert read_errno in (errno.EIO, errno.ESTALE, errno.ENOENT) or reads == [noise(3_000_000)[:100]]
        os.close(unnamed)
        assert (frozen / "f").read_bytes() == b"durable and late"
        (frozen / "f").write_bytes(b"again")
        assert (cluster.mountpoint / "f").read_bytes() == b"again"
        wait_for(lambda: cluster.status()["orphans"] == 0, "what only the dead session held to go")


def test_a_client_whose_session_expired_continues_without_errors(home: Path) -> None:
    """Only locks are lost.

    Calls that began during the freeze complete normally, and long-lived kernel caches are invalidated.
    """
    with short_sessions(home) as cluster:
        caching_mount = cluster.mount("kept", "--attr-cache", "600s", "--entry-cache", "600s")
        here = cluster.mountpoint
        (here / "old").write_bytes(b"read")
        wait_for((caching_mount / "old").exists, "the new name")
        with open(caching_mount / "old", "rb", buffering=0) as reader:
            assert reader.read(2) == b"re"
            mode = (caching_mount / "old").stat().st_mode
            calls = [
                threading.Thread(target=lambda: errnos.append(errno_of(lambda: (caching_mount / "made").mkdir()))),
                threading.Thread(target=lambda: errnos.append(errno_of(lambda: (caching_mount / "not yet known").lstat()))),
            ]
            errnos: list[int] = []
            before = sessions(cluster)
            os.kill(cluster.mounts["kept"].pid, signal.SIGSTOP)
            try:
                for call in calls:
                    call.start()
                wait_for(lambda: len(sessions(cluster)) < len(before), "the session to end")
                (here / "old").chmod(0o600)
                (here / "old").rename(here / "new")
            finally:
                os.kill(cluster.mounts["kept"].pid, signal.SIGCONT)
            for call in calls:
                call.join(60)
            assert sorted(errnos) == [0, errno.ENOENT]
            assert reader.read(10) == b"ad"
        wait_for(lambda: (caching_mount / "new").exists() and not (caching_mount / "old").exists(), "the new name")
        assert (caching_mount / "new").stat().st_mode != mode
        assert (here / "made").is_dir()


def test_a_server_that_was_frozen_does_not_expire_sessions(home: Path) -> None:
    with short_sessions(home) as cluster:
        with open(cluster.mountpoint / "f", "wb", buffering=0) as file:
            file.write(noise(100_000))
            before = sessions(cluster)
            freeze(cluster.server, 3 * TTL_S)
            os.fsync(file.fileno())
        assert sessions(cluster) == before
        assert (cluster.mountpoint / "f").read_bytes() == noise(100_000)


def test_mounts_that_miss_invalidations_serve_no_stale_data(home: Path) -> None:
    """Regression: a mount that received nothing and a frozen mount both used their caches for longer than the leader waited."""
    with Cluster(home) as cluster, ThreadPoolExecutor(3) as programs:
        here, frozen = cluster.start_mounted(), cluster.mount("frozen")
        (here / "f").write_bytes(b"old")
        with through_a_proxy(cluster) as (deaf, proxy), open(deaf / "f", "rb", buffering=0) as reader:
            assert reader.read() == (frozen / "f").read_bytes() == b"old"
            proxy.muted = True
            os.kill(cluster.mounts["frozen"].pid, signal.SIGSTOP)
            try:
                (here / "f").write_bytes(b"newer")
                reads = [programs.submit(os.path.getsize, mount / "f") for mount in (deaf, frozen)]
                reads.append(programs.submit(os.pread, reader.fileno(), 3, 0))
                wait_for(lambda: all(read.running() or read.done() for read in reads), "the programs to start")
            finally:
                os.kill(cluster.mounts["frozen"].pid, signal.SIGCONT)
                proxy.off()
                proxy.muted = False
                proxy.on()
            assert [read.result() for read in reads] == [5, 5, b"new"]
