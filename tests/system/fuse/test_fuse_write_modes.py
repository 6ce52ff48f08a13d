"""Each write has its own mode, which F_SETFL and pwritev2(2) can change after the open. Appends also rely on the kernel's size.

test_fuse_beside_local.py tries these calls at random. This file has the faults that were found, and what it cannot reach.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import mmap
import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

import pytest

from tests.kit.async_io import aio, io_uring
from tests.kit.real.cluster import Cluster
from tests.kit.real.inode_flags import APPEND, SYNC, set_flags

RWF_NOAPPEND: Final = 0x20
PAGE: Final = mmap.PAGESIZE
MIB: Final = 1 << 20

Opener = Callable[[Path, int], int]


@pytest.fixture(scope="module")
def second(cluster: Cluster) -> Path:
    return cluster.mount("second")


@pytest.fixture
def paths(here: Path, second: Path) -> tuple[Path, Path]:
    """An empty file, on each of two mounts."""
    (here / "file").touch()
    return here / "file", second / here.name / "file"


@pytest.fixture
def opened() -> Iterator[Opener]:
    """Opens files until the test ends."""
    with ExitStack() as stack:

        def open_file(path: Path, flags: int) -> int:
            fd = os.open(path, flags)
            stack.callback(os.close, fd)
            return fd

        yield open_file


@contextmanager
def locked(fd: int) -> Iterator[None]:
    fcntl.flock(fd, fcntl.LOCK_EX)
    yield
    fcntl.flock(fd, fcntl.LOCK_UN)


def position(fd: int) -> int:
    return os.lseek(fd, 0, os.SEEK_CUR)


def append(path: Path, data: bytes) -> None:
    with open(path, "ab") as file:
        file.write(data)


# --- one mount


def test_a_write_goes_to_its_offset_after_o_append_is_cleared(paths: tuple[Path, Path], opened: Opener) -> None:
    """xz does this to seek over blocks of zeros."""
    fd = opened(paths[0], os.O_WRONLY | os.O_APPEND)
    os.write(fd, b"abc")
    fcntl.fcntl(fd, fcntl.F_SETFL, 0)
    os.pwrite(fd, b"X", 0)
    os.pwrite(fd, b"Y", 5)
    os.fsync(fd)
    assert paths[1].read_bytes() == b"Xbc\0\0Y"


def test_a_mapping_of_an_appending_descriptor_changes_the_file_in_place(paths: tuple[Path, Path]) -> None:
    paths[0].write_bytes(b"." * 2 * PAGE)
    with open(paths[0], "a+b") as file, mmap.mmap(file.fileno(), 0) as pages:
        pages[:6] = b"HEADER"
        pages.flush()
    assert paths[1].read_bytes() == b"HEADER".ljust(2 * PAGE, b".")


def test_a_search_for_holes_finds_what_a_mapping_has_stored(paths: tuple[Path, Path], opened: Opener) -> None:
    """cp and tar skip the holes that they find."""
    fd = opened(paths[0], os.O_RDWR)
    os.ftruncate(fd, 100 * PAGE)
    with mmap.mmap(fd, 0) as pages:
        pages[50 * PAGE] = 1
        assert os.lseek(fd, 0, os.SEEK_DATA) <= 50 * PAGE
        pages[60 * PAGE] = 1
        assert os.lseek(fd, 60 * PAGE, os.SEEK_HOLE) > 60 * PAGE


@pytest.mark.parametrize(("offset", "contents"), [(0, b"Xbc!"), (5, b"abc\0\0X!")])
def test_rwf_noappend_writes_at_its_offset(paths: tuple[Path, Path], opened: Opener, offset: int, contents: bytes) -> None:
    paths[1].write_bytes(b"abc")
    fd = opened(paths[0], os.O_WRONLY | os.O_APPEND)
    try:
        os.pwritev(fd, [b"X"], offset, RWF_NOAPPEND)
    except OSError as error:
        assert error.errno == errno.EOPNOTSUPP  # noqa: PT017  # before Linux 6.9
        return
    os.write(fd, b"!")
    assert paths[0].read_bytes() == contents


@pytest.mark.full
def test_an_append_only_file_cannot_be_overwritten_after_o_append_is_cleared(paths: tuple[Path, Path], opened: Opener) -> None:
    paths[0].write_bytes(b"abc")
    set_flags(paths[0], APPEND)
    try:
        fd = opened(paths[0], os.O_WRONLY | os.O_APPEND)
        fcntl.fcntl(fd, fcntl.F_SETFL, 0)
        with pytest.raises(PermissionError):
            os.pwrite(fd, b"X", 0)
        assert paths[0].read_bytes() == b"abc"
    finally:
        set_flags(paths[0], 0)


@pytest.mark.full
@pytest.mark.parametrize("driver", ["kernel", "pyfuse3"])
def test_a_write_with_rwf_dsync_survives_a_killed_mount(cluster: Cluster, here: Path, driver: str) -> None:
    cases = {"direct": os.O_DIRECT, "append": os.O_APPEND, "plain": 0}
    for name in cases:
        (here / name).touch()
    folder = cluster.mount("killed", "--driver", driver) / here.name
    fds = [os.open(folder / name, os.O_WRONLY | flags) for name, flags in cases.items()]
    with mmap.mmap(-1, PAGE) as page:
        page[:] = b"x" * PAGE
        for fd in fds:
            os.pwritev(fd, [page], 0, os.RWF_DSYNC)
    cluster.kill_mount("killed")
    for fd in fds:
        with suppress(OSError):
            os.close(fd)
    assert {name: (here / name).read_bytes() for name in cases} == dict.fromkeys(cases, b"x" * PAGE)


# --- two mounts


def test_o_append_that_is_set_after_the_open_overwrites_nothing(paths: tuple[Path, Path], opened: Opener) -> None:
    """fdopen(3) does this."""
    fds = [opened(path, os.O_WRONLY) for path in paths]
    for fd, line in zip(fds, (b"one\n", b"two\n"), strict=True):
        fcntl.fcntl(fd, fcntl.F_SETFL, os.O_APPEND)
        os.write(fd, line)
    for fd in fds:
        os.fsync(fd)
    assert paths[0].read_bytes() == b"one\ntwo\n"


@pytest.mark.parametrize("lock_name", ["file", "separate"])
def test_the_position_after_an_append_under_a_lock_is_true(paths: tuple[Path, Path], opened: Opener, lock_name: str) -> None:
    paths[0].with_name(lock_name).touch()
    writers = [(opened(path.with_name(lock_name), os.O_RDONLY), opened(path, os.O_WRONLY | os.O_APPEND)) for path in paths]
    for count, (lock, fd) in enumerate(writers * 2, 1):
        with locked(lock):
            os.write(fd, b"record")
            assert position(fd) == 6 * count
            os.fsync(fd)


def test_the_position_under_a_lock_is_true_after_another_mount_has_truncated(paths: tuple[Path, Path], opened: Opener) -> None:
    fd = opened(paths[0], os.O_WRONLY | os.O_APPEND)
    with locked(fd):
        os.write(fd, b"a long record")
    os.truncate(paths[1], 2)
    with locked(fd):
        os.write(fd, b"new")
        assert position(fd) == 5
    assert paths[1].read_bytes() == b"a new"


@pytest.mark.full
def test_an_append_is_refused_if_its_position_under_a_lock_would_be_wrong(cluster: Cluster, here: Path) -> None:
    """The mount cannot reach its own mountpoint, like that of a sidecar. Here it has been detached."""
    (here / "file").touch()
    mountpoint = cluster.mount("detached")
    with open(mountpoint / here.name / "file", "ab", buffering=0) as file:
        with locked(file.fileno()):
            file.write(b"a long record")
        assert ctypes.CDLL(None).umount2(bytes(mountpoint), 2) == 0  # MNT_DETACH
        os.truncate(here / "file", 2)
        with locked(file.fileno()):
            with pytest.raises(OSError, match=os.strerror(errno.ESTALE)):
                file.write(b"lost")
            os.fstat(file.fileno())
            file.write(b"new")
            assert position(file.fileno()) == 5
    assert cluster.mounts.pop("detached").wait() == 0
    assert (here / "file").read_bytes() == b"a new"


def test_sendfile_under_a_lock_sees_what_another_mount_has_appended(paths: tuple[Path, Path], opened: Opener) -> None:
    fd = opened(paths[0], os.O_RDONLY)
    append(paths[1], b"new")
    with locked(fd):
        assert os.sendfile(opened(Path(os.devnull), os.O_WRONLY), fd, 0, 100) == 3


@pytest.mark.parametrize("submit", [aio, io_uring])
@pytest.mark.parametrize("flags", [os.O_RDWR | os.O_DIRECT, os.O_RDWR | os.O_APPEND], ids=["direct", "append"])
def test_an_asynchronous_read_sees_what_another_mount_has_appended(
    paths: tuple[Path, Path], opened: Opener, flags: int, submit: Callable[..., int]
) -> None:
    fd = opened(paths[0], flags)
    append(paths[1], b"x" * PAGE)
    page = (ctypes.c_char * PAGE).from_buffer(mmap.mmap(-1, PAGE))
    assert submit("read", fd, ctypes.addressof(page), PAGE) == PAGE
    assert page.raw == b"x" * PAGE


def test_a_reader_does_not_see_an_append_where_it_will_not_be_stored(paths: tuple[Path, Path], opened: Opener) -> None:
    append(paths[0], b"first\n")
    fd = opened(paths[0], os.O_RDWR | os.O_APPEND)
    assert os.pread(fd, 100, 0) == b"first\n"
    os.write(fd, b"ours\n")
    seen = os.pread(fd, 11, 0)
    append(paths[1], b"theirs\n")
    os.fsync(fd)
    assert paths[1].read_bytes().startswith(seen)


@pytest.mark.parametrize(
    ("flags", "inode_flags", "size"),
    [
        (os.O_RDWR | os.O_DSYNC, 0, 3000),
        pytest.param(os.O_WRONLY | os.O_DSYNC, 0, 4 * MIB, marks=pytest.mark.full),
        pytest.param(os.O_RDWR, SYNC, 3000, marks=pytest.mark.full),
    ],
    ids=["O_DSYNC", "4 MiB", "chattr +S"],
)
def test_synchronous_appends_of_two_mounts_stay_whole(
    paths: tuple[Path, Path], opened: Opener, flags: int, inode_flags: int, size: int
) -> None:
    set_flags(paths[0], inode_flags)
    lines = [letter * (size - 1) + b"\n" for letter in (b"a", b"b")]
    fds = [opened(path, flags | os.O_APPEND) for path in paths]
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda fd, line: [os.write(fd, line) for _ in range(15)], fds, lines))
    assert sorted(line in lines for line in paths[0].read_bytes().splitlines(keepends=True)) == [True] * 30


def test_appends_stay_whole_while_other_descriptors_flush(paths: tuple[Path, Path], opened: Opener) -> None:
    """Each close stores the file's data. It does not lock the inode, so it can come between the parts of an append."""
    lines = [letter * 2999 + b"\n" for letter in (b"a", b"b")]
    fds = [opened(path, os.O_WRONLY | os.O_APPEND) for path in paths]
    with ThreadPoolExecutor(4) as pool:
        writers = [
            pool.submit(lambda fd, line: [os.write(fd, line) for _ in range(500)], *each)
            for each in zip(fds, lines, strict=True)
        ]

        def flush(fd: int) -> None:
            while not all(writer.done() for writer in writers):
                os.close(os.dup(fd))

        list(pool.map(flush, fds))
    for fd in fds:
        os.fsync(fd)
    assert sorted(line in lines for line in paths[0].read_bytes().splitlines(keepends=True)) == [True] * 1000
