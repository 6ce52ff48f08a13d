"""Programs read snapshots through mounts, URLs and fsspec."""

from __future__ import annotations

import errno
import fcntl
import os
import shutil
import subprocess
import tarfile
from collections.abc import Iterator
from pathlib import Path

import fsspec
import pytest

import keelfs
from keelfs.config.target import inode_at
from tests.kit.real.cluster import Cluster

OLD, NEW = os.urandom(300_000), os.urandom(300_000)


def run(*arguments: object) -> int:
    return subprocess.run(list(map(str, arguments)), check=False, stdout=subprocess.DEVNULL).returncode


@pytest.fixture
def volume(cluster: Cluster, here: Path) -> Iterator[keelfs.Volume]:
    with keelfs.Volume(f"{cluster.url}/{here.name}") as volume:
        yield volume


def create_versions(data: Path, volume: keelfs.Volume) -> Path:
    """Write OLD to a file under a lease, take a snapshot, and overwrite the file with NEW. Return the snapshot's path."""
    (data / "sub").mkdir(parents=True)
    assert not volume.exists("data/.snapshots")
    (data / "sub/f").write_bytes(OLD)
    os.link(data / "sub/f", data / "sub/link")
    assert not (data / ".snapshots").exists()
    volume.create_snapshot("data", "v1")
    with open(data / "sub/f", "r+b") as file:
        file.write(NEW)
    return data / ".snapshots/v1"


def read_with_programs(data: Path, snapshot: Path, out: Path) -> None:
    assert os.listdir(data) == ["sub"]
    assert run("diff", "-r", data / "sub", snapshot / "sub") == 1
    assert run("tar", "cf", out / "tar", "-C", data, "sub/f", ".snapshots/v1/sub/f") == 0
    with tarfile.open(out / "tar") as archive:
        assert [member.isreg() for member in archive] == [True, True]
    assert run("cp", "-a", snapshot, data / "copy") == 0
    assert (data / "copy/sub/f").read_bytes() == OLD
    assert (data / "copy/sub/f").samefile(data / "copy/sub/link")
    if shutil.which("rsync"):
        assert run("rsync", "-aHR", f"{data}/./sub", f"{data}/./.snapshots/v1", out) == 0
        assert [(directory / "sub/f").read_bytes() for directory in (out, out / ".snapshots/v1")] == [NEW, OLD]
    assert (snapshot / "sub/../../..").samefile(data)
    mode = (snapshot / "sub").stat().st_mode
    for change in (
        (snapshot / "new").touch,
        (snapshot / "sub/f").unlink,
        lambda: (snapshot / "sub").chmod(mode),
        snapshot.rmdir,
    ):
        with pytest.raises(OSError, match="Read-only"):
            change()


def test_programs_distinguish_a_snapshot_from_the_live_files(here: Path, volume: keelfs.Volume, tmp_path: Path) -> None:
    data = here / "data"
    snapshot = create_versions(data, volume)
    read_with_programs(data, snapshot, tmp_path)
    assert volume.read_bytes("data@v1/sub/f") == OLD
    with keelfs.Volume(f"{volume.url}/data@v1") as snapshot_volume:
        assert snapshot_volume.read_bytes("sub/f") == OLD
        assert snapshot_volume.statvfs(".").f_flag & os.ST_RDONLY
        with pytest.raises(OSError, match="mounted"):
            volume.delete_snapshot("data", "v1")
    volume.write_bytes("data@v2", b"a real name")
    assert fsspec.filesystem("keel").cat_file(f"{volume.url}/data@v1/sub/f") == OLD
    with open(snapshot / "sub/f", "rb", buffering=0) as file:
        fcntl.flock(file, fcntl.LOCK_SH)
        fcntl.lockf(file, fcntl.LOCK_SH)
        assert file.read(10) == OLD[:10]
        fsspec.filesystem("keel").disconnect()
        volume.delete_snapshot("data", "v1")
        assert not (data / ".snapshots").exists()
        with pytest.raises(OSError, match=r"Errno (2|5|116)\b"):
            file.read(10)
    volume.create_snapshot("data", "v1")
    assert (snapshot / "sub/f").read_bytes() == NEW


def test_a_mounted_snapshot_shows_the_live_inode_numbers(cluster: Cluster, here: Path, volume: keelfs.Volume) -> None:
    data = here / "data"
    snapshot = create_versions(data, volume)
    mounted = cluster.mount("then", url=f"{volume.url}/data@v1")
    try:
        live = (data / "sub/f").stat().st_ino
        assert (mounted / "sub/f").stat().st_ino == live
        assert {(entry.inode(), entry.stat().st_ino) for entry in os.scandir(mounted / "sub")} == {(live, live)}
        assert int(subprocess.check_output(["stat", "-c", "%i %W", mounted / "sub/f"]).split()[0]) == live
        assert mounted.stat().st_ino == data.stat().st_ino
        assert run("diff", "-r", data, mounted) == 1
        assert (mounted / "sub/link").read_bytes() == OLD
        assert inode_at(str(mounted / "sub/f"), "")[1] == (snapshot / "sub/f").stat().st_ino  # commands use the old version
    finally:
        cluster.unmount("then")


@pytest.mark.full
@pytest.mark.parametrize("options", [(), ("--driver", "pyfuse3")])
def test_a_mounted_snapshot_outlives_its_directory_and_a_restart(tmp_path: Path, options: tuple[str, ...]) -> None:
    if options:
        pytest.importorskip("pyfuse3")
    with Cluster(tmp_path) as cluster:
        data = cluster.start_mounted(*options) / "data"
        with keelfs.Volume(cluster.url) as volume:
            read_with_programs(data, create_versions(data, volume), tmp_path)
            shutil.rmtree(data)
            mounted = cluster.mount("then", *options, url=f"{cluster.url}/data@v1")
            assert os.statvfs(mounted).f_flag & os.ST_RDONLY
            with open(mounted / "sub/f", "rb") as file:
                cluster.kill("n1")
                cluster.start_nodes()
                assert file.read() == OLD
            with pytest.raises(OSError, match="mounted") as refused:
                volume.delete_snapshot("data", "v1")
            assert refused.value.errno == errno.EBUSY
            cluster.keelfs("fsck", cluster.url)
            assert fsspec.filesystem("keel").cat_file(f"{cluster.url}/data@v1/sub/f") == OLD
            fsspec.filesystem("keel").disconnect()
            cluster.unmount("then")
            volume.delete_snapshot("data", "v1")
