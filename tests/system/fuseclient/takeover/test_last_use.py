"""Reads through the kernel and the Python API reach the use map, also when the mount's process dies before its report."""

from __future__ import annotations

import json
import os
from datetime import UTC, datetime
from pathlib import Path

import pytest

import keelfs
from tests.kit.real.cluster import Cluster
from tests.kit.real.held_mounts import Held, attach, mounted
from tests.kit.syscalls import copy_file_range

pytestmark = pytest.mark.full


def names_marked_as_read(cluster: Cluster, directory: str, volume: str = "") -> set[str]:
    inodes = {entry.name: entry.inode() for entry in os.scandir(cluster.mountpoint / directory)}
    with cluster.admin() as admin:
        volume = volume or cluster.url.rpartition("/")[2]
        return {name for name, ino in inodes.items() if admin.inode_info(volume, ino=ino).read_day}


def fill(cluster: Cluster, directory: str, *names: str) -> None:
    (top := cluster.mountpoint / directory).mkdir(exist_ok=True)
    for name in names:
        (top / name).write_bytes(b"" if name == "empty" else b"x" * 10_000)
    (top / "link").symlink_to("elsewhere")


def test_reads_by_a_noatime_mount_and_by_the_api_reach_the_use_map(cluster: Cluster, tmp_path: Path) -> None:
    fill(cluster, "uses", "read", "empty", "source", "api", "warmed")
    mount, start_date = Held(cluster, "uses"), str(datetime.now(UTC).date())
    with mounted(mount, "-o", "noatime", "--cache-dir", tmp_path):
        top = mount.path / "uses"
        cluster.keelfs("warmup", top)
        cluster.keelfs("file", "info", top / "warmed")
        assert (top / "read").read_bytes() != (top / "empty").read_bytes()
        (top / "link").readlink()
        mount.crash()
        with (top / "source").open("rb") as source, (top / "copy").open("wb") as copy:
            copy_file_range(source.fileno(), copy.fileno(), 10_000)
        (top / "leased").mkdir()
        (top / "leased/new").write_bytes(b"new")
        (top / "leased/new").read_bytes()
    with keelfs.Volume(cluster.url, read_only=True) as volume, volume.open("uses/api", "rb") as file:
        file.read()
    assert names_marked_as_read(cluster, "uses") == {"read", "empty", "link", "source", "api"}
    assert names_marked_as_read(cluster, "uses/leased") == {"new"}
    file_info = json.loads(cluster.keelfs("file", "info", "--json", cluster.mountpoint / "uses/read").stdout)
    assert file_info["last_read"] in (start_date, str(datetime.now(UTC).date()))


def test_reads_of_a_mounted_snapshot_reach_the_use_map(cluster: Cluster) -> None:
    fill(cluster, "shot", "read", "empty", "listed")
    cluster.keelfs("snapshot", "create", cluster.mountpoint / "shot", "s")
    mount = Held(cluster, "shot")
    with mounted(mount, url=f"{cluster.url}/shot@s"):
        assert all(path.lstat() for path in mount.path.iterdir())
        assert (mount.path / "read").read_bytes() != (mount.path / "empty").read_bytes()
        (mount.path / "link").readlink()
        mount.crash()
    assert names_marked_as_read(cluster, "shot") == {"read", "empty", "link"}


def test_reads_below_a_junction_reach_the_use_map(two_groups: Cluster) -> None:
    fill(two_groups, name := attach(two_groups), "read", "unread")
    mount = Held(two_groups, "uses")
    with mounted(mount, "-o", "ro"):
        (mount.path / name / "read").read_bytes()
        mount.crash()
        os.statvfs(mount.path / name)  # waits until the successor has resumed the volume
    assert names_marked_as_read(two_groups, name, name) == {"read"}
