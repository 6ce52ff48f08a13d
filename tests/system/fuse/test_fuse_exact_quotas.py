"""What a quota counts on real mounts, judged by du(1) and fstat(2): hard links, and files that are open without a name."""

from __future__ import annotations

import errno
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from jepsen.programs import Program
from tests.kit.outcomes import errno_of
from tests.kit.real.cluster import Cluster, answer
from tests.kit.real.releases import FIRST, running, unpack
from tests.kit.waiting import wait_for

MIB = 1 << 20
UID = 4001


@pytest.fixture(scope="module")
def cluster(module_home: Path) -> Iterator[Cluster]:
    with Cluster(module_home) as started:
        started.start("--trash-days", 1)
        started.mount("mnt")
        yield started
        started.keelfs("fsck", started.url)


@pytest.fixture
def top(cluster: Cluster) -> Path:
    return Path(tempfile.mkdtemp(dir=cluster.mountpoint))


def used(path: Path) -> int:
    """What df(1) shows as used."""
    stats = os.statvfs(path)
    return (stats.f_blocks - stats.f_bfree) * stats.f_frsize


def du(path: Path) -> int:
    """The bytes of the files in a tree."""
    files = [file for file in path.rglob("*") if file.is_file()]
    return int(subprocess.check_output(["du", "-cB1", "/dev/null", *files]).splitlines()[-1].split()[0])


def link_environments(home: Path, count: int, files: int = 1) -> None:
    (home / "cache").mkdir()
    for number in range(files):
        (home / "cache" / str(number)).write_bytes(os.urandom(2 * MIB if number == 0 else 100))
    for number in range(count):
        shutil.copytree(home / "cache", home / f"env{number}", copy_function=os.link)


def test_linked_environments_count_once_wherever_they_move(cluster: Cluster, top: Path) -> None:
    for name in ("home", "other"):
        (top / name).mkdir()
        cluster.keelfs("quota", "set", top / name, "--bytes", "3MiB")
    link_environments(top / "home", 3)
    (top / "home" / "env0").rename(top / "other" / "env0")
    with (top / "home" / "cache" / "0").open("ab", buffering=0) as file:
        assert file.write(bytes(2 * MIB)) == MIB
    for name in ("home", "other"):
        assert answer(cluster, "quota", "get", top / name)["bytes_used"] == du(top / name) == 3 * MIB


@pytest.mark.sampled(3)
@pytest.mark.parametrize("kind", ["directory", "user"])
@pytest.mark.parametrize("how", ["removed", pytest.param("O_TMPFILE", marks=pytest.mark.needs("fuse-tmpfile"))])
def test_a_file_without_a_name_stops_at_the_quota_and_frees_it_when_closed(
    cluster: Cluster, top: Path, kind: str, how: str
) -> None:
    uid = UID + len(how)
    whose = ("--user", uid) if kind == "user" else ()
    cluster.keelfs("quota", "set", top, "--bytes", "4MiB", *whose)
    for _ in range(3):  # each file gets the room of the one before, without a pause
        fd = os.open(top, os.O_TMPFILE | os.O_RDWR) if how == "O_TMPFILE" else os.open(top / "log", os.O_CREAT | os.O_RDWR)
        try:
            os.fchown(fd, uid if whose else 0, -1)
            assert os.write(fd, bytes(MIB)) == MIB
            (top / "log").unlink(missing_ok=True)
            assert [os.write(fd, bytes(MIB)) for _ in range(3)] == [MIB] * 3
            assert errno_of(os.write, fd, b"x") == errno.EDQUOT
            os.fsync(fd)
            assert answer(cluster, "quota", "get", top, *whose)["bytes_used"] == os.fstat(fd).st_blocks * 512 == 4 * MIB
        finally:
            os.close(fd)
    wait_for(lambda: answer(cluster, "quota", "get", top, *whose)["bytes_used"] == 0, "the quota to be free")


@pytest.mark.sampled(2)
@pytest.mark.parametrize("is_new", [False, True])
def test_a_file_that_is_removed_under_a_lease_counts_while_it_is_open(cluster: Cluster, top: Path, is_new: bool) -> None:
    cluster.keelfs("quota", "set", top, "--bytes", "1GiB")
    (top / "own").mkdir()
    if not is_new:
        (top / "own" / "log").write_bytes(bytes(8192))
    assert cluster.holder(top / "own")
    with (top / "own" / "log").open("wb" if is_new else "rb") as file:
        if is_new:
            os.write(file.fileno(), bytes(8192))
        (top / "own" / "log").unlink()
        os.fsync(file.fileno())
        (top / "own").rmdir()
        wait_for(lambda: not os.listdir(top) and answer(cluster, "quota", "get", top)["dirs"] == 0, "the removals")
        wait_for(lambda: used(top) == 8192, "the open file to count")
    wait_for(lambda: used(top) == 0, "the quota to be free")


