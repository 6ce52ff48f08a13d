"""How tests get a descriptor that the kernel serves from a copy, and how they tell."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path
from typing import Final

import pytest

from keelfs.admin.mounting.live_statistics import report_of
from keelfs.fuseclient.kernel import mount as kernel_mount
from keelfs.fuseclient.kernel import protocol as p
from tests.kit.needs import require
from tests.kit.waiting import wait_for

MIB: Final = 1 << 20
SIZE: Final = 5 * MIB + 123


def require_kernel() -> None:
    """Skip the test unless the kernel offers passthrough."""
    require("fuse")
    with tempfile.TemporaryDirectory() as folder:
        mounted = kernel_mount.mount(Path(folder), kernel_mount.MountOptions(fsname="probe"))
        init = os.read(mounted.fd, 2 << 20)
        mounted.close()
        mounted.unmount()
    if not p.INIT_IN_EXT.unpack_from(init, p.IN_HEADER_BYTES + p.INIT_IN.size)[0] << 32 & p.InitFlag.PASSTHROUGH:
        pytest.skip("needs Linux 6.9 with CONFIG_FUSE_PASSTHROUGH")


def read_bytes(mountpoint: Path) -> int:
    """How much the kernel has read from the mount's process."""
    return report_of(mountpoint).read_bytes


def is_backed(mountpoint: Path, fd: int) -> bool:
    """Whether a read that the mount's page cache cannot serve still does not reach the mount."""
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
    before = read_bytes(mountpoint)
    assert os.pread(fd, 1, 0)
    return read_bytes(mountpoint) == before


def open_backed(mountpoint: Path, path: Path) -> int:
    """Read a file, so that it gets a copy. Returns a descriptor of it that uses the copy."""
    found = []

    def try_once() -> bool:
        fd = os.open(path, os.O_RDONLY)
        if is_backed(mountpoint, fd):
            found.append(fd)
        else:
            os.close(fd)
        return bool(found)

    with path.open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)  # the mount counts only the reads that reach it
        file.read()
    wait_for(try_once, "the file to get a copy", every_s=0.02)
    return found[0]


def contents(fd: int) -> bytes:
    return os.pread(fd, 64 * MIB, 0)


def copies_of(mountpoint: Path) -> set[str]:
    """The names of the files in the directory of a mount of tests/kit/real/cluster.py."""
    return {name for _, _, names in os.walk(f"{mountpoint}.cache/copies") for name in names}
