"""Open files keep their pages across a reconnect, unless they may have changed (keelfs/client/files/kept_pages.py)."""

from __future__ import annotations

import contextlib
import mmap
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from keelfs.base.libc import memfd_create
from tests.kit.real.cluster import VOLUME, Cluster, reach_through
from tests.kit.real.tcp_proxy import Proxy
from tests.kit.waiting import DEADLINE_S, wait_for
from tests.system.fuse import logged_reads

pytestmark = pytest.mark.full

FILES = 20
OLD, NEW = b"o" * 4096, b"n" * 4096


def contents(mappings: list[mmap.mmap]) -> list[bytes]:
    """Read mappings within a system call. A page fault in Python would hold the interpreter lock, which the proxy needs."""
    with open(memfd_create("pages"), "r+b") as copy:
        os.pwritev(copy.fileno(), mappings, 0)
        return [copy.read(len(mapping)) for mapping in mappings]


@contextlib.contextmanager
def mapped(cluster: Cluster, here: Path, name: str, *options: str) -> Iterator[tuple[Proxy, Path, list[mmap.mmap]]]:
    """Start a mount behind a proxy, and map and read FILES files. Yield the proxy, the directory and the mappings."""
    for number in range(FILES):
        (here / str(number)).write_bytes(OLD)
    with Proxy(int(cluster.address.rpartition(":")[2])) as proxy, contextlib.ExitStack() as stack:
        reach_through(proxy.port)
        stack.enter_context(pytest.MonkeyPatch.context()).setattr(cluster, "mount_patch", logged_reads.__name__)
        top = cluster.mount(name, *options, url=f"keel://127.0.0.1:{proxy.port}/{VOLUME}") / here.name
        stack.callback(cluster.unmount, name)
        files = [stack.enter_context(open(top / str(number), "rb")) for number in range(FILES)]
        mappings = [stack.enter_context(mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)) for file in files]
        assert contents(mappings) == [OLD] * FILES
        yield proxy, top, mappings


def overwrite(file: Path) -> None:
    """Change the contents, but neither the size nor the mtime."""
    before = file.stat()
    with open(file, "r+b") as writer:
        writer.write(NEW)
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))


@pytest.mark.parametrize("options", ["rw", "dirsync"])
def test_after_a_restart_only_changed_files_are_read_again(cluster: Cluster, here: Path, options: str) -> None:
    name = f"{logged_reads.PATIENT}-{options}"
    with mapped(cluster, here, name, "-o", options) as (proxy, _, mappings), ThreadPoolExecutor(1) as thread:
        proxy.off()
        missed_write = thread.submit(overwrite, here / "0")
        wait_for(lambda: (here / "0").read_bytes() == NEW, "the write")
        proxy.on()
        missed_write.result(DEADLINE_S)
        # The patched mount trusts its lease for longer than the server waits.
        wait_for(lambda: "service is back" in cluster.log(name), "the reconnect")
        cluster.server.kill()
        cluster.server.start()
        wait_for(lambda: cluster.log(name).count("service is back") > 1, "the second reconnect")
        overwrite(here / "1")  # the mount has not asked the new leader about this file
        assert contents(mappings) == [NEW] * 2 + [OLD] * (FILES - 2)
        assert cluster.log(name).count(logged_reads.READ) == FILES + 2


def test_a_partitioned_mount_serves_no_stale_page_and_refreshes_only_changed_files(cluster: Cluster, here: Path) -> None:
    with mapped(cluster, here, "cut") as (proxy, top, mappings), open(top / "0", "rb") as file, ThreadPoolExecutor(1) as thread:
        proxy.off()
        try:
            overwrite(here / "0")
            read = thread.submit(os.pread, file.fileno(), 100, 0)
            wait_for(lambda: read.done() or cluster.log("cut").count(logged_reads.READ) > FILES, "the read")
        finally:
            proxy.on()
        assert read.result(DEADLINE_S) == NEW[:100]
        os.listdir(top)
        assert contents(mappings) == [NEW] + [OLD] * (FILES - 1)
        assert cluster.log("cut").count(logged_reads.REFRESH) <= 2
