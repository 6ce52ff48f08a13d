"""Measures operations on a large tree, and how they delay another client: `python -m bench.large_trees`. Mounting needs root.

One server has a tree of empty files.
"""

from __future__ import annotations

import argparse
import os
import signal
import stat
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from bench import join, processes
from bench.latencies import percentiles
from bench.programs import is_listening, run, spawn, stop, wait_until
from bench.value_table import Row, report
from bench.worst.client import Session, ino_of
from keelfs.admin.node import node_directory
from keelfs.admin.node.free_ports import free_port_pair
from keelfs.admin.volume.formatting import create_volume
from keelfs.base.errors import ClientError
from keelfs.rpc.admin_client import cluster_client

_KEELFS: Final = (sys.executable, "-m", "keelfs")
_VOLUME: Final = "bench"
_FILES_EACH: Final = 1000
_IDLE_S: Final = 5.0
_MIB: Final = 1 << 20


def _seconds(work: Callable[[], object]) -> float:
    began_s = time.monotonic()
    work()
    return time.monotonic() - began_s


class Site:
    """A server with one volume, which runs until `stack` is closed. Methods raise BenchError, ClientError."""

    server: subprocess.Popen[bytes]

    def __init__(self, stack: ExitStack) -> None:
        self.home = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp")))
        self._stack, self._port = stack, free_port_pair()
        self._address = f"127.0.0.1:{self._port}"
        self.url = f"keel://{self._address}/{_VOLUME}"
        (self.home / "meta").mkdir()
        node_directory.found_new_cluster(
            self.home / "meta", replace(join.new_node("n1"), listen=self._address, admin=f"127.0.0.1:{self._port + 1}")
        )
        self.start()
        with cluster_client(self.url, "") as client:
            create_volume(client, _VOLUME, {"store": f"file://{self.home}/objects", "backup_interval_s": 0})

    def start(self) -> None:
        log = self.home / "server.log"
        self.server = spawn([*_KEELFS, "server", f"--data={self.home}/meta", "--session-ttl=1h"], log)
        self._stack.callback(stop, [self.server])
        wait_until(lambda: is_listening(self._port + 1), "the server does not start", log)
        with cluster_client(self.url, "") as client:
            client.finalize()  # waits until the server leads

    def session(self) -> closing[Session]:
        return closing(Session(self._address, None, volume=_VOLUME))

    def fill(self, name: bytes, files: int) -> int:
        """Create a tree in the root, and return its inode."""
        with self.session() as session:
            top = ino_of(session.do("mkdir", parent=session.attached.root, name=name, mode=0o755))
            for first in range(0, files, _FILES_EACH):
                parent = ino_of(session.do("mkdir", parent=top, name=b"d%d" % first, mode=0o755))
                fields = {"parent": parent, "mode": stat.S_IFREG | 0o644}
                session.all(("mknod", {**fields, "name": b"f%d" % number}) for number in range(min(_FILES_EACH, files - first)))
        return top

    def time_with_other_client(self, work: Callable[[], object]) -> tuple[float, list[float]]:
        """Run `work` while another client makes changes. Return its duration and the latency of each change, in seconds."""
        ino = self.fill(os.urandom(8).hex().encode(), 0)
        processes.await_idle([self.server.pid])
        with self.session() as session, ThreadPoolExecutor(1) as thread:
            future = thread.submit(_seconds, work)
            waits_s: list[float] = []
            while not (waits_s and future.done()):
                waits_s.append(_seconds(lambda: session.do("setxattr", ino=ino, name=b"user.other", value=os.urandom(8))))
                time.sleep(0.002)
            return future.result(), waits_s


