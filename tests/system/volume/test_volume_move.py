"""A volume goes to another store while programs use it, and the old store can go."""

from __future__ import annotations

import os
import random
import shutil
import threading
from pathlib import Path

import pytest

from tests.kit.real.cluster import Cluster, keelfs
from tests.kit.real.kernel_caches import sync_file_system
from tests.kit.waiting import let_pass


@pytest.mark.full
def test_a_volume_moves_while_it_is_written_to(home: Path) -> None:
    written: dict[str, bytes] = {}
    stop = threading.Event()

    def write(top: Path) -> None:
        chance = random.Random(5)
        while not stop.is_set():
            name, data = f"w{len(written)}", chance.randbytes(200_000)
            (top / name).write_bytes(data)
            written[name] = data
            let_pass(0.02, "the faster it writes, the more there is to move")

    with Cluster(home) as cluster:
        cluster.start_mounted()
        other = cluster.mount("other")
        (cluster.mountpoint / "first").write_bytes(b"x" * 5_000_000)
        (cluster.mountpoint / "gone").write_bytes(b"y" * 5_000_000)
        writing = threading.Thread(target=write, args=(cluster.mountpoint,))
        writing.start()
        try:
            done = keelfs("volume", "set", cluster.url, "--store", f"file://{home}/new/objects")
        finally:
            stop.set()
            writing.join()
        assert "keeps its objects" in done.stderr
        assert "backups still go to" in done.stderr
        keelfs("backup", "setup", cluster.address, "--store", f"file://{home}/new/objects")
        os.unlink(other / "gone")
        (cluster.home / "objects").rename(cluster.home / "put away")
        cluster.unmount("other")
        shutil.rmtree(home / "other.cache", ignore_errors=True)
        again = cluster.mount("other")
        assert (again / "first").read_bytes() == b"x" * 5_000_000
        assert {name: (again / name).read_bytes() for name in written} == written
        keelfs("fsck", "--deep", cluster.url)
        keelfs("gc", cluster.url, "--delete", "--older-than", "0s")
        assert (again / "first").read_bytes() == b"x" * 5_000_000


def test_another_spelling_of_the_store_copies_nothing(home: Path) -> None:
    with Cluster(home) as cluster:
        cluster.start_mounted()
        (cluster.mountpoint / "f").write_bytes(b"x" * 100_000)
        sync_file_system(cluster.mountpoint)
        (home / "link").symlink_to(home / "objects")
        assert "another address" in keelfs("volume", "set", cluster.url, "--store", f"file://{home}/link").stderr
        (home / "taken" / "test").mkdir(parents=True)
        (home / "taken" / "test" / "theirs").write_bytes(b"x")
        refused = keelfs("volume", "set", cluster.url, "--store", f"file://{home}/taken", check=False)
        assert "not this volume's" in refused.stderr
        assert (cluster.mountpoint / "f").read_bytes() == b"x" * 100_000


@pytest.mark.full
def test_a_volume_takes_along_what_it_shares_with_another_one(home: Path) -> None:
    with Cluster(home) as cluster:
        cluster.start_mounted()
        (cluster.mountpoint / "f").write_bytes(b"x" * 300_000)
        sync_file_system(cluster.mountpoint)
        keelfs("volume", "dump", cluster.url, home / "dump")
        copy = cluster.url.replace("/test", "/copy")
        keelfs("volume", "load", home / "dump", copy)
        keelfs("volume", "set", copy, "--store", f"file://{home}/new")
        assert not list((home / "objects" / "test" / "shared").glob("*_*"))  # the copy needs nothing there any more
        (cluster.mountpoint / "f").unlink()
        keelfs("gc", copy, "--delete", "--older-than", "0s")
        keelfs("fsck", cluster.url)
        (home / "objects").rename(home / "put away")
        assert (cluster.mount("copy", url=copy) / "f").read_bytes() == b"x" * 300_000
