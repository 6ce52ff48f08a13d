"""Flags in the kernel's requests that few programs set. Each must have the same effect as on a local file system."""

from __future__ import annotations

import errno
import fcntl
import os
import stat
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import pytest

from keelfs.core.ops.fallocate import KEEP_SIZE, PUNCH_HOLE
from tests.kit.real.cluster import Cluster
from tests.kit.real.file_calls import fallocate
from tests.kit.real.inode_flags import NODUMP, get_flags
from tests.kit.real.namespaces import forked
from tests.kit.real.users import BOB
from tests.kit.syscalls import copy_file_range

pytestmark = pytest.mark.full

PAST_NS: Final = 10**18
FS_IOC32_GETFLAGS: Final = 0x80046601
FS_IOC32_SETFLAGS: Final = 0x40046602


@pytest.fixture(scope="module")
def second(cluster: Cluster) -> Path:
    return cluster.mount("second")


@contextmanager
def opened(path: Path, flags: int, *, then: int | None = None) -> Iterator[int]:
    """Open a file with `flags`, and replace them by `then` with F_SETFL."""
    fd = os.open(path, flags, 0o644)
    try:
        if then is not None:
            fcntl.fcntl(fd, fcntl.F_SETFL, then)
        yield fd
    finally:
        os.close(fd)


# --- O_NOATIME


def read(folder: Path, flags: int, then: int | None) -> Path:
    with opened(folder / "file", flags, then=then) as fd:
        assert os.read(fd, 100)
    return folder / "file"


def read_beside_an_idle_descriptor(folder: Path, flags: int, then: int | None) -> Path:
    with opened(folder / "file", os.O_RDONLY):
        return read(folder, flags, then)


def copy(folder: Path, flags: int, then: int | None) -> Path:
    with opened(folder / "file", flags, then=then) as source, opened(folder / "copy", os.O_WRONLY | os.O_CREAT) as target:
        assert copy_file_range(source, target, 100)
    return folder / "file"


def list_directory(folder: Path, flags: int, then: int | None) -> Path:
    with opened(folder / "directory", flags, then=then) as fd:
        os.listdir(fd)
    return folder / "directory"


#: The flags of the open, and those of F_SETFL.
NOATIME_CASES: Final = {
    "never": (0, None),
    "opened": (os.O_NOATIME, None),
    "set": (0, os.O_NOATIME),
    "cleared": (os.O_NOATIME, 0),
}


@pytest.mark.parametrize(
    ("use", "case"),
    [
        *((use, case) for use in (read, read_beside_an_idle_descriptor, list_directory) for case in NOATIME_CASES),
        (copy, "never"),  # the request for a copy has no flags, so F_SETFL cannot count
        (copy, "opened"),
    ],
)
def test_a_read_updates_the_access_time_unless_its_descriptor_has_o_noatime(
    here: Path, second: Path, use: Callable[[Path, int, int | None], Path], case: str
) -> None:
    (here / "file").write_bytes(b"contents")
    (here / "directory").mkdir()
    for path in (here / "file", here / "directory"):
        os.utime(path, ns=(PAST_NS, PAST_NS))
    used = use(second / here.name, *NOATIME_CASES[case])  # that mount's kernel has no pages of the file
    assert (used.stat().st_atime_ns != PAST_NS) == (case in ("never", "cleared"))


# --- O_SYNC


@pytest.mark.parametrize("flag", [os.O_SYNC, os.O_DSYNC], ids=["O_SYNC", "O_DSYNC"])
def test_a_hole_punched_through_a_synchronous_descriptor_survives_a_crash(cluster: Cluster, flag: int) -> None:
    name = f"dies-{flag}"
    folder = cluster.mount(name) / name
    folder.mkdir()
    for number in range(30):  # this earns an exclusive lease
        (folder / str(number)).touch()
    fd = os.open(folder / "file", os.O_RDWR | os.O_CREAT | flag)
    try:
        os.write(fd, b"secret")
        fallocate(fd, PUNCH_HOLE | KEEP_SIZE, 0, 6)
        cluster.kill_mount(name)
    finally:
        with suppress(OSError):
            os.close(fd)
    assert (cluster.mountpoint / name / "file").read_bytes() == bytes(6)


# --- ioctls


def test_a_64_bit_program_cannot_use_the_32_bit_ioctls_for_inode_flags(cluster: Cluster, here: Path) -> None:
    """The kernel passes them on without any check, even that the mount is writable."""
    (here / "file").touch()
    with opened(cluster.mount("read-only", "-o", "ro") / here.name / "file", os.O_RDONLY) as fd:
        for number in (FS_IOC32_SETFLAGS, FS_IOC32_GETFLAGS):
            with pytest.raises(OSError, match=os.strerror(errno.ENOTTY)):
                fcntl.ioctl(fd, number, struct.pack("<I", NODUMP))
    assert get_flags(here / "file") == 0


# --- the writer's privileges


def test_squashed_root_clears_set_id_bits_through_another_users_descriptor(cluster: Cluster, here: Path) -> None:
    here.chmod(0o755)
    (here / "program").touch()
    (here / "program").chmod(0o4777)
    squashed = cluster.mount("squashed", "--squash", "root") / here.name / "program"

    def write() -> None:
        os.seteuid(BOB.uid)
        with opened(squashed, os.O_WRONLY) as fd:
            os.seteuid(0)
            os.write(fd, b"changed")

    assert forked(write) is None
    assert stat.S_IMODE((here / "program").stat().st_mode) == 0o777