def cloning(site: Site, files: int) -> Iterator[Row]:
    top = site.fill(b"original", files)
    _, idle_s = site.time_with_other_client(lambda: time.sleep(_IDLE_S))
    with site.session() as session:
        clone_s, busy_s = site.time_with_other_client(
            lambda: session.do("clone", ino=top, parent=session.attached.root, name=b"copy")
        )
    idle_ms, busy_ms = (percentiles(waits_s)["p99_us"] / 1000 for waits_s in (idle_s, busy_s))
    yield Row(f"a clone of {files:,} files, s", clone_s)
    yield Row(f"another client's p99 meanwhile, as a multiple of its idle {idle_ms:.1f} ms", busy_ms / idle_ms)


def restarting(site: Site) -> Iterator[Row]:
    for cause, number in (("crash", signal.SIGKILL), ("stop", signal.SIGTERM)):
        site.server.send_signal(number)
        site.server.wait()
        yield Row(f"the server's start after a {cause}, s", _seconds(site.start))


def dumping(site: Site) -> Iterator[Row]:
    pid, dump = site.server.pid, str(site.home / "dump")
    processes.reset_peak(pid)
    before_bytes, before_s = processes.peak_bytes(pid), processes.cpu_s([pid])
    run([*_KEELFS, "volume", "dump", site.url, dump])
    run([*_KEELFS, "volume", "load", dump, f"{site.url}-loaded"])
    yield Row("a dump and its load: the server's CPU time, s", processes.cpu_s([pid]) - before_s)
    yield Row("the growth of its memory meanwhile, MiB", (processes.peak_bytes(pid) - before_bytes) / _MIB)


def removing(site: Site, files: int) -> Iterator[Row]:
    def remove() -> None:
        with cluster_client(site.url, "") as client:
            top = client.remove_tree(_VOLUME, b"tree", skip_trash=True).ino
            with suppress(ClientError):  # the top is removed last
                while True:
                    client.inode_info(_VOLUME, ino=top)
                    time.sleep(0.05)

    command = [*_KEELFS, "quota", "set", site.url, "--inodes", str(2 * files)]
    yield Row("`keelfs quota set`, s", _seconds(lambda: run(command)))
    removal_s, waits_s = site.time_with_other_client(remove)
    yield Row(f"the removal of {files:,} files, inodes a second", files / removal_s)
    yield Row("another client's longest change meanwhile, ms", max(waits_s) * 1000)


def walking(site: Site) -> Iterator[Row]:
    """Measure the memory of a snapshot's mount, whose caches are full after 200,000 files. It uses the loaded volume."""
    url, top, log = f"{site.url}-loaded", site.home / "mnt", site.home / "mount.log"
    top.mkdir()
    run([*_KEELFS, "snapshot", "create", url, "v1"])
    with ExitStack() as stack:
        mount = spawn([*_KEELFS, "mount", f"--cache-dir={site.home}/cache", f"{url}@v1", str(top)], log)
        stack.callback(stop, [mount])
        wait_until(top.is_mount, "the mount does not start", log)
        stack.callback(run, ["umount", "-l", str(top)])
        sizes_mib = [0.0]
        for directory in (top / "tree").iterdir():
            for path in directory.iterdir():
                path.stat()
            sizes_mib.append(processes.memory_bytes(mount.pid)[1] / _MIB)
    yield Row("the memory of a snapshot's mount during a stat of each file, MiB", max(sizes_mib))
    yield Row("its growth in the second half, MiB", max(sizes_mib) - max(sizes_mib[: len(sizes_mib) // 2 + 1]))


def rows(files: int, cloned: int) -> Iterator[Row]:
    with ExitStack() as stack:
        yield from cloning(Site(stack), cloned)
    with ExitStack() as stack:
        site = Site(stack)
        site.fill(b"tree", files)
        yield from restarting(site)
        yield from dumping(site)
        yield from removing(site, files)
        yield from walking(site)


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.large_trees", description=__doc__)
    parser.add_argument("--files", type=int, default=1_000_000, help="files in the tree")
    parser.add_argument("--cloned", type=int, default=100_000, help="files of the clone")
    options = parser.parse_args(argv)
    return report(rows(options.files, options.cloned))


if __name__ == "__main__":
    sys.exit(main())
