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
    with keelfs.Volume(f"{cluster.url}/{here.name}") as opened:
        yield opened


def versions(data: Path, volume: keelfs.Volume) -> Path:
    """The snapshot has OLD, which the mount wrote under a lease, and the live file NEW."""
    (data / "sub").mkdir(parents=True)
    assert not volume.exists("data/.snapshots")
    (data / "sub/f").write_bytes(OLD)
    os.link(data / "sub/f", data / "sub/link")
    assert not (data / ".snapshots").exists()
    volume.create_snapshot("data", "v1")
    with open(data / "sub/f", "r+b") as file:
        file.write(NEW)
    return data / ".snapshots/v1"


def read_with_programs(data: Path, then: Path, out: Path) -> None:
    assert os.listdir(data) == ["sub"]
    assert run("diff", "-r", data / "sub", then / "sub") == 1
    assert run("tar", "cf", out / "tar", "-C", data, "sub/f", ".snapshots/v1/sub/f") == 0
    with tarfile.open(out / "tar") as archive:
        assert [one.isreg() for one in archive] == [True, True]
    assert run("cp", "-a", then, data / "copy") == 0
    assert (data / "copy/sub/f").read_bytes() == OLD
    assert (data / "copy/sub/f").samefile(data / "copy/sub/link")
    if shutil.which("rsync"):
        assert run("rsync", "-aHR", f"{data}/./sub", f"{data}/./.snapshots/v1", out) == 0
        assert [(one / "sub/f").read_bytes() for one in (out, out / ".snapshots/v1")] == [NEW, OLD]
    assert (then / "sub/../../..").samefile(data)
    mode = (then / "sub").stat().st_mode
    for change in ((then / "new").touch, (then / "sub/f").unlink, lambda: (then / "sub").chmod(mode), then.rmdir):
        with pytest.raises(OSError, match="Read-only"):
            change()


def test_programs_tell_old_from_new(here: Path, volume: keelfs.Volume, tmp_path: Path) -> None:
    data = here / "data"
    then = versions(data, volume)
    read_with_programs(data, then, tmp_path)
    assert volume.read_bytes("data@v1/sub/f") == OLD
    with keelfs.Volume(f"{volume.url}/data@v1") as inside:
        assert inside.read_bytes("sub/f") == OLD
        assert inside.statvfs(".").f_flag & os.ST_RDONLY
        with pytest.raises(OSError, match="mounted"):
            volume.delete_snapshot("data", "v1")
    volume.write_bytes("data@v2", b"a real name")
    assert fsspec.filesystem("keel").cat_file(f"{volume.url}/data@v1/sub/f") == OLD
    with open(then / "sub/f", "rb", buffering=0) as file:
        fcntl.flock(file, fcntl.LOCK_SH)
        fcntl.lockf(file, fcntl.LOCK_SH)
        assert file.read(10) == OLD[:10]
        fsspec.filesystem("keel").disconnect()
        volume.delete_snapshot("data", "v1")
        assert not (data / ".snapshots").exists()
        with pytest.raises(OSError, match=r"Errno (2|5|116)\b"):
            file.read(10)
    volume.create_snapshot("data", "v1")
    assert (then / "sub/f").read_bytes() == NEW


def test_a_mounted_snapshot_shows_the_live_inode_numbers(cluster: Cluster, here: Path, volume: keelfs.Volume) -> None:
    data = here / "data"
    then = versions(data, volume)
    mounted = cluster.mount("then", url=f"{volume.url}/data@v1")
    try:
        live = (data / "sub/f").stat().st_ino
        assert (mounted / "sub/f").stat().st_ino == live
        assert {(one.inode(), one.stat().st_ino) for one in os.scandir(mounted / "sub")} == {(live, live)}
        assert int(subprocess.check_output(["stat", "-c", "%i %W", mounted / "sub/f"]).split()[0]) == live
        assert mounted.stat().st_ino == data.stat().st_ino
        assert run("diff", "-r", data, mounted) == 1
        assert (mounted / "sub/link").read_bytes() == OLD
        assert inode_at(str(mounted / "sub/f"), "")[1] == (then / "sub/f").stat().st_ino  # commands mean the old version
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
            read_with_programs(data, versions(data, volume), tmp_path)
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
