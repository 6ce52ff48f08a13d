"""While the object store hangs, a killed program exits within seconds, and cached data stays readable."""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from keelfs.admin.mounting.live_statistics import report_of
from tests.kit.real.cluster import Cluster, reach_through
from tests.kit.real.tcp_proxy import Proxy
from tests.kit.stores.object_servers import Bucket
from tests.kit.waiting import DEADLINE_S, wait_for

pytestmark = pytest.mark.full

DATA = os.urandom(1 << 20)
PROGRAMS = {
    "buffered": "os.read(opened(os.O_RDONLY), 4096)",
    "mapped": "mmap.mmap(opened(os.O_RDONLY), 4096, prot=mmap.PROT_READ)[0]",
    "direct": "os.readv(opened(os.O_RDONLY | os.O_DIRECT), [mmap.mmap(-1, 1 << 20)])",
    "writer": "os.write(opened(os.O_WRONLY), bytes(1 << 20)); os.kill(os.getpid(), 15)",
}
_START = """import mmap, os, sys
def opened(flags):
    fd = os.open(sys.argv[1], flags)
    print("open", flush=True)
    return fd
"""


@contextlib.contextmanager
def started(code: str, path: Path) -> Iterator[subprocess.Popen[bytes]]:
    process = subprocess.Popen([sys.executable, "-S", "-c", _START + code, path], stdout=subprocess.PIPE)
    try:
        yield process
    finally:
        process.kill()  # without a wait, which would hang if the test fails
        process.stdout.close()


class Gate(Proxy):
    """A proxy that can make the store hang.

    The store closes each connection after its answer, so it is enough to block new connections.
    """

    def __init__(self, target: int) -> None:
        self._passes = threading.Event()
        self._passes.set()
        super().__init__(target)

    def _serve(self, client: socket.socket, server: socket.socket) -> None:
        self._passes.wait()
        super()._serve(client, server)

    @property
    def is_used(self) -> bool:
        return bool(self._open)

    @contextlib.contextmanager
    def hanging(self) -> Iterator[None]:
        self._passes.clear()
        try:
            yield
        finally:
            self._passes.set()


@pytest.fixture(scope="module")
def site(module_home: Path, moto: int) -> Iterator[tuple[Cluster, Gate]]:
    """A cluster and the gate in front of its store. The mounts take no leases, so that a close waits for the store."""
    with (
        Gate(moto) as proxy,
        contextlib.closing(Bucket(moto, proxy.port)) as bucket,
        Cluster(module_home, store=bucket.url, env=bucket.env) as cluster,
    ):
        cluster.start()
        path = cluster.mount("writer", "-o", "dirsync")
        for name in (*PROGRAMS, "cached"):
            (path / name).write_bytes(DATA)
        cluster.mount("mnt", "-o", "dirsync")
        yield cluster, proxy


def test_killed_programs_exit_and_cached_reads_work_while_the_store_hangs(site: tuple[Cluster, Gate]) -> None:
    cluster, proxy = site
    top = cluster.mountpoint
    assert (top / "cached").read_bytes() == DATA
    with proxy.hanging(), contextlib.ExitStack() as stack:
        processes = {}
        for name, code in PROGRAMS.items():
            waiting = report_of(top).requests_waiting
            processes[name] = process = stack.enter_context(started(code, top / name))
            assert process.stdout.readline() == b"open\n"
            wait_for(lambda: process.poll() or report_of(top).requests_waiting > waiting, name, every_s=0.05)  # noqa: B023
        with started(PROGRAMS["direct"], top / "cached") as reader:  # bypasses the page cache
            assert reader.wait(DEADLINE_S) == 0
        for name, process in processes.items():
            process.terminate()
            assert process.wait(DEADLINE_S) == -signal.SIGTERM, name
    assert (top / "buffered").read_bytes() == DATA
    wait_for(lambda: (cluster.home / "writer/writer").read_bytes() == bytes(1 << 20), "the killed writer's data", every_s=0.1)


def test_a_blocked_close_on_exec_does_not_block_the_mount(site: tuple[Cluster, Gate]) -> None:
    """Regression: to check whether the program was killed, the mount waited for a lock that execve(2) held.

    Recent kernels close the descriptors first.
    """
    cluster, proxy = site
    top = cluster.mountpoint
    code = "os.write(opened(os.O_WRONLY | os.O_CREAT), bytes(1 << 20)); os.execlp('true', 'true')"
    with contextlib.ExitStack() as stack:
        with proxy.hanging():
            process = stack.enter_context(started(code, top / "executes"))
            wait_for(lambda: report_of(top).longest_wait_ms > 2500, "two checks of the program", every_s=0.2)
        assert process.wait(DEADLINE_S) == 0


def test_the_store_timeout_fails_a_read_and_a_later_read_succeeds(site: tuple[Cluster, Gate]) -> None:
    cluster, proxy = site
    path = cluster.mount("impatient", "--store-timeout", "1s") / "cached"
    with proxy.hanging(), pytest.raises(OSError, match="Input/output error"):
        path.read_bytes()
    assert "has not answered for 1 s" in cluster.log("impatient")

    def read() -> bytes | None:
        with contextlib.suppress(OSError):  # a busy machine may exceed the 1 s timeout
            return path.read_bytes()

    assert wait_for(read) == DATA


def test_a_read_that_completes_while_disconnected_stops_at_the_truncated_size(site: tuple[Cluster, Gate]) -> None:
    """Regression: the read returned zeros beyond the new end.

    The mount had failed it so that the kernel would retry, but the reconnect overtook that retry.
    """
    cluster, store = site
    there = cluster.home / "writer/cut"
    there.write_bytes(DATA[:20_000])
    with Proxy(int(cluster.address.rpartition(":")[2])) as meta_proxy, ThreadPoolExecutor(1) as thread:
        reach_through(meta_proxy.port)
        here = cluster.mount("away", url=cluster.url.replace(cluster.address, f"127.0.0.1:{meta_proxy.port}")) / "cut"
        with open(here, "rb", buffering=0) as file:
            os.truncate(there, 7)
            wait_for(lambda: not store.is_used, "the end of earlier requests")
            with store.hanging():
                # Unlike os.pread, the C function does not hide EINTR.
                reading = thread.submit(ctypes.CDLL(None).read, file.fileno(), buffer := ctypes.create_string_buffer(100), 100)
                wait_for(lambda: store.is_used, "the request for the data")
                meta_proxy.off()
                wait_for(lambda: "is lost" in cluster.log("away"), "the mount to notice")
            wait_for(lambda: not store.is_used, "the data")
            meta_proxy.on()
            assert reading.result() == 7
            assert buffer[:7] == DATA[:7]
        cluster.unmount("away")
