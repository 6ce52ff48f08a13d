"""Freeing space needs no free space.

The runbook's steps recover from a full store, a full disk, an exceeded quota, and deletions that are held for a mirror.
"""

from __future__ import annotations

import errno
import os
import re
import subprocess
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from keelfs.base.exit_codes import ExitCode
from tests.kit.outcomes import refused
from tests.kit.real.cluster import Cluster
from tests.kit.real.small_disk import MIB, fill, free_bytes, small_disk, write_and_sync
from tests.kit.waiting import wait_for

pytestmark = pytest.mark.full


def empty_trash(top: Path) -> None:
    subprocess.run(["sync", top], check=True)
    subprocess.run(["find", top / ".trash", "-ignore_readdir_race", "-mindepth", "3", "-delete"], check=True)


def write_until_refused(directory: Path, size: int) -> int | None:
    """Write files of `size` bytes until a write fails, and return its errno. Return None if no write fails."""
    try:
        for number in range(10_000):
            write_and_sync(directory / f"f{number}", os.urandom(size))
    except OSError as error:
        return error.errno
    return None


@pytest.mark.parametrize("has_backups", [True, False])
def test_space_can_be_freed_when_the_store_is_full(home: Path, has_backups: bool) -> None:
    with small_disk(home / "objects", 24) as disk, Cluster(home) as cluster:
        cluster.start("--trash-days", 1)
        top = cluster.mount("mnt")
        write_and_sync(top / "old", os.urandom(12 * MIB))
        cluster.keelfs("snapshot", "create", top, "before")
        cluster.keelfs("backup", "run", cluster.url)
        fill(disk, leave=0)
        cluster.unmount("mnt")
        cluster.server.kill()
        cluster.server.start()
        if not has_backups:
            cluster.keelfs("backup", "setup", cluster.address, "--off")
        cluster.mount("mnt")
        assert refused(lambda: write_and_sync(top / "new", os.urandom(MIB))) == errno.ENOSPC
        (top / "old").unlink()
        gc = cluster.keelfs("gc", cluster.url, "--delete", check=False)
        assert gc.returncode == ExitCode.PARTIAL
        assert "12 MiB are in the trash" in gc.stderr
        empty_trash(top)
        cluster.keelfs("snapshot", "delete", top, "before")
        [backup] = re.findall(r"backup-\w+", cluster.keelfs("snapshot", "list", top).stdout)
        cluster.keelfs("backup", "delete", cluster.url, backup, "--yes")
        release = partial(cluster.keelfs, "gc", cluster.url, "--delete", "--ahead-of-backups", check=False)
        wait_for(lambda: release() and free_bytes(disk) > 11 * MIB, "the objects to be deleted")
        write_and_sync(top / "new", os.urandom(4 * MIB))
        cluster.keelfs("gc", cluster.url, "--delete")
        fill(disk, leave=0)
        cluster.unmount("mnt")
        cluster.keelfs("volume", "destroy", cluster.url, "--yes", "--force")
        assert free_bytes(disk) > 3 * MIB


def test_a_plain_gc_keeps_the_data_of_the_latest_backup_in_a_full_store_and_names_the_way_out(home: Path) -> None:
    with small_disk(home / "objects", 24) as disk, Cluster(home) as cluster:
        top = cluster.start_mounted()
        write_and_sync(top / "old", os.urandom(12 * MIB))
        with cluster.admin() as client:
            client.flush_backups()
        fill(disk, leave=0)
        (top / "old").unlink()
        gc = partial(cluster.keelfs, "gc", cluster.url, "--delete", check=False)
        wait_for(lambda: "--ahead-of-backups" in gc().stderr, "gc to name the way out")
        status = cluster.keelfs("status", cluster.address, check=False)
        assert ("--ahead-of-backups" in status.stdout + status.stderr, free_bytes(disk) < MIB) == (True, True)
        assert "without their data" in gc("--ahead-of-backups").stderr
        wait_for(lambda: free_bytes(disk) > 11 * MIB, "the objects to be deleted")
        cluster.keelfs("backup", "verify", cluster.url)


def test_a_failed_rehearsal_keeps_leaked_objects_whichever_node_gc_asks(home: Path) -> None:
    """Regression: `gc` and `backup list` asked the first node that answered, and a follower reports no rehearsal."""
    with Cluster(home, 3) as cluster:
        top = cluster.start_mounted()
        write_and_sync(top / "old", os.urandom(MIB))
        [leaked] = cluster.objects(f"*_{MIB}")
        (top / "old").unlink()
        cluster.unmount("mnt")
        cluster.mount("mnt")  # a new session does not own the object's number
        with cluster.admin() as client:
            wait_for(lambda: not any(piece.used or piece.pending_deletions for piece in client.slices_in_use()), "the deletion")
            client.note_rehearsal(client.backup_settings().archive, "planted damage", "")
        leaked.parent.mkdir(parents=True, exist_ok=True)
        leaked.write_bytes(bytes(MIB))
        for name in cluster.nodes:
            at = cluster.url, "--admin", cluster.place(name).admin
            assert "planted damage" in cluster.keelfs("gc", *at, "--delete", "--older-than", "0s", check=False).stderr
            assert ("planted damage" in cluster.keelfs("backup", "list", *at).stderr, leaked.exists()) == (True, True)


