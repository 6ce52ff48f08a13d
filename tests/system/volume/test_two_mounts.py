"""Two mounts of one volume. The kernel may cache for a minute, so a change that shows sooner proves an invalidation.

A file that is opened after another mount has closed it always shows the written data immediately (close-to-open consistency).
Names, attributes and the contents of files that stay open follow within milliseconds.
"""

from __future__ import annotations

import io
import os
import random
import stat
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from tests.kit.real.cluster import Cluster
from tests.kit.waiting import wait_for

pytestmark = pytest.mark.full

#: Far below the kernel's cache timeout of a minute, and far above what a loaded machine needs.
SOON_S = 20.0


@pytest.fixture(scope="module")
def pair(module_home: Path) -> Iterator[Cluster]:
    """A volume on mounts 'a' and 'b'."""
    with Cluster(module_home) as cluster:
        cluster.start("--block-size", "256KiB")
        for name in ("a", "b"):
            cluster.mount(name, "--attr-cache", "60s", "--entry-cache", "60s")
        yield cluster


@pytest.fixture
def a(pair: Cluster, request: pytest.FixtureRequest) -> Path:
    """A directory for this test on the first mount, already visible on both."""
    directory = pair.home / "a" / str(request.node.name)
    directory.mkdir()
    wait_for((pair.home / "b" / directory.name).exists, "the test's directory on the other mount")
    return directory


@pytest.fixture
def b(pair: Cluster, a: Path) -> Path:
    """The same directory on the second mount."""
    return pair.home / "b" / a.name


def has_mode(path: Path, mode: int) -> bool:
    return stat.S_IMODE(path.stat().st_mode) == mode


def is_gone(path: Path) -> bool:
    return not path.exists() and path.name not in os.listdir(path.parent)


def read_more(file: io.FileIO, pieces: list[bytes]) -> bool:
    """Append the newly available bytes to `pieces`, and return whether they complete a line."""
    pieces.append(file.read(100) or b"")
    return pieces[-1].endswith(b"\n")


def test_close_to_open_consistency_holds_in_both_directions(a: Path, b: Path) -> None:
    for turn in range(40):
        writer, reader = (a, b) if turn % 2 else (b, a)
        data = random.Random(turn).randbytes((10, 5000, 700_000)[turn % 3])
        (writer / f"f{turn // 10}").write_bytes(data)
        wait_for((reader / f"f{turn // 10}").exists, "the new name")
        assert (reader / f"f{turn // 10}").read_bytes() == data, turn


def test_close_to_open_holds_for_a_file_the_reader_already_has_open(a: Path, b: Path) -> None:
    """Neither the reader's open handle nor the size cached by its kernel may hide the new data."""
    (a / "f").write_bytes(b"first")
    wait_for((b / "f").exists, "the new name")
    with open(b / "f", "rb") as open_file:
        for turn in range(300):
            data = b"%d" % turn * (1, 3000, 40, 9)[turn % 4]
            (a / "f").write_bytes(data)
            with open(b / "f", "rb") as file:
                assert file.read() == data, turn
                assert os.fstat(file.fileno()).st_size == len(data), turn
        assert open_file.read(5)


def test_create_chmod_and_unlink_are_visible_on_the_other_mount(a: Path, b: Path) -> None:
    for turn in range(20):
        on_a, on_b = a / f"new{turn}", b / f"new{turn}"
        os.listdir(b)
        assert not on_b.exists()  # the kernel now caches a negative entry
        on_a.touch()
        wait_for(on_b.exists, "the new name", SOON_S)
        on_a.chmod(0o600 + turn)
        wait_for(partial(has_mode, on_b, 0o600 + turn), "the new mode", SOON_S)
        on_a.unlink()
        wait_for(partial(is_gone, on_b), "the name to go", SOON_S)


def test_an_open_reader_sees_appends_from_another_mount(a: Path, b: Path) -> None:
    (a / "log").write_bytes(b"")
    wait_for((b / "log").exists, "the new name")
    with open(b / "log", "rb", buffering=0) as reader:
        for turn in range(10):
            with open(a / "log", "ab") as writer:
                writer.write(line := b"line %d\n" % turn)
            pieces: list[bytes] = []
            wait_for(partial(read_more, reader, pieces), f"line {turn}", SOON_S)
            assert b"".join(pieces) == line


