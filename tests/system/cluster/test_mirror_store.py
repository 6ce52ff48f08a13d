"""A mirror with a store of its own, as real processes: it fills, and then the source may go with all it has."""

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


def write(top: Path, numbers: Iterable[int], chance: random.Random) -> None:
    for number in numbers:
        (top / f"f{number}").write_bytes(chance.randbytes(chance.choice([100, 5000, 300_000, 2_500_000])))


def has_all(mirror: Cluster, index: int) -> bool:
    """Of the source, up to this index of it."""
    with mirror.admin() as client:
        found = client.mirror_status()
    return found.data_index >= index and not found.pending_bytes


def copying(mirror: Cluster) -> list[int]:
    """The process that copies."""
    pid = mirror.server.pid
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return [int(child) for child in children if b"copy" in Path(f"/proc/{child}/cmdline").read_bytes()]


def test_the_source_goes_with_its_store_and_every_file_is_read_and_then_written(home: Path) -> None:
    chance = random.Random(11)
    with Cluster(home) as cluster:
        cluster.start("--block-size", "1MiB")
        home = cluster.mount("mnt")
        write(home, range(8), chance)
        away = cluster.mirror("m1", "--store", f"file://{cluster.home}/own")
        try:
            away.server.start()
            wait_for(lambda: has_all(away, 1), "the mirror's store to be filled")
            [copier] = copying(away)
            write(home, range(5, 14), chance)  # some anew
            os.kill(copier, signal.SIGKILL)
            (home / "f0").unlink()
            expected = sums(home)
            cluster.unmount("mnt")  # nothing is dirty, and nobody writes
            last = cluster.status()["index_applied"]
            wait_for(lambda: has_all(away, last), "what came later to be there, too")
            assert copying(away) != [copier]
            cluster.server.stop()
            (cluster.home / "objects").rename(cluster.home / "gone")

            copy = cluster.mount("away", url=away.url)
            assert sums(copy) == expected
            assert not (cluster.home / "objects").exists()

            keelfs("mirror", "promote", away.address, "--yes")
            wait_for(lambda: _writes(copy / "mine"), "the mount to write after the promotion")
            data = chance.randbytes(1_500_000)
            (copy / "own").write_bytes(data)
            cluster.unmount("away")
            copy = cluster.mount("again", url=away.url)
            assert (copy / "own").read_bytes() == data
            settings = json.loads(keelfs("volume", "show", away.url, "--json").stdout)
            assert f"{cluster.home}/own" in json.dumps(settings)
            assert "far_store" not in json.dumps(settings)
        finally:
            for name in list(cluster.mounts):
                cluster.unmount(name)
            away.server.stop()


def _writes(path: Path) -> bool:
    try:
        path.write_bytes(b"mine")
    except OSError:
        return False
    return os.path.getsize(path) == 4


def _load(home: Path, chance: random.Random, stop: threading.Event) -> None:
    """Files come, change and go."""
    while not stop.is_set():
        path, what = home / f"f{chance.randrange(60)}", chance.random()
        if what < 0.6 or not path.exists():
            path.write_bytes(chance.randbytes(chance.choice([100, 6000, 200_000, 1_500_000])))
        elif what < 0.8:
            path.unlink()
        else:
            with open(path, "r+b") as file:
                file.seek(chance.randrange(100_000))
                file.write(chance.randbytes(50_000))


def test_nothing_is_missing_after_many_kills(home: Path, budget: Budget) -> None:
    stop = threading.Event()
    with Cluster(home) as cluster, ThreadPoolExecutor(1) as threads:
        cluster.start("--block-size", "1MiB")
        home = cluster.mount("mnt")
        away = cluster.mirror("m1", "--store", f"file://{cluster.home}/own")
        try:
            away.server.start()
            loading = threads.submit(_load, home, random.Random(budget.seed), stop)
            for seed in budget.seeds():
                chance = random.Random(seed)
                assert not stop.wait(chance.uniform(0.5, 4))
                if chance.random() < 0.3:
                    away.server.kill()
                    away.server.start()
                for copier in copying(away):
                    os.kill(copier, signal.SIGKILL)
            stop.set()
            loading.result()
            expected = sums(home)
            cluster.unmount("mnt")
            last = cluster.status()["index_applied"]
            wait_for(lambda: has_all(away, last), "all to be there")
            cluster.server.stop()
            (cluster.home / "objects").rename(cluster.home / "gone")
            assert sums(cluster.mount("away", url=away.url)) == expected
            cluster.unmount("away")
            keelfs("mirror", "promote", away.address, "--yes")
            keelfs("fsck", "--deep", away.url)
        finally:
            stop.set()
            away.server.stop()
