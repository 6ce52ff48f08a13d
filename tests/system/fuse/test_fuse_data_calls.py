"""Calls on the contents of files, on a real mount and on a local ext4 side by side: same results, sizes, blocks and bytes.

Where ext4 counts whole pages and KeelFS bytes, the calls are made on whole pages.
"""

from __future__ import annotations

import errno
import mmap
import os
import stat
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.kit.real.cluster import Cluster
from tests.kit.real.file_calls import (
    COLLAPSE_RANGE,
    INSERT_RANGE,
    KEEP_SIZE,
    PUNCH_HOLE,
    UNSHARE_RANGE,
    ZERO_RANGE,
    fallocate,
    name_file,
)
from tests.kit.syscalls import copy_file_range
from tests.kit.waiting import wait_for

PAGE = 4096


def outcome(call: Callable[[], object]) -> object:
    try:
        return call()
    except OSError as error:
        return errno.errorcode[error.errno or 0]


def run_on_both(here: Path, home: Path, call: Callable[[Path], object]) -> object:
    """Run `call` on the mount and locally, assert that the results are equal, and return the result."""
    ours, local = call(here), call(home)
    assert ours == local
    return ours


def create_file(folder: Path, name: str, pages: int) -> int:
    """Create and fsync a file in which each page is filled with its own letter. Return its descriptor."""
    fd = os.open(folder / name, os.O_CREAT | os.O_RDWR)
    os.pwrite(fd, b"".join(bytes([65 + n % 26]) * PAGE for n in range(pages)), 0)
    os.fsync(fd)
    return fd


@pytest.mark.full
@pytest.mark.parametrize(
    "calls",
    [
        [(0, 0, 4)],
        [(0, 2, 8)],
        [(KEEP_SIZE, 2, 8)],
        [(KEEP_SIZE, 100, 8)],
        [(PUNCH_HOLE | KEEP_SIZE, 1, 2)],
        [(PUNCH_HOLE | KEEP_SIZE, 0, 4), (0, 1, 2)],
        [(PUNCH_HOLE | KEEP_SIZE, 3, 100)],
        [(ZERO_RANGE, 1, 2)],
        [(ZERO_RANGE, 2, 8)],
        [(ZERO_RANGE | KEEP_SIZE, 2, 8)],
        [(0, 0, 100), (PUNCH_HOLE | KEEP_SIZE, 10, 50), (ZERO_RANGE, 20, 10)],
    ],
)
def test_fallocate_behaves_as_on_ext4(here: Path, home: Path, calls: list[tuple[int, int, int]]) -> None:
    def run(folder: Path) -> object:
        fd = create_file(folder, "f", 4)
        for mode, page, pages in calls:
            fallocate(fd, mode, page * PAGE, pages * PAGE)
        os.fsync(fd)
        status = os.fstat(fd)
        holes = outcome(lambda: os.lseek(fd, 0, os.SEEK_HOLE)), outcome(lambda: os.lseek(fd, PAGE, os.SEEK_DATA))
        state = (status.st_size, status.st_blocks, holes, os.pread(fd, status.st_size + 1, 0))
        os.close(fd)
        return state, (folder / "f").read_bytes()

    run_on_both(here, home, run)


@pytest.mark.full
@pytest.mark.parametrize(
    ("mode", "offset", "length"),
    [(0, -1, 1), (0, 0, 0), (0, 0, -1), (PUNCH_HOLE, 0, 1), (PUNCH_HOLE | ZERO_RANGE | KEEP_SIZE, 0, 1), (128, 0, 1)],
)
def test_invalid_fallocate_arguments_are_refused_as_on_ext4(
    here: Path, home: Path, mode: int, offset: int, length: int
) -> None:
    def run(folder: Path) -> object:
        fd = create_file(folder, "f", 4)
        refusal = outcome(lambda: fallocate(fd, mode, offset, length))
        os.close(fd)
        return refusal

    assert run_on_both(here, home, run) in ("EINVAL", "ENOTSUP")


def test_fallocate_refuses_unsupported_modes_huge_offsets_and_read_only_files(here: Path) -> None:
    """The kernel's FUSE module rejects modes that shift a file's contents. A range beyond the maximum file size gives EFBIG."""
    fd = create_file(here, "f", 4)
    for mode in (COLLAPSE_RANGE, INSERT_RANGE, UNSHARE_RANGE):
        assert outcome(lambda mode=mode: fallocate(fd, mode, 0, PAGE)) == "ENOTSUP"
    assert outcome(lambda: fallocate(fd, 0, 2**57, 1)) == "EFBIG"
    os.close(fd)
    fd = os.open(here / "f", os.O_RDONLY)
    assert outcome(lambda: fallocate(fd, 0, 0, 1)) == "EBADF"
    os.close(fd)


