"""`keelfs compact`, `keelfs gc` and a mount's automatic compaction, with real processes and both kinds of store."""

from __future__ import annotations

import os
import random
import subprocess
import sys
import threading
from contextlib import closing
from pathlib import Path

import pytest

from keelfs.client.data.background_compaction import EXTENTS_PAUSED
from keelfs.objects.sharing import is_note
from tests.kit.real.cluster import Cluster, answer
from tests.kit.stores.object_servers import Bucket, Folder
from tests.kit.waiting import wait_for

pytestmark = pytest.mark.full


def objects(store: Bucket | Folder) -> list[str]:
    """Return the keys in the store, except for those of the volume's notes."""
    return [key for key in store.keys() if not is_note(key)]  # noqa: SIM118  # not a dict


def scatter(path: Path, pieces: int, seed: int = 0) -> bytes:
    """Write a file in many pieces, in random order and with an fsync after each. Return its contents."""
    rng = random.Random(seed)
    with path.open("wb", buffering=0) as file:
        for index in rng.sample(range(pieces), pieces):
            file.seek(index * 5000)
            file.write(rng.randbytes(5000))
            os.fsync(file.fileno())
    return path.read_bytes()


def test_compact_merges_the_slices_of_each_file_into_one(home: Path) -> None:
    store = Folder(home / "objects")
    with Cluster(home) as cluster:
        cluster.start_mounted()
        folder = cluster.mountpoint / "d"
        folder.mkdir()
        contents = {folder / name: scatter(folder / name, 12, seed) for seed, name in enumerate("ab")}
        assert len(objects(store)) == 24
        report = answer(cluster, "compact", folder)
        assert (report["files"], report["compacted"], report["slices"], report["failed"]) == (2, 2, 22, 0)
        assert answer(cluster, "compact", cluster.url + "/d")["compacted"] == 0
        wait_for(lambda: len(objects(store)) == 2, "the old objects to go")
        assert {path: path.read_bytes() for path in contents} == contents


def test_gc_keeps_uncommitted_blocks_until_their_session_has_ended(home: Path, moto: int) -> None:
    """Blocks are uploaded long before they are committed. `--older-than` is only a second safeguard for them."""
    with closing(Bucket(moto)) as store, Cluster(home, store=store.url, env=store.env) as cluster:
        cluster.start("--block-size", "64KiB")
        cluster.mount("mnt")
        data = random.Random(1).randbytes(20 * 65536)
        leaked = "test/chunks/0/0/900_0_5"  # its slice number is allocated to the session, which may still write it
        store.put(leaked, b"12345")
        store.put("test/notes", b"of somebody")
        with (cluster.mountpoint / "f").open("wb", buffering=0) as file:
            file.write(data[:65536])
            os.fsync(file.fileno())
            for _ in range(2):  # the mount's background commit after 5 s may be in progress now
                file.write(data[file.tell() : file.tell() + 10 * 65536])
            file.write(data[file.tell() :])
            wait_for(lambda: len(objects(store)) == 22, "the blocks to be stored")
            report = answer(cluster, "gc", cluster.mountpoint, "--delete", "--older-than", "0s")
        assert report["live"]["objects"] + report["writing"]["objects"] == 21
        assert (report["leaked"]["objects"], report["unknown"]["objects"]) == (0, 1)
        cluster.unmount("mnt")
        assert answer(cluster, "gc", cluster.url)["young"]["objects"] == 1
        assert len(objects(store)) == 22
        report = answer(cluster, "gc", cluster.url, "--older-than", "0s", "--delete")
        assert (report["removed"], report["unknown_names"]) == ({"objects": 1, "bytes": 5}, ["test/notes"])
        assert len(objects(store)) == 21
        cluster.mount("mnt", "--cache-size", "0")
        assert (cluster.mountpoint / "f").read_bytes() == data


def test_a_mount_compacts_what_it_wrote_while_others_read_and_write(home: Path) -> None:
    """The reader's extent maps are constantly stale, and the old objects are deleted at once (--delete-delay 0s)."""
    with Cluster(home) as cluster:
        cluster.start_mounted()
        other = cluster.mount("other")
        path = cluster.mountpoint / "f"
        expected = scatter(path, 200)
        stop, mismatches = threading.Event(), list[str]()

        def read() -> None:
            rng = random.Random(1)
            while not stop.is_set():
                offset = rng.randrange(len(expected))
                with (other / "f").open("rb", buffering=0) as file:
                    if os.pread(file.fileno(), 9000, offset) != expected[offset : offset + 9000]:
                        mismatches.append(f"at {offset}")

        def wait_for_compaction() -> None:
            wait_for(lambda: len(Folder(home / "objects").keys()) < 20 + EXTENTS_PAUSED, "the mount to compact the file")

        reader = threading.Thread(target=read)
        reader.start()
        try:
            # A compaction that ends in the middle of a round would leave too few writes to trigger another.
            wait_for_compaction()
            for _ in range(2):
                with path.open("r+b", buffering=0) as file:
                    for offset in range(0, 200 * 5000, 5000):
                        file.seek(offset)
                        file.write(expected[offset : offset + 4500])
                        os.fsync(file.fileno())
                wait_for_compaction()
        finally:
            stop.set()
            reader.join()
        assert mismatches == []
        assert path.read_bytes() == expected
        assert (other / "f").read_bytes() == expected


def test_a_killed_compaction_leaves_files_intact_and_gc_removes_its_garbage(home: Path) -> None:
    with Cluster(home) as cluster:
        cluster.start_mounted()
        expected = [scatter(cluster.mountpoint / f"f{number}", 12, number) for number in range(4)]
        assert answer(cluster, "compact", "--dry-run", cluster.url)["compacted"] == 4  # the mount has not compacted them
        for _ in range(3):
            old_objects = cluster.objects("*_*_*")
            command = [sys.executable, "-m", "keelfs", "compact", str(cluster.mountpoint)]
            with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as child:
                wait_for(lambda: cluster.objects("*_*_*") - old_objects or child.poll() is not None, "an upload")  # noqa: B023
                child.kill()
        wait_for(lambda: len(cluster.status()["sessions"]) == 1, "the sessions of the killed commands to end")
        answer(cluster, "gc", cluster.url, "--older-than", "0s", "--delete")
        assert [(cluster.mountpoint / f"f{number}").read_bytes() for number in range(4)] == expected
        assert answer(cluster, "gc", cluster.url, "--older-than", "0s")["leaked"]["objects"] == 0
