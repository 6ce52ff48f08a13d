"""`keelfs compact`, `keelfs gc` and what a mount compacts by itself, with real processes and both kinds of store."""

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
    """What is in the store, without its notes about the volume."""
    return [key for key in store.keys() if not is_note(key)]  # noqa: SIM118  # no dictionary


def scatter(path: Path, pieces: int, seed: int = 0) -> bytes:
    """A file that was written in many pieces, each synced; its contents."""
    rng = random.Random(seed)
    with path.open("wb", buffering=0) as file:
        for at in rng.sample(range(pieces), pieces):
            file.seek(at * 5000)
            file.write(rng.randbytes(5000))
            os.fsync(file.fileno())
    return path.read_bytes()


def test_pieces_become_one(home: Path) -> None:
    store = Folder(home / "objects")
    with Cluster(home) as cluster:
        cluster.start_mounted()
        folder = cluster.mountpoint / "d"
        folder.mkdir()
        contents = {folder / name: scatter(folder / name, 12, seed) for seed, name in enumerate("ab")}
        assert len(objects(store)) == 24
        done = answer(cluster, "compact", folder)
        assert (done["files"], done["compacted"], done["slices"], done["failed"]) == (2, 2, 22, 0)
        assert answer(cluster, "compact", cluster.url + "/d")["compacted"] == 0
        wait_for(lambda: len(objects(store)) == 2, "the old objects to go")
        assert {path: path.read_bytes() for path in contents} == contents


def test_data_being_written_is_no_garbage_but_that_of_a_dead_client_is(home: Path, moto: int) -> None:
    """Blocks are stored long before their file is: `--older-than` is no more than a second belt."""
    with closing(Bucket(moto)) as store, Cluster(home, store=store.url, env=store.env) as cluster:
        cluster.start("--block-size", "64KiB")
        cluster.mount("mnt")
        data = random.Random(1).randbytes(20 * 65536)
        leaked = "test/chunks/0/0/900_0_5"  # of a number that the session has: it may still write it
        store.put(leaked, b"12345")
        store.put("test/notes", b"of somebody")
        with (cluster.mountpoint / "f").open("wb", buffering=0) as file:
            file.write(data[:65536])
            os.fsync(file.fileno())
            for _ in range(2):  # what the mount stores behind after 5 s may be under way just now
                file.write(data[file.tell() : file.tell() + 10 * 65536])
            file.write(data[file.tell() :])
            wait_for(lambda: len(objects(store)) == 22, "the blocks to be stored")
            found = answer(cluster, "gc", cluster.mountpoint, "--delete", "--older-than", "0s")
        assert found["live"]["objects"] + found["writing"]["objects"] == 21
        assert (found["leaked"]["objects"], found["unknown"]["objects"]) == (0, 1)
        cluster.unmount("mnt")
        assert answer(cluster, "gc", cluster.url)["young"]["objects"] == 1
        assert len(objects(store)) == 22
        found = answer(cluster, "gc", cluster.url, "--older-than", "0s", "--delete")
        assert (found["removed"], found["unknown_names"]) == ({"objects": 1, "bytes": 5}, ["test/notes"])
        assert len(objects(store)) == 21
        cluster.mount("mnt", "--cache-size", "0")
        assert (cluster.mountpoint / "f").read_bytes() == data


def test_a_mount_compacts_what_it_wrote_while_others_read_and_write(home: Path) -> None:
    """The readers' maps are old all the time, and the old objects go at once (--delete-delay 0s)."""
    with Cluster(home) as cluster:
        cluster.start_mounted()
        other = cluster.mount("other")
        path = cluster.mountpoint / "f"
        wanted = scatter(path, 200)
        stop, wrong = threading.Event(), list[str]()

        def read() -> None:
            rng = random.Random(1)
            while not stop.is_set():
                at = rng.randrange(len(wanted))
                with (other / "f").open("rb", buffering=0) as file:
                    if os.pread(file.fileno(), 9000, at) != wanted[at : at + 9000]:
                        wrong.append(f"at {at}")

        def wait_for_compaction() -> None:
            wait_for(lambda: len(Folder(home / "objects").keys()) < 20 + EXTENTS_PAUSED, "the mount to compact the file")

        reader = threading.Thread(target=read)
        reader.start()
        try:
            wait_for_compaction()  # one that ends in the middle of a round leaves too few writes for another
            for _ in range(2):
                with path.open("r+b", buffering=0) as file:
                    for at in range(0, 200 * 5000, 5000):
                        file.seek(at)
                        file.write(wanted[at : at + 4500])
                        os.fsync(file.fileno())
                wait_for_compaction()
        finally:
            stop.set()
            reader.join()
        assert wrong == []
        assert path.read_bytes() == wanted
        assert (other / "f").read_bytes() == wanted


def test_compaction_that_is_killed_leaves_the_files_and_garbage(home: Path) -> None:
    with Cluster(home) as cluster:
        cluster.start_mounted()
        wanted = [scatter(cluster.mountpoint / f"f{number}", 12, number) for number in range(4)]
        assert answer(cluster, "compact", "--dry-run", cluster.url)["compacted"] == 4  # the mount has left them
        for _ in range(3):
            known = cluster.objects("*_*_*")
            command = [sys.executable, "-m", "keelfs", "compact", str(cluster.mountpoint)]
            with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as child:
                wait_for(lambda: cluster.objects("*_*_*") - known or child.poll() is not None, "an upload")  # noqa: B023
                child.kill()
        wait_for(lambda: len(cluster.status()["sessions"]) == 1, "the sessions of the killed commands to end")
        answer(cluster, "gc", cluster.url, "--older-than", "0s", "--delete")
        assert [(cluster.mountpoint / f"f{number}").read_bytes() for number in range(4)] == wanted
        assert answer(cluster, "gc", cluster.url, "--older-than", "0s")["leaked"]["objects"] == 0