@pytest.mark.parametrize("size", [2**41, 2**50, 2**57])
@pytest.mark.needs("fuse-7.34")  # for ZERO_RANGE
def test_fallocate_works_up_to_the_maximum_file_size(here: Path, size: int) -> None:
    """Such an allocation fits, because the capacity that `df` shows is at least the maximum file size."""
    fd = os.open(here / "f", os.O_CREAT | os.O_RDWR)
    middle = size // 2
    fallocate(fd, 0, 0, size)
    assert (os.fstat(fd).st_size, os.fstat(fd).st_blocks * 512) == (size, size)
    os.pwrite(fd, b"here", middle)
    os.fsync(fd)
    assert os.pread(fd, 6, middle - 1) == b"\0here\0"
    assert os.lseek(fd, 0, os.SEEK_DATA) == middle
    assert copy_file_range(fd, fd, 4, middle, 0) == 4
    fallocate(fd, ZERO_RANGE, PAGE, size - PAGE)
    assert os.pread(fd, 6, 0) == b"here\0\0"
    fallocate(fd, PUNCH_HOLE | KEEP_SIZE, 0, size - PAGE)
    assert os.fstat(fd).st_blocks * 512 == PAGE
    os.ftruncate(fd, 0)
    assert os.fstat(fd).st_blocks == 0
    os.close(fd)


def test_fallocate_by_a_plain_user_clears_set_id_bits(here: Path) -> None:
    path = here / "f"
    path.write_bytes(bytes(2 * PAGE))
    path.chmod(0o6777)
    script = f"fallocate -l 100 {path}"
    here.chmod(0o777)
    subprocess.run(["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", "bash", "-c", script], check=True)
    assert stat.S_IMODE(path.stat().st_mode) == 0o777


@pytest.mark.full
def test_copy_file_range_uploads_no_objects(cluster: Cluster, here: Path) -> None:
    size = 9 << 20
    source, target = os.open(here / "a", os.O_CREAT | os.O_RDWR), os.open(here / "b", os.O_CREAT | os.O_RDWR)
    data = os.urandom(size)
    os.pwrite(source, data, 0)
    os.fsync(source)
    before = cluster.objects("*_*_*")
    assert copy_file_range(source, target, size, 0, 1000) == size
    os.fsync(target)
    assert not cluster.objects("*_*_*") - before
    assert os.pread(target, size, 1000) == data
    assert os.fstat(target).st_size == size + 1000
    os.unlink(here / "a")
    os.close(source)
    os.pwrite(target, b"!", 5)
    os.fsync(target)
    assert os.pread(target, size, 1000) == data
    os.close(target)


@pytest.mark.full
def test_shared_objects_are_deleted_with_the_last_file_that_uses_them(cluster: Cluster, here: Path) -> None:
    data = os.urandom(3 << 20)
    before = cluster.objects("*_*_*")
    (here / "a").write_bytes(data)
    new_objects = cluster.objects("*_*_*") - before
    assert new_objects
    subprocess.run(["cp", "--reflink=auto", here / "a", here / "b"], check=True)
    os.unlink(here / "a")
    (here / "tick").write_bytes(b"")
    assert (here / "b").read_bytes() == data
    os.unlink(here / "b")
    wait_for(lambda: not cluster.objects("*_*_*") & new_objects, "the objects are deleted")


@pytest.mark.full
@pytest.mark.parametrize(
    ("offset", "offset2", "length"),
    [(0, 0, 100), (10, 0, 10**6), (4 * PAGE, 0, 10), (10**6, 0, 10), (0, 10**6, 100), (PAGE, 0, 2 * PAGE)],
)
def test_copy_file_range_behaves_as_on_ext4(here: Path, home: Path, offset: int, offset2: int, length: int) -> None:
    def run(folder: Path) -> object:
        source, target = create_file(folder, "a", 4), create_file(folder, "b", 2)
        os.pwrite(source, b"not stored yet", 20)
        count = outcome(lambda: copy_file_range(source, target, length, offset, offset2))
        overlapping = outcome(lambda: copy_file_range(source, source, PAGE, 0, 100))
        os.close(source)
        os.close(target)
        return count, overlapping, (folder / "a").read_bytes(), (folder / "b").read_bytes()

    run_on_both(here, home, run)