def test_an_open_file_keeps_its_contents_when_another_mount_renames_over_it(a: Path, b: Path) -> None:
    (a / "old").write_bytes(b"old contents")
    (a / "new").write_bytes(b"new contents")
    wait_for((b / "new").exists, "the new name")
    with open(b / "old", "rb") as open_file:
        os.rename(a / "new", a / "old")
        wait_for(lambda: not (b / "new").exists(), "the rename", SOON_S)
        assert (b / "old").read_bytes() == b"new contents"
        assert open_file.read() == b"old contents"
    assert os.listdir(b) == ["old"]


def test_an_open_directory_stays_usable_when_another_mount_renames_its_parent(a: Path, b: Path) -> None:
    (a / "dir/sub").mkdir(parents=True)
    (a / "dir/sub/f").write_bytes(b"here")
    wait_for((b / "dir/sub/f").exists, "the new names")
    fd = os.open(b / "dir/sub", os.O_RDONLY)
    try:
        os.rename(a / "dir", a / "moved")
        wait_for((b / "moved").exists, "the rename", SOON_S)
        with os.fdopen(os.open("f", os.O_RDONLY, dir_fd=fd), "rb") as file:
            assert file.read() == b"here"
        assert (b / "moved/sub/f").read_bytes() == b"here"
        assert not (b / "dir").exists()
    finally:
        os.close(fd)


def test_an_open_file_stays_usable_when_another_mount_unlinks_it(pair: Cluster, a: Path, b: Path) -> None:
    before = pair.objects()
    data = random.Random(1).randbytes(1_500_000)
    (a / "f").write_bytes(data)
    wait_for((b / "f").exists, "the new name")
    with open(b / "f", "r+b", buffering=0) as open_file:
        (a / "f").unlink()
        wait_for(lambda: not (b / "f").exists(), "the unlink", SOON_S)
        assert os.fstat(open_file.fileno()).st_nlink == 0
        assert os.pread(open_file.fileno(), 1000, 1_400_000) == data[1_400_000:1_401_000]
        assert os.pwrite(open_file.fileno(), b"still", 700_000) == 5
        os.fsync(open_file.fileno())
        with open(f"/proc/self/fd/{open_file.fileno()}", "rb") as reopened:
            assert reopened.read() == data[:700_000] + b"still" + data[700_005:]
        # A file that an earlier test has removed stays for the rest of a lease if a mount had a cached open of it (L6).
        wait_for(lambda: pair.status()["orphans"] in (1, "1"), "this file to be the only orphan")
        file_objects = pair.objects() - before
        assert file_objects
    wait_for(lambda: not pair.objects() & file_objects, "the objects of the unlinked file to go")


def test_alternating_appends_from_two_mounts_lose_nothing(a: Path, b: Path) -> None:
    (a / "log").write_bytes(b"")
    wait_for((b / "log").exists, "the new name")
    lines = [b"%d from %s\n" % (turn, name) for turn in range(30) for name in (b"a", b"b")]
    for line in lines:
        with open((a if line.endswith(b"a\n") else b) / "log", "ab", buffering=0) as file:
            file.write(line)
    assert (a / "log").read_bytes() == (b / "log").read_bytes() == b"".join(lines)


def test_exactly_one_mount_wins_a_race_to_create_a_name(a: Path, b: Path) -> None:
    """The mounts race with O_EXCL, mkdir and link."""
    won: list[list[str]] = [[], []]
    (a / "source").touch()
    wait_for((b / "source").exists, "the new name")

    def race(side: int, folder: Path, barrier: threading.Barrier) -> None:
        for turn in range(60):
            barrier.wait()
            try:
                if turn % 3 == 0:
                    os.close(os.open(folder / f"n{turn}", os.O_CREAT | os.O_EXCL | os.O_WRONLY))
                elif turn % 3 == 1:
                    os.mkdir(folder / f"n{turn}")
                else:
                    os.link(folder / "source", folder / f"n{turn}")
            except FileExistsError:
                continue
            won[side].append(f"n{turn}")

    barrier = threading.Barrier(2, timeout=60)
    other = threading.Thread(target=race, args=(1, b, barrier))
    other.start()
    race(0, a, barrier)
    other.join()
    assert sorted(won[0] + won[1]) == sorted(f"n{turn}" for turn in range(60))
    names = sorted(["source", *won[0], *won[1]])
    wait_for(lambda: sorted(os.listdir(a)) == sorted(os.listdir(b)) == names, "both listings", SOON_S)