def test_a_store_that_a_mirror_reads_can_be_freed_ahead_of_the_backups(home: Path) -> None:
    with small_disk(home / "objects", 24) as disk, Cluster(home) as cluster:
        top = cluster.start_mounted()
        write_and_sync(top / "old", os.urandom(12 * MIB))
        with cluster.mirror("m1") as mirror:
            mirror.server.start()
            fill(disk, leave=0)
            (top / "old").unlink()
            release = partial(cluster.keelfs, "gc", cluster.url, "--delete", "--ahead-of-backups", check=False)
            wait_for(lambda: release() and free_bytes(disk) > 11 * MIB, "the objects to be deleted")


def test_delete_commands_report_how_much_space_they_free(home: Path) -> None:
    with Cluster(home) as cluster:
        (folder := cluster.start_mounted() / "folder").mkdir()
        write_and_sync(folder / "old", os.urandom(2 * MIB))
        cluster.keelfs("snapshot", "create", folder, "shared")
        for _ in range(2):
            cluster.keelfs("backup", "run", cluster.url)
        write_and_sync(folder / "old", os.urandom(2 * MIB))
        cluster.keelfs("snapshot", "create", folder, "alone")
        write_and_sync(folder / "old", os.urandom(2 * MIB))
        listing = cluster.keelfs("snapshot", "list", cluster.url, "--recursive").stdout
        assert re.findall(r"(?m)^(\w+) .* /folder$", listing) == ["shared", "alone"]
        first, second = re.findall(r"backup-(\w+)", listing)
        cluster.keelfs("backup", "restore", cluster.url, cluster.url_of("copy"), "--backup", first)
        assert "below test/ stay" in cluster.keelfs("volume", "destroy", cluster.url_of("copy"), "--yes", "--force").stderr
        assert "frees 2 MiB" in cluster.keelfs("snapshot", "delete", folder, "alone").stderr
        assert "frees no space" in cluster.keelfs("snapshot", "delete", folder, "shared").stderr
        assert "frees no space" in cluster.keelfs("backup", "delete", cluster.url, f"backup-{first}", "--yes").stderr
        assert "frees 2 MiB" in cluster.keelfs("backup", "delete", cluster.url, second, "--yes").stderr


def test_space_can_be_freed_when_metadata_has_filled_the_disk(home: Path) -> None:
    """The disk is so small that it also has no room for a whole log segment."""
    with small_disk(home / "n1", 84), Cluster(home, options=("--changelog-size", "1MiB")) as cluster:
        cluster.start("--trash-days", 1)
        top = cluster.mount("mnt")
        assert write_until_refused(top, 4000) == errno.ENOSPC
        wait_for(lambda: cluster.status()["read_only"], "the shortage to be reported")
        for path in top.iterdir():
            path.unlink()
        empty_trash(top)
        wait_for(lambda: not cluster.status()["read_only"], "the deletions to end the shortage")
        write_and_sync(top / "new", b"data")


LIMITS = {
    "capacity": ("volume", "", "--capacity", "1MiB"),
    "volume inodes": ("volume", "", "--inodes", 12),
    "bytes": ("quota", "/dir", "--bytes", "1MiB"),
    "inodes": ("quota", "/dir", "--inodes", 4),
    "user": ("quota", "", "--user", 0, "--bytes", "1MiB", "--inodes", 12),
    "trash": ("quota", "/dir", "--bytes", "1MiB", "--trash-bytes", "4KiB", "--trash-inodes", 1),
}


