"""A mirror with its own store, with real processes. Once it has copied all data, it needs neither the source nor its store."""

from __future__ import annotations

import json
import os
import random
import signal
import threading
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.kit.budget import Budget
from tests.kit.real.cluster import Cluster, keelfs
from tests.kit.trees import sums
from tests.kit.waiting import wait_for

pytestmark = pytest.mark.full


def write(top: Path, numbers: Iterable[int], rng: random.Random) -> None:
    for number in numbers:
        (top / f"f{number}").write_bytes(rng.randbytes(rng.choice([100, 5000, 300_000, 2_500_000])))


def has_all_data(mirror: Cluster, index: int) -> bool:
    """Return whether the mirror has copied all data up to the source's `index`."""
    with mirror.admin() as client:
        status = client.mirror_status()
    return status.data_index >= index and not status.pending_bytes


def copier_pids(mirror: Cluster) -> list[int]:
    """Return the PIDs of the mirror's child processes that copy data."""
    pid = mirror.server.pid
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return [int(child) for child in children if b"copy" in Path(f"/proc/{child}/cmdline").read_bytes()]


def test_a_mirror_serves_all_files_and_is_promoted_without_the_store_of_the_source(home: Path) -> None:
    rng = random.Random(11)
    with Cluster(home) as cluster:
        cluster.start("--block-size", "1MiB")
        home = cluster.mount("mnt")
        write(home, range(8), rng)
        mirror = cluster.mirror("m1", "--store", f"file://{cluster.home}/own")
        try:
            mirror.server.start()
            wait_for(lambda: has_all_data(mirror, 1), "the mirror's store to be filled")
            [copier] = copier_pids(mirror)
            write(home, range(5, 14), rng)  # overwrites some of the files
            os.kill(copier, signal.SIGKILL)
            (home / "f0").unlink()
            expected = sums(home)
            cluster.unmount("mnt")  # stores all dirty data, so that the index below is final
            last = cluster.status()["index_applied"]
            wait_for(lambda: has_all_data(mirror, last), "what came later to be there, too")
            assert copier_pids(mirror) != [copier]
            cluster.server.stop()
            (cluster.home / "objects").rename(cluster.home / "gone")

            copy = cluster.mount("away", url=mirror.url)
            assert sums(copy) == expected
            assert not (cluster.home / "objects").exists()

            keelfs("mirror", "promote", mirror.address, "--yes")
            wait_for(lambda: _can_write(copy / "mine"), "the mount to write after the promotion")
            data = rng.randbytes(1_500_000)
            (copy / "own").write_bytes(data)
            cluster.unmount("away")
            copy = cluster.mount("again", url=mirror.url)
            assert (copy / "own").read_bytes() == data
            settings = json.loads(keelfs("volume", "show", mirror.url, "--json").stdout)
            assert f"{cluster.home}/own" in json.dumps(settings)
            assert "far_store" not in json.dumps(settings)
        finally:
            for name in list(cluster.mounts):
                cluster.unmount(name)
            mirror.server.stop()


def _can_write(path: Path) -> bool:
    try:
        path.write_bytes(b"mine")
    except OSError:
        return False
    return os.path.getsize(path) == 4


def _load(home: Path, rng: random.Random, stop: threading.Event) -> None:
    """Create, modify and remove random files until `stop` is set."""
    while not stop.is_set():
        path, roll = home / f"f{rng.randrange(60)}", rng.random()
        if roll < 0.6 or not path.exists():
            path.write_bytes(rng.randbytes(rng.choice([100, 6000, 200_000, 1_500_000])))
        elif roll < 0.8:
            path.unlink()
        else:
            with open(path, "r+b") as file:
                file.seek(rng.randrange(100_000))
                file.write(rng.randbytes(50_000))


def test_the_store_of_a_mirror_is_complete_despite_kills_of_its_server_and_copier(home: Path, budget: Budget) -> None:
    stop = threading.Event()
    with Cluster(home) as cluster, ThreadPoolExecutor(1) as threads:
        cluster.start("--block-size", "1MiB")
        home = cluster.mount("mnt")
        mirror = cluster.mirror("m1", "--store", f"file://{cluster.home}/own")
        try:
            mirror.server.start()
            loading = threads.submit(_load, home, random.Random(budget.seed), stop)
            for seed in budget.seeds():
                rng = random.Random(seed)
                assert not stop.wait(rng.uniform(0.5, 4))
                if rng.random() < 0.3:
                    mirror.server.kill()
                    mirror.server.start()
                for copier in copier_pids(mirror):
                    os.kill(copier, signal.SIGKILL)
            stop.set()
            loading.result()
            expected = sums(home)
            cluster.unmount("mnt")
            last = cluster.status()["index_applied"]
            wait_for(lambda: has_all_data(mirror, last), "all to be there")
            cluster.server.stop()
            (cluster.home / "objects").rename(cluster.home / "gone")
            assert sums(cluster.mount("away", url=mirror.url)) == expected
            cluster.unmount("away")
            keelfs("mirror", "promote", mirror.address, "--yes")
            keelfs("fsck", "--deep", mirror.url)
        finally:
            stop.set()
            mirror.server.stop()