def test_truncate_is_visible_to_an_open_reader_on_another_mount(a: Path, b: Path) -> None:
    (a / "f").write_bytes(b"x" * 600_000)
    wait_for((b / "f").exists, "the new name")
    with open(b / "f", "rb", buffering=0) as open_file:
        assert len(open_file.read(700_000) or b"") == 600_000
        os.truncate(a / "f", 100_000)
        wait_for(lambda: os.fstat(open_file.fileno()).st_size == 100_000, "the new size", SOON_S)
        os.truncate(a / "f", 200_000)
        wait_for(lambda: os.fstat(open_file.fileno()).st_size == 200_000, "the newer size", SOON_S)
        assert os.pread(open_file.fileno(), 300_000, 0) == b"x" * 100_000 + bytes(100_000)


def test_a_directorys_creator_sees_files_added_by_another_mount(a: Path, b: Path) -> None:
    """The creating mount caches the new directory as empty without asking the server, so it needs an invalidation."""
    (a / "dir").mkdir()
    wait_for((b / "dir").exists, "the new directory")
    assert os.listdir(a / "dir") == []
    (b / "dir/f").write_bytes(b"from b")
    wait_for((a / "dir/f").exists, "the file of the other mount", SOON_S)
    assert (a / "dir/f").read_bytes() == b"from b"
    assert os.listdir(a / "dir") == ["f"]


def test_rmdir_fails_if_another_mount_has_added_a_file(a: Path, b: Path) -> None:
    (a / "dir").mkdir()
    wait_for((b / "dir").exists, "the new directory")
    (b / "dir/f").touch()
    with pytest.raises(OSError, match="not empty"):
        (a / "dir").rmdir()
    (b / "dir/f").unlink()
    (a / "dir").rmdir()
    wait_for(lambda: not (b / "dir").exists(), "the directory to be gone", SOON_S)


def test_hard_links_xattrs_and_ownership_are_visible_on_the_other_mount(a: Path, b: Path) -> None:
    (a / "f").write_bytes(b"x")
    wait_for((b / "f").exists, "the new name")
    assert os.listxattr(b / "f") == []
    os.setxattr(a / "f", "user.colour", b"blue")
    os.chown(a / "f", 1234, 4321)
    os.link(a / "f", a / "g")
    wait_for(lambda: os.listxattr(b / "f") == ["user.colour"], "the attribute", SOON_S)
    wait_for(lambda: (b / "f").stat().st_uid == 1234 and (b / "f").stat().st_gid == 4321, "the owner", SOON_S)
    wait_for(lambda: (b / "g").exists() and (b / "f").stat().st_nlink == 2, "the link", SOON_S)
    assert (b / "f").samefile(b / "g")


def test_processes_on_alternating_mounts_see_each_others_writes(a: Path, b: Path) -> None:
    """Each process opens the file that the previous one has just closed, with no wait in between."""
    (a / "counter").write_text("0")
    wait_for((b / "counter").exists, "the new name")
    step = 'n=$(cat "$0"); echo $((n + 1)) > "$0"'
    for turn in range(20):
        subprocess.run(["sh", "-c", step, str((a if turn % 2 else b) / "counter")], check=True)
    assert (a / "counter").read_text() == (b / "counter").read_text() == "20\n"
    assert stat.S_ISREG((a / "counter").stat().st_mode)


@pytest.mark.parametrize("size", [100, 20_000])
def test_a_read_across_a_reconnect_sees_a_truncate_by_another_mount(pair: Cluster, a: Path, b: Path, size: int) -> None:
    (a / "f").write_bytes(b"x" * size)
    with open(b / "f", "rb", buffering=0) as open_file, ThreadPoolExecutor(1) as thread:
        assert len(open_file.read()) == size
        os.truncate(a / "f", 7)
        pair.freeze("n1")
        try:
            disconnects = pair.log("b").count("is lost")
            reading = thread.submit(os.pread, open_file.fileno(), size, 0)
            wait_for(lambda: pair.log("b").count("is lost") > disconnects, "the mount to give up its connection")
        finally:
            pair.thaw("n1")
        assert reading.result() == b"x" * 7