@pytest.mark.parametrize("limit", LIMITS)
def test_space_can_be_freed_while_a_limit_is_exceeded(home: Path, limit: str) -> None:
    command, path, *options = LIMITS[limit]
    with Cluster(home) as cluster:
        cluster.start("--trash-days", 1)
        top = cluster.mount("mnt")
        (directory := top / "dir").mkdir()
        (directory / "tree").mkdir()
        for name in ("tree/file", *map(str, range(16))):
            write_and_sync(directory / name, bytes(MIB // 4))
        cluster.keelfs("snapshot", "create", directory, "before")
        cluster.keelfs("backup", "run", cluster.url)
        cluster.keelfs(command, "set", cluster.url + path, *options)
        assert write_until_refused(directory, MIB // 4) in (errno.ENOSPC, errno.EDQUOT)
        os.truncate(directory / "0", 5000)
        (directory / "1").write_bytes(b"")
        subprocess.run(["fallocate", "--punch-hole", "--offset", "4096", "--length", "8192", directory / "2"], check=True)
        os.rename(directory / "3", directory / "4")
        cluster.keelfs("file", "remove", directory / "tree")
        for file in directory.iterdir():
            file.unlink()
        empty_trash(top)
        cluster.keelfs("snapshot", "delete", directory, "before")
        write = ["dd", "if=/dev/zero", f"of={directory}/new", "bs=512K", "count=1", "conv=fsync", "status=none"]
        wait_for(lambda: not subprocess.run(write, check=False).returncode, "room for a new file")


def test_a_volume_can_be_claimed_by_its_mount_point(home: Path) -> None:
    with Cluster(home) as cluster:
        assert "belong to this cluster" in cluster.keelfs("volume", "claim", cluster.start_mounted()).stderr


def test_forgetting_an_offline_mirror_releases_held_deletions(home: Path) -> None:
    with Cluster(home) as cluster:
        top = cluster.start_mounted()
        write_and_sync(top / "old", os.urandom(2 * MIB))
        with cluster.mirror("m1") as mirror, cluster.admin() as client:
            mirror.server.start()
            wait_for(lambda: [entry for entry in client.status().mirrors if not entry.announced], "the mirror's report")
            mirror.server.stop()
            (top / "old").unlink()
            wait_for(lambda: client.status().deletions_held, "the deletion to be overdue")
        gc = cluster.keelfs("gc", cluster.url, "--delete", check=False)
        assert gc.returncode == ExitCode.PARTIAL
        status = cluster.keelfs("status", "--check", cluster.address)
        assert "2 MiB of deleted data stay in the store for the mirror" in status.stdout + status.stderr
        [name] = re.findall(r"keelfs mirror forget (\w+)", gc.stderr)
        cluster.keelfs("mirror", "forget", name, cluster.address)
        wait_for(lambda: not cluster.objects("*_*"), "the objects to be deleted")
        cluster.keelfs("gc", cluster.url, "--delete")


def test_a_mirror_with_a_full_store_recovers_when_files_are_deleted(home: Path) -> None:
    with small_disk(home / "own", 6) as mirror_store, Cluster(home) as cluster:
        top = cluster.start_mounted()
        write_and_sync(top / "copied", os.urandom(4 * MIB))
        with cluster.mirror("m1", "--store", f"file://{mirror_store}") as mirror, ExitStack() as stack:
            mirror.server.start()
            client = stack.enter_context(mirror.admin())
            wait_for(lambda: client.mirror_status().data_index, "the first copy")
            write_and_sync(top / "too large", os.urandom(8 * MIB))
            write_and_sync(top / "kept", os.urandom(3 * MIB))
            wait_for(lambda: "enlarge the store" in client.mirror_status().data_trouble, "the mirror to report its store")
            for site in (mirror, cluster):
                check = partial(site.keelfs, "status", "--check", site.address, check=False)
                wait_for(
                    lambda check=check: re.match("(?s)degraded.*enlarge the store", check().stdout), "the verdict", every_s=1
                )
            (top / "copied").unlink()
            (top / "too large").unlink()
            wait_for(lambda: len(cluster.objects("*_*")) == 1, "the source to delete", 150)
            assert [path.name for path in mirror_store.glob("*/chunks/**/*_*")] == [
                path.name for path in cluster.objects("*_*")
            ]


def test_deletes_work_across_failovers_when_all_disks_are_full(home: Path) -> None:
    with ExitStack() as stack:
        disks = [stack.enter_context(small_disk(home / name, 100)) for name in ("n1", "n2", "n3")]
        cluster = stack.enter_context(Cluster(home, 3))
        top = cluster.start_mounted()
        for name in ("kept", *cluster.nodes):
            write_and_sync(top / name, b"data")
        for _ in range(100):  # more than the log's first segment
            os.setxattr(top / "kept", "user.a", os.urandom(50_000))
        for disk in disks:
            fill(disk, leave=0)
        for name, node in cluster.nodes.items():
            node.kill()
            (top / name).unlink()
            subprocess.run(["sync", top], check=True)
            fill(home / name, leave=0)
            node.start()
        for disk in disks:
            (disk / "ballast").unlink()
        wait_for(lambda: not subprocess.run(["touch", top / "new"], check=False).returncode, "room for a new file")
        assert {path.name: path.read_bytes() for path in cluster.mount("other").glob("[!.]*")} == {"kept": b"data", "new": b""}
        cluster.keelfs("cluster", "verify", cluster.address)