def test_seek_data_and_seek_hole_behave_as_on_ext4(here: Path, home: Path) -> None:
    """The results are compared both before and after the data is committed."""

    def run(folder: Path) -> object:
        fd = os.open(folder / "f", os.O_CREAT | os.O_RDWR)
        os.pwrite(fd, b"x" * PAGE, 10 * PAGE)
        os.pwrite(fd, b"y" * PAGE, (1 << 36) + PAGE)
        marks: list[object] = []
        for _ in range(2):
            for at in (0, 10 * PAGE, 11 * PAGE, 1 << 36, (1 << 36) + PAGE, (1 << 36) + 2 * PAGE):
                marks += [
                    outcome(lambda at=at: os.lseek(fd, at, os.SEEK_DATA)),
                    outcome(lambda at=at: os.lseek(fd, at, os.SEEK_HOLE)),
                ]
            os.fsync(fd)
        marks.append(os.fstat(fd).st_blocks)
        os.close(fd)
        return marks

    run_on_both(here, home, run)


def test_a_file_can_grow_to_the_maximum_size_but_not_beyond(here: Path) -> None:
    fd = os.open(here / "f", os.O_CREAT | os.O_RDWR)
    end = 2**57
    assert os.pwrite(fd, b"end", end - 3) == 3
    assert os.fstat(fd).st_blocks <= 16
    assert os.lseek(fd, 0, os.SEEK_DATA) == end - 3
    os.fsync(fd)
    assert os.lseek(fd, 1, os.SEEK_DATA) == end - 3
    assert os.pread(fd, 10, end - 5) == b"\0\0end"
    assert outcome(lambda: os.pwrite(fd, b"x", end)) == "EFBIG"
    fallocate(fd, PUNCH_HOLE | KEEP_SIZE, 0, end)
    assert (os.fstat(fd).st_size, os.fstat(fd).st_blocks) == (end, 0)
    os.close(fd)


@pytest.mark.needs("fuse-tmpfile")
def test_o_tmpfile_behaves_as_on_ext4(here: Path, home: Path) -> None:
    def run(folder: Path) -> object:
        fd = os.open(folder, os.O_TMPFILE | os.O_RDWR, 0o640)
        os.write(fd, b"hello")
        observations: list[object] = [os.fstat(fd).st_nlink, stat.filemode(os.fstat(fd).st_mode), os.listdir(folder)]
        name_file(fd, folder / "name")
        observations += [os.fstat(fd).st_nlink, os.listdir(folder), (folder / "name").read_bytes()]
        os.close(fd)
        observations.append((folder / "name").read_bytes())
        fd = os.open(folder, os.O_TMPFILE | os.O_RDWR | os.O_EXCL)
        observations += [outcome(lambda: name_file(fd, folder / "other")), outcome(lambda: name_file(fd, folder / "name"))]
        os.close(fd)
        observations.append(outcome(lambda: os.open(folder, os.O_TMPFILE | os.O_RDONLY)))
        return observations

    run_on_both(here, home, run)


@pytest.mark.full
def test_closing_an_unnamed_temporary_file_deletes_its_objects(cluster: Cluster, here: Path) -> None:
    before = cluster.objects("*_*_*")
    fd = os.open(here, os.O_TMPFILE | os.O_RDWR)
    os.write(fd, os.urandom(5 << 20))
    os.fsync(fd)
    new_objects = cluster.objects("*_*_*") - before
    assert new_objects
    os.close(fd)
    (here / "tick").write_bytes(b"")
    wait_for(lambda: not cluster.objects("*_*_*") & new_objects, "the file is reaped and its objects are deleted")


@pytest.fixture(scope="module")
def second(cluster: Cluster) -> Iterator[Path]:
    path = cluster.mount("second")
    yield path
    cluster.unmount("second")


@pytest.mark.full
def test_punched_holes_and_copied_ranges_become_visible_on_another_mount(cluster: Cluster, here: Path, second: Path) -> None:
    """The other mount's page cache is invalidated, although the file stays open and is not written there."""
    there = second / here.relative_to(cluster.mountpoint) / "f"
    fd = create_file(here, "f", 4)
    other = os.open(there, os.O_RDONLY)
    assert os.pread(other, 1, PAGE) == b"B"
    fallocate(fd, PUNCH_HOLE | KEEP_SIZE, PAGE, PAGE)
    wait_for(lambda: os.pread(other, 1, PAGE) == b"\0", "the hole is seen")
    assert copy_file_range(fd, fd, PAGE, 0, PAGE) == PAGE
    wait_for(lambda: os.pread(other, 1, PAGE) == b"A", "the copy is seen")
    os.close(fd)
    os.close(other)


