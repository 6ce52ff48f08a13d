"""Dumps: a lost cluster is restored from the object store alone, and two volumes can share data safely."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import subprocess
from contextlib import closing
from itertools import islice
from pathlib import Path
from typing import Any

import pytest

from keelfs.admin.dump import dump_file
from keelfs.admin.dump.volume_load import load
from keelfs.admin_client import client_for
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.config.target import server_admin_addresses
from keelfs.metaserver.replica.tree_dump import BATCH_NODES
from keelfs.protos import dump_frames
from keelfs.protos.dump_pb2 import Batch
from tests.kit.real.cluster import VOLUME, Cluster, keelfs
from tests.kit.real.kernel_caches import sync_file_system
from tests.kit.trees import fill
from tests.kit.waiting import wait_for
from tests.system.volume import made_dump

pytestmark = pytest.mark.full


def seen(root: Path) -> dict[str, Any]:
    """Every name below `root` with its checksum, mode, links and time."""
    found: dict[str, Any] = {}
    for folder, folders, files in os.walk(root):
        for name in (*folders, *files):
            path = Path(folder, name)
            about = path.lstat()
            content: object = None
            if path.is_symlink():
                content = os.readlink(path)
            elif path.is_file():
                content = hashlib.sha256(path.read_bytes()).hexdigest()
            found[str(path.relative_to(root))] = (about.st_mode, about.st_nlink, about.st_size, about.st_mtime_ns, content)
    return found


def backups(store: str) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = json.loads(keelfs("backup", "list", store, "--json").stdout)
    return [one for one in found if one["name"] != "latest"]


def keep_house(url: str) -> None:
    """What administrators run now and then: nothing of it may touch what a volume needs."""
    keelfs("gc", url, "--delete", "--older-than", "0s")
    keelfs("fsck", url)


def test_every_kept_backup_has_every_byte_whatever_happened_since(home: Path) -> None:
    store = f"file://{home}/objects"
    first, second = home / "first", home / "second"
    first.mkdir()
    second.mkdir()
    with Cluster(first, store=store) as lost:
        root = lost.start_mounted()
        fill(root, seed=1)
        (root / "scratch").mkdir()
        subprocess.run(["chattr", "+d", root / "scratch"], check=True)
        os.link(root / "big", root / "scratch" / "big")
        (root / "scratch" / "checkpoint").write_bytes(os.urandom(2_000_000))
        left_out = wait_for(lambda: list((home / "objects").rglob("*_0_2000000")), "the upload")
        (root / "d1" / "closed, not synced").write_bytes(os.urandom(300_000))
        keelfs("backup", "run", lost.url)
        shutil.rmtree(root / "scratch")
        wanted = seen(root)
        wait_for(lambda: not left_out[0].exists(), "the data that was left out to go")
        for name in ("d1", "d2", "d3"):  # fewer inodes remain than the first backup has
            with open(root / "big", "r+b") as file:
                file.write(os.urandom(6 << 20))
            shutil.rmtree(root / name)
            (root / "d0" / "e0").rename(root / "d0" / "e1" / name) if name == "d2" else (root / name).write_text(name)
            sync_file_system(root)
            keelfs("compact", lost.url)
            keelfs("backup", "run", lost.url)
        wanted_last = seen(root)
        oldest, deleted, *later = [one["name"] for one in backups(store)]
        keelfs("backup", "delete", lost.url, deleted, "--yes")
        listed = keelfs("snapshot", "list", root).stdout
        assert [f"backup-{name}" in listed for name in (deleted, oldest, *later)] == [False, *[True] * (1 + len(later))]
        assert not (root / ".snapshots").exists()
        assert "keelfs backup restore" in keelfs("snapshot", "restore", root, f"backup-{oldest}", check=False).stderr
        shutil.rmtree(root / "d0")
        (root / "big").unlink()
        wanted_latest = seen(root)
        keelfs("compact", lost.url)
        wait_for(
            lambda: not json.loads(keelfs("volume", "show", lost.url, "--json").stdout)["slices_pending_deletion"],
            "the deletes",
        )
        keep_house(lost.url)
        keelfs("backup", "verify", lost.url)
        lost.server.kill()
        lost.kill_mount("mnt")
    shutil.rmtree(first)

    def blocks() -> int:
        return sum(len(names) for _, _, names in os.walk(home / "objects" / VOLUME / "chunks"))

    with Cluster(second, store=store) as found:
        keelfs("backup", "restore", store, "--data", found.data())
        found.server.start()
        keep_house(found.url)
        for name, then in ((oldest, wanted), (later[-1], wanted_last)):
            keelfs("backup", "restore", store, found.url_of("copy"), "--volume", VOLUME, "--backup", name)
            assert seen(found.mount("copy", url=found.url_of("copy"))) == then
            found.unmount("copy")
            keelfs("volume", "destroy", found.url_of("copy"), "--yes", "--force")
        before, root = blocks(), found.mount("mnt")
        for name in (oldest, *later):
            keelfs("backup", "delete", found.url, name, "--yes")
        wait_for(lambda: blocks() < before, "the data of the backups to go")
        keep_house(found.url)
        assert seen(root) == wanted_latest


def test_a_lost_cluster_is_restored_from_the_store_alone(home: Path) -> None:
    store = f"file://{home}/objects"
    first, second = home / "first", home / "second"
    first.mkdir()
    second.mkdir()
    with Cluster(first, store=store) as lost:
        lost.start_mounted()
        fill(lost.mountpoint, seed=1)
        sync_file_system(lost.mountpoint)
        wanted = seen(lost.mountpoint)
        keelfs("volume", "set", lost.url, "--backup-interval", "1s", "--backups", "2")
        wait_for(lambda: backups(store), "an automatic backup")
        lost.server.kill()
        lost.kill_mount("mnt")
    shutil.rmtree(first)

    with Cluster(second, store=store) as found:
        keelfs("backup", "restore", store, "--data", found.data())
        found.server.start()
        keep_house(found.url)
        again = found.mount("mnt")
        assert seen(again) == wanted
        keelfs("volume", "set", found.url, "--backup-interval", "0")
        for one in backups(store):
            keelfs("backup", "delete", found.url, one["name"], "--yes")
        # It is a volume as any other: what it deletes goes from the store, what it writes does not meet what was there.
        objects = home / "objects"
        before = {path for path in objects.rglob("*_*_*") if "chunks" in path.parts}
        os.unlink(again / "big")
        os.unlink(again / "d0" / "big too")
        wait_for(lambda: sum(path.exists() for path in before) < len(before), "the objects of a deleted file to go")
        fill(again / "d3", seed=2)
        del wanted["big"], wanted["d0/big too"]
        now = seen(again)
        assert {name: now[name][-1] for name in wanted} == {name: one[-1] for name, one in wanted.items()}


def test_neither_of_two_volumes_deletes_shared_data(home: Path) -> None:
    with Cluster(home) as cluster:
        cluster.start_mounted()
        fill(cluster.mountpoint, seed=3)
        sync_file_system(cluster.mountpoint)
        wanted = seen(cluster.mountpoint)
        keelfs("volume", "dump", cluster.url, home / "dump")
        copy = cluster.url.replace("/test", "/copy")
        refused = keelfs("volume", "load", home / "dump", copy, "--adopt", check=False)
        assert refused.returncode == 1
        assert "uses these objects" in refused.stderr
        keelfs("volume", "load", home / "dump", copy)
        other = cluster.mount("other", url=copy)

        shutil.rmtree(cluster.mountpoint / "d0")
        os.unlink(cluster.mountpoint / "big")
        wait_for(lambda: cluster.status()["slices_pending_deletion"] == 0, "the first volume to delete")
        keep_house(cluster.url)
        keep_house(copy)
        cluster.unmount("other")
        assert seen(cluster.mount("other", url=copy)) == wanted

        left = seen(cluster.mountpoint)
        for path in other.iterdir():
            shutil.rmtree(path) if path.is_dir() and not path.is_symlink() else path.unlink()
        wait_for(lambda: cluster.status()["slices_pending_deletion"] == 0, "the second volume to delete")
        cluster.unmount("other")
        keelfs("volume", "destroy", copy, "--yes", "--force")
        cluster.unmount("mnt")
        assert seen(cluster.mount("mnt")) == left


class CableCut(Exception):
    """The load ends here."""


def test_a_load_that_broke_off_goes_on_and_is_not_seen_before(home: Path) -> None:
    store, file = f"file://{home}/objects", home / "dump"
    made_dump.write(file, 2000, store)
    with Cluster(home, store=store) as cluster:
        cluster.server.start()
        client = client_for(server_admin_addresses(cluster.address, ""))

        def frames(cut: int):
            with dump_file.opened(str(file)) as source:
                for number, frame in enumerate(dump_file.checked(source, str(file))):
                    if number == cut:
                        raise CableCut
                    yield frame

        with pytest.raises(CableCut):
            load(client, frames(5), VOLUME, "", adopt=False)
        (home / "mnt").mkdir()
        mounted = keelfs("mount", cluster.url, home / "mnt", "--background", check=False)
        assert mounted.returncode
        assert "is being loaded" in mounted.stderr
        cluster.server.kill()
        cluster.server.start()
        done = load(client, frames(-1), VOLUME, "", adopt=False)
        assert (done.skipped, done.volume.inodes_used) == (4, 2003)
        client.close()
        keelfs("volume", "dump", cluster.url, home / "again")
        first, second = (
            json.loads(keelfs("volume", "dump", "--verify", name, "--json").stdout) for name in (file, home / "again")
        )
        assert [first[key] for key in ("files", "names", "bytes")] == [second[key] for key in ("files", "names", "bytes")]


def test_giving_up_a_load_leaves_the_objects_that_it_was_to_adopt(home: Path) -> None:
    store, file, kept = f"file://{home}/objects", home / "dump", home / "objects/made/chunks/0/0/1_0_1"
    made_dump.write(file, 1, store)
    kept.parent.mkdir(parents=True)
    kept.write_bytes(b"x")
    with Cluster(home, store=store) as cluster:
        cluster.server.start()
        with (
            closing(client_for(server_admin_addresses(cluster.address, ""))) as client,
            dump_file.opened(str(file)) as source,
            pytest.raises(ClientError, match="no end"),
        ):
            load(client, islice(dump_file.checked(source, str(file)), 1), VOLUME, "", adopt=True)
        keelfs("gc", cluster.url, "--delete", "--older-than", "0s")
        keelfs("volume", "destroy", cluster.url, "--yes", "--force")
        assert kept.exists()


def test_a_dump_of_many_batches_is_loaded_and_dumped_again(home: Path) -> None:
    """bench/large_trees.py measures the time and the memory for a million files."""
    files, file = 20_000, home / "dump"
    store = f"file://{home}/objects"
    made_dump.write(file, files, store)
    with Cluster(home, store=store) as cluster:
        cluster.server.start()
        load = keelfs("volume", "load", file, cluster.url, check=False)  # the objects of this dump do not exist
        assert (load.returncode, "the store lacks data" in load.stderr) == (ExitCode.PARTIAL, True), load.stderr[-2000:]
        keelfs("volume", "dump", cluster.url, home / "again")
        again = json.loads(keelfs("volume", "dump", "--show", home / "again", "--json").stdout)
        assert again["files"] == files
        with dump_file.opened(str(home / "again")) as source:
            frames = dump_file.checked(source, "again")
            sizes = [len(Batch.FromString(frame.message).nodes) for frame in frames if frame.kind == dump_frames.BATCH]
        assert len(sizes) > files // BATCH_NODES > 1
        assert max(sizes) <= BATCH_NODES  # this bounds the memory


def test_a_load_and_a_restore_name_the_files_that_lack_data(home: Path) -> None:
    with Cluster(home) as cluster:
        cluster.start_mounted()
        (cluster.mountpoint / "damaged").write_bytes(os.urandom(1 << 20))
        sync_file_system(cluster.mountpoint)
        lost = list((home / "objects" / "test" / "chunks").rglob("*_*_*"))
        (cluster.mountpoint / "intact").write_bytes(os.urandom(1 << 20))
        sync_file_system(cluster.mountpoint)
        keelfs("volume", "dump", cluster.url, home / "dump")
        keelfs("volume", "load", home / "dump", cluster.url_of("whole"))
        assert "whole" not in keelfs("backup", "run", cluster.mountpoint).stderr  # a path names one volume
        for path in lost:
            path.unlink()
        for done in (
            keelfs("volume", "load", home / "dump", cluster.url_of("loaded"), check=False),
            keelfs("backup", "restore", cluster.store, cluster.url_of("restored"), "--volume", "test", check=False),
        ):
            assert done.returncode == 3, done.stderr
            assert "/damaged" in done.stderr
            assert "/intact" not in done.stderr
