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

pytestmark = pytest.mark.full


def read_among(cluster: Cluster, directory: str, volume: str = "") -> set[str]:
    inodes = {one.name: one.inode() for one in os.scandir(cluster.mountpoint / directory)}
    with cluster.admin() as admin:
        volume = volume or cluster.url.rpartition("/")[2]
        return {name for name, ino in inodes.items() if admin.inode_info(volume, ino=ino).read_day}


def fill(cluster: Cluster, directory: str, *names: str) -> None:
    (top := cluster.mountpoint / directory).mkdir(exist_ok=True)
    for name in names:
        (top / name).write_bytes(b"" if name == "empty" else b"x" * 10_000)
    (top / "link").symlink_to("elsewhere")


def test_the_reads_of_a_noatime_mount_and_of_the_api_count(cluster: Cluster, tmp_path: Path) -> None:
    fill(cluster, "uses", "read", "empty", "source", "api", "warmed")
    mount, began = Held(cluster, "uses"), str(datetime.now(UTC).date())
    with mounted(mount, "-o", "noatime", "--cache-dir", tmp_path):
        top = mount.path / "uses"
        cluster.keelfs("warmup", top)
        cluster.keelfs("file", "info", top / "warmed")
        assert (top / "read").read_bytes() != (top / "empty").read_bytes()
        (top / "link").readlink()
        mount.crash()
        with (top / "source").open("rb") as source, (top / "copy").open("wb") as copy:
            os.copy_file_range(source.fileno(), copy.fileno(), 10_000)
        (top / "leased").mkdir()
        (top / "leased/new").write_bytes(b"new")
        (top / "leased/new").read_bytes()
    with keelfs.Volume(cluster.url, read_only=True) as volume, volume.open("uses/api", "rb") as file:
        file.read()
    assert read_among(cluster, "uses") == {"read", "empty", "link", "source", "api"}
    assert read_among(cluster, "uses/leased") == {"new"}
    shown = json.loads(cluster.keelfs("file", "info", "--json", cluster.mountpoint / "uses/read").stdout)
    assert shown["last_read"] in (began, str(datetime.now(UTC).date()))


def test_the_reads_of_a_mounted_snapshot_count(cluster: Cluster) -> None:
    fill(cluster, "shot", "read", "empty", "listed")
    cluster.keelfs("snapshot", "create", cluster.mountpoint / "shot", "s")
    mount = Held(cluster, "shot")
    with mounted(mount, url=f"{cluster.url}/shot@s"):
        assert all(one.lstat() for one in mount.path.iterdir())
        assert (mount.path / "read").read_bytes() != (mount.path / "empty").read_bytes()
        (mount.path / "link").readlink()
        mount.crash()
    assert read_among(cluster, "shot") == {"read", "empty", "link"}


def test_the_reads_below_a_junction_count(two_groups: Cluster) -> None:
    fill(two_groups, name := attach(two_groups), "read", "unread")
    mount = Held(two_groups, "uses")
    with mounted(mount, "-o", "ro"):
        (mount.path / name / "read").read_bytes()
        mount.crash()
        os.statvfs(mount.path / name)  # waits until the successor has resumed the volume
    assert read_among(two_groups, name, name) == {"read"}
