"""While the object store hangs, a killed program ends within seconds, and cached data stays readable."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from keelfs.admin.mounting.live_statistics import report_of
from tests.cluster import Cluster
from tests.integration.object_servers import Bucket
from tests.integration.tcp_proxy import Proxy
from tests.waiting import DEADLINE_S, wait_for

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


@pytest.fixture(scope="module")
def site(module_home: Path, moto: int) -> Iterator[tuple[Cluster, Proxy]]:
    """Without leases, so that a close waits for the store."""
    with (
        Proxy(moto) as proxy,
        contextlib.closing(Bucket(moto, proxy.port)) as bucket,
        Cluster(module_home, store=bucket.url, env=bucket.env) as cluster,
    ):
        cluster.start()
        path = cluster.mount("writer", "-o", "dirsync")
        for name in (*PROGRAMS, "cached"):
            (path / name).write_bytes(DATA)
        cluster.mount("mnt", "-o", "dirsync")
        yield cluster, proxy


@contextlib.contextmanager
def hanging(proxy: Proxy) -> Iterator[None]:
    proxy.muted = True
    try:
        yield
    finally:
        proxy.off()
        proxy.muted = False
        proxy.on()


def test_killed_programs_end_and_cached_reads_go_on(site: tuple[Cluster, Proxy]) -> None:
    cluster, proxy = site
    top = cluster.mountpoint
    assert (top / "cached").read_bytes() == DATA
    with hanging(proxy), contextlib.ExitStack() as stack:
        processes = {}
        for name, code in PROGRAMS.items():
            waiting = report_of(top).requests_waiting
            processes[name] = process = stack.enter_context(started(code, top / name))
            assert process.stdout.readline() == b"open\n"
            wait_for(lambda: process.poll() or report_of(top).requests_waiting > waiting, name, every_s=0.05)  # noqa: B023
        with started(PROGRAMS["direct"], top / "cached") as reader:  # past the kernel's cache
            assert reader.wait(DEADLINE_S) == 0
        for name, process in processes.items():
            process.terminate()
            assert process.wait(DEADLINE_S) == -signal.SIGTERM, name
    assert (top / "buffered").read_bytes() == DATA
    wait_for(lambda: (cluster.home / "writer/writer").read_bytes() == bytes(1 << 20), "the killed writer's data", every_s=0.1)


def test_a_close_on_exec_that_waits_does_not_stop_the_mount(site: tuple[Cluster, Proxy]) -> None:
    """The mount looked whether the program was killed, and waited for a lock that execve(2) held."""
    cluster, proxy = site
    top = cluster.mountpoint
    code = "os.write(opened(os.O_WRONLY | os.O_CREAT), bytes(1 << 20)); os.execlp('true', 'true')"
    with contextlib.ExitStack() as stack:
        with hanging(proxy):
            process = stack.enter_context(started(code, top / "executes"))
            wait_for(lambda: report_of(top).longest_wait_ms > 2500, "two checks of the program", every_s=0.2)
        assert process.wait(DEADLINE_S) == 0
