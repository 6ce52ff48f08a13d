"""A cluster with something to see on every page: a mount with a slow store, a growing directory, quotas, trash, a mirror."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from playwright.sync_api import Browser, sync_playwright

from keelfs.metaserver.activity.claims import MARK
from tests.kit.csi.objects import busy_cluster
from tests.kit.csi.stored_api import StoredApi, stored_api
from tests.kit.real.cluster import Cluster, keelfs
from tests.kit.real.served_dashboard import Served, dashboard, options_of
from tests.kit.stores.object_servers import KEY, SECRET
from tests.kit.stores.strict_s3 import StrictS3
from tests.kit.waiting import let_pass

MIB: Final = 1 << 20
#: In MiB. The files are preallocated, so they cost nothing.
FILES: Final = {
    "datasets/images/train.tar": 9000,
    "datasets/images/test.tar": 1500,
    "datasets/audio/calls.tar": 4200,
    "models/large/weights": 7000,
    "models/small/weights": 900,
    "speech/corpus/words": 3700,
    "home/ada/notes": 1300,
    "builds/cache": 800,
    "archive.tar": 1100,
}
PODS: Final = 3000
GROWING: Final = "runs/checkpoints"


@dataclass(frozen=True)
class Scene:
    """Volume `test` is mounted at home/fast, volume `remote` at home/slow. The dashboard runs as the operator `ops`."""

    cluster: Cluster
    served: Served
    stack: contextlib.ExitStack
    kubernetes: StoredApi

    @property
    def certs(self) -> Path:
        return self.cluster.plan.certs

    @property
    def fast(self) -> Path:
        return self.cluster.home / "fast"

    def add_mirror(self) -> Cluster:
        """A running mirror, with the CA of the cluster."""
        keelfs("cluster", "certs", "node", "far", "--dir", self.certs, "--host", "127.0.0.1")
        self.cluster.keelfs("grant", "add", "node:far", self.cluster.address, "--role", "mirror")
        (home := self.cluster.home / "mirror").mkdir()
        mirror = self.stack.enter_context(Cluster(home))
        node_options = ("--data", mirror.data(), "--name", "far", "--listen", mirror.address, "--certs", self.certs)
        keelfs("mirror", "create", "--source", self.cluster.address, *node_options)
        mirror.server.start()
        return mirror


@contextlib.contextmanager
def scene(home: Path, listen: str = "127.0.0.1:0") -> Iterator[Scene]:
    keys = {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET}
    with contextlib.ExitStack() as stack:
        bucket = stack.enter_context(StrictS3().running())
        cluster = stack.enter_context(Cluster(home, 3, ("--rehearsal-interval", "0"), env=keys))
        cluster.start("--trash-days", 7, "--capacity", "200GiB")
        cluster.keelfs("format", cluster.url_of("remote"), "--store", f"s3://remote?endpoint=http://127.0.0.1:{bucket.port}")
        fast, slow = cluster.mount("fast"), cluster.mount("slow", url=cluster.url_of("remote"))
        _fill(fast)
        os.setxattr(fast / "speech", MARK, b"pv-vision-late")
        cluster.keelfs("quota", "set", f"{cluster.url}/speech", "--bytes", "4GiB")
        cluster.keelfs("quota", "set", f"{cluster.url}/models", "--bytes", "50GiB", "--inodes", "1M")
        cluster.keelfs("grant", "add", "ops", cluster.address, "--role", "operator")
        cluster.keelfs("grant", "add", "speech", f"{cluster.url}/speech")
        bucket.fault = lambda call: let_pass(0.4, "a slow store")
        stack.enter_context(_repeated(lambda number: _allocate(fast / GROWING / f"step-{number}", 8)))
        stack.enter_context(_repeated(lambda number: _store(slow / f"result-{number % 4}")))
        arguments = (cluster.address, "--allow-actions", "--kubernetes", *options_of(cluster.plan.certs, "ops"))
        kubernetes = stack.enter_context(stored_api(home))
        kubernetes.put(*busy_cluster(PODS, time.time()))
        served = dashboard(home / "dashboard.log", *arguments, listen=listen, kubeconfig=kubernetes.kubeconfig)
        yield Scene(cluster, stack.enter_context(served), stack, kubernetes)


def _fill(top: Path) -> None:
    for name, size_mib in (FILES | {"home/ada/draft.txt": 1, "old/logs/monday": 20}).items():
        _allocate(top / name, size_mib)
    (top / "home/ada/draft.txt").unlink()
    shutil.rmtree(top / "old")


def _allocate(path: Path, size_mib: int) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, size_mib * MIB)


def _store(path: Path) -> None:
    """Write and sync a file in a subprocess, to avoid a deadlock.

    If this process had the file open, any new child would inherit it, and closing it would wait for the fake store, which is a
    thread of this process.
    """
    subprocess.run(["dd", "if=/dev/zero", f"of={path}", "bs=100000", "count=1", "conv=fsync", "status=none"], check=True)


@contextlib.contextmanager
def _repeated(step: Callable[[int], None]) -> Iterator[None]:
    stop = threading.Event()

    def run() -> None:
        number = 0
        while not stop.wait(1):
            number += 1
            step(number)

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


@contextlib.contextmanager
def chromium() -> Iterator[Browser]:
    with sync_playwright() as playwright:
        options = {"executable_path": shutil.which("chromium"), "chromium_sandbox": os.geteuid() != 0}
        with playwright.chromium.launch(**options, args=["--disable-gpu"]) as browser:
            yield browser