@pytest.mark.sampled(2)
@pytest.mark.parametrize("how", ["removed", pytest.param("O_TMPFILE", marks=pytest.mark.needs("fuse-tmpfile"))])
def test_an_open_file_without_a_name_moves_with_its_directory(cluster: Cluster, top: Path, how: str) -> None:
    for name, size in (("from", "2MiB"), ("to", "2MiB"), ("small", "4KiB")):
        (top / name).mkdir()
        cluster.keelfs("quota", "set", top / name, "--bytes", size)
    (below := top / "from" / "d" / "below").mkdir(parents=True)
    with open(os.open(below, os.O_TMPFILE | os.O_RDWR) if how == "O_TMPFILE" else below / "log", "wb", buffering=0) as file:
        file.write(bytes(MIB))
        os.fsync(file.fileno())
        shutil.rmtree(below)
        wait_for(lambda: used(top / "from") == MIB, "the open file to count")
        assert errno_of(os.rename, top / "from" / "d", top / "small" / "d") == errno.EDQUOT
        (top / "from" / "d").rename(top / "to" / "d")
        wait_for(lambda: (used(top / "from"), used(top / "to")) == (0, MIB), "the file to follow")


def test_an_open_file_counts_after_its_whole_tree_has_gone_to_the_trash_and_comes_back_with_it(
    cluster: Cluster, top: Path
) -> None:
    cluster.keelfs("quota", "set", top, "--bytes", "2MiB")
    (top / "d" / "e").mkdir(parents=True)
    with (top / "d" / "e" / "log").open("wb", buffering=0) as file:
        file.write(bytes(MIB))
        os.fsync(file.fileno())
        cluster.keelfs("file", "remove", top / "d")
        wait_for(lambda: used(top) == MIB, "the open file to count")
    wait_for(lambda: used(top) == 0, "the quota to be free")
    cluster.keelfs("trash", "restore", top, "d")
    assert (top / "d" / "e" / "log").read_bytes() == bytes(MIB)


def test_an_owner_is_freed_of_a_file_whose_last_name_is_in_a_removed_tree(cluster: Cluster, top: Path) -> None:
    link_environments(top, 1)
    os.chown(top / "cache" / "0", UID, -1)
    cluster.keelfs("quota", "set", top, "--user", UID, "--bytes", "4MiB")
    cluster.keelfs("file", "remove", top / "env0")
    (top / "cache" / "0").unlink()
    wait_for(lambda: answer(cluster, "quota", "get", top, "--user", UID)["bytes_used"] == 0, "the quota to be free")
    cluster.keelfs("trash", "restore", top, "env0")
    assert du(top) == 2 * MIB


@pytest.mark.full
def test_open_files_count_under_a_later_quota_and_a_new_leader_until_their_mount_is_gone(home: Path) -> None:
    with Cluster(home) as cluster:
        cluster.start("--trash-days", 1)
        folder = cluster.mount("mnt") / "d"
        folder.mkdir()
        files = [(folder / name).open("wb", buffering=0) for name in "ab"]
        for file in files:
            file.write(bytes(MIB))
            os.fsync(file.fileno())
            os.unlink(file.name)
        cluster.keelfs("quota", "set", folder, "--bytes", "3MiB")

        def wait_for_use(size: int) -> None:
            wait_for(lambda: answer(cluster, "quota", "get", f"{cluster.url}/d")["bytes_used"] == size, f"a use of {size}")

        wait_for_use(2 * MIB)
        cluster.kill("n1")
        cluster.server.start()
        files.pop().close()
        wait_for_use(MIB)
        cluster.kill_mount("mnt")
        wait_for_use(0)
        errno_of(files.pop().close)
        cluster.keelfs("fsck", cluster.url)


@pytest.mark.full
def test_a_volume_of_the_first_release_gets_the_new_counts_at_finalize(home: Path) -> None:
    (release := home / "release").mkdir()
    unpack(FIRST, release)
    with Cluster(home) as cluster:
        new_server = cluster.server
        cluster.nodes["n1"] = Program(new_server.arguments, new_server.log, env=running(release))
        cluster.start()
        top = cluster.mount("mnt")
        link_environments(top, 3, files=300)
        (top / "own").write_bytes(bytes(MIB))
        os.chown(top / "own", UID, -1)
        cluster.keelfs("quota", "set", top, "--bytes", "1GiB")
        cluster.keelfs("quota", "set", top, "--default-user", "--bytes", "1MiB")
        before = answer(cluster, "quota", "get", top)["bytes_used"]
        assert before == 4 * du(top / "cache") + MIB
        cluster.kill("n1")
        cluster.nodes["n1"] = new_server
        new_server.start()
        assert answer(cluster, "quota", "get", top)["bytes_used"] == before
        assert answer(cluster, "quota", "get", top, "--user", UID)["limits"] is None
        assert "`keelfs status` names" in cluster.keelfs("cluster", "finalize", cluster.address).stderr
        assert "keelfs status" not in cluster.keelfs("cluster", "finalize", cluster.address).stderr
        wait_for(lambda: answer(cluster, "quota", "get", top)["bytes_used"] == du(top), "the new count")
        assert answer(cluster, "quota", "get", top)["files"] == 301
        with (top / "own").open("ab", buffering=0) as file:
            assert errno_of(file.write, b"x") == errno.EDQUOT
        cluster.keelfs("fsck", cluster.url)