def test_appends_of_two_mounts_lose_nothing(cluster: Cluster, here: Path, second: Path) -> None:
    there = second / here.relative_to(cluster.mountpoint)
    here_log = os.open(here / "log", os.O_CREAT | os.O_WRONLY | os.O_APPEND)
    os.fsync(here_log)
    other_log = os.open(there / "log", os.O_WRONLY | os.O_APPEND)
    reader = os.open(here / "log", os.O_RDONLY)
    written = b""
    for n in range(20):
        fd, path = ((here_log, here), (other_log, there))[n % 2]
        end = len(written)
        wait_for(lambda path=path, end=end: (path / "log").stat().st_size == end, "the end of the file is known")
        line = b"line %d\n" % n
        os.write(fd, line)
        os.fsync(fd)
        written += line
    content = written
    wait_for(lambda: os.pread(reader, 1000, 0) == content, "every line, once")
    for fd in (here_log, other_log, reader):
        os.close(fd)


@pytest.mark.parametrize("flag", [os.O_SYNC, os.O_DSYNC])
def test_a_synchronous_write_is_visible_on_another_mount_when_it_returns(
    cluster: Cluster, here: Path, second: Path, flag: int
) -> None:
    there = second / here.relative_to(cluster.mountpoint) / "f"
    fd = os.open(here / "f", os.O_CREAT | os.O_WRONLY | flag)
    for n in range(5):
        os.pwrite(fd, b"%d" % n, 0)
        assert there.read_bytes() == b"%d" % n
    os.close(fd)


def test_o_direct_writes_can_be_read_back(here: Path) -> None:
    fd = os.open(here / "f", os.O_CREAT | os.O_RDWR | os.O_DIRECT)
    with mmap.mmap(-1, 4 * PAGE) as buffer:
        buffer[:] = b"d" * 4 * PAGE
        assert os.pwritev(fd, [buffer], PAGE) == 4 * PAGE
        with mmap.mmap(-1, 4 * PAGE) as back:
            assert os.preadv(fd, [back], 0) == 4 * PAGE
            assert back[:PAGE] == bytes(PAGE)
            assert back[PAGE:] == b"d" * 3 * PAGE
    assert (here / "f").read_bytes() == bytes(PAGE) + b"d" * 4 * PAGE
    os.close(fd)


@pytest.mark.full
@pytest.mark.parametrize("driver", ["kernel", "pyfuse3"])
def test_an_o_direct_write_replaces_cached_pages(cluster: Cluster, driver: str) -> None:
    """Before Linux 6.6, the kernel itself keeps these pages."""
    if driver == "pyfuse3":
        pytest.importorskip("pyfuse3")
    path = cluster.mount(driver, "--driver", driver) / f"overwritten through {driver}"
    path.write_bytes(b"o" * 2 * PAGE)
    with path.open("rb", buffering=0) as reader, mmap.mmap(-1, PAGE) as buffer:
        assert reader.read() == b"o" * 2 * PAGE
        buffer[:] = b"n" * PAGE
        with open(os.open(path, os.O_WRONLY | os.O_DIRECT), "wb", buffering=0) as writer:
            writer.write(buffer)
            assert os.pread(reader.fileno(), PAGE, 0) == b"n" * PAGE
    assert path.read_bytes() == b"n" * PAGE + b"o" * PAGE
    cluster.unmount(driver)


def test_shared_mappings_are_persisted_and_private_ones_are_not(cluster: Cluster, here: Path, second: Path) -> None:
    """msync stores a shared mapping. Both kinds show the effect of write(2) on pages that they have not modified."""
    there = second / here.relative_to(cluster.mountpoint) / "f"
    fd = create_file(here, "f", 3)
    with mmap.mmap(fd, 3 * PAGE) as shared, mmap.mmap(fd, 3 * PAGE, flags=mmap.MAP_PRIVATE) as private:
        shared[0:5] = b"shard"
        private[PAGE : PAGE + 5] = b"priva"
        os.pwrite(fd, b"write", 2 * PAGE)
        assert (shared[2 * PAGE : 2 * PAGE + 5], private[2 * PAGE : 2 * PAGE + 5]) == (b"write", b"write")
        assert os.pread(fd, 5, 0) == b"shard"
        shared.flush()
        os.fsync(fd)
        content = there.read_bytes()
        assert (content[:5], content[PAGE : PAGE + 5], content[2 * PAGE : 2 * PAGE + 5]) == (b"shard", b"BBBBB", b"write")
        fallocate(fd, PUNCH_HOLE | KEEP_SIZE, 0, PAGE)
        assert shared[0:5] == bytes(5)
    os.close(fd)


@pytest.mark.full
def test_truncated_data_never_reappears(here: Path) -> None:
    """Each truncation follows a write that may still be in flight."""
    fd = os.open(here / "f", os.O_CREAT | os.O_RDWR)
    for n in range(30):
        os.pwrite(fd, b"x" * 300_000, 0)
        os.ftruncate(fd, 1000 * n)
        os.ftruncate(fd, 300_000)
        content = os.pread(fd, 300_000, 0)
        assert content == b"x" * (1000 * n) + bytes(300_000 - 1000 * n)
    os.close(fd)
