"""Helpers for passthrough tests: open a descriptor that the kernel serves from a local copy, and detect whether it does."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from keelfs.admin.mounting.live_statistics import report_of
from keelfs.core.snapshots.namespace import split
from tests.kit.needs import require
from tests.kit.waiting import wait_for

MIB: Final = 1 << 20
SIZE: Final = 5 * MIB + 123


def require_kernel() -> None:
    """Skip the test unless the kernel offers passthrough."""
    require("fuse", "fuse-passthrough")


def read_bytes(mountpoint: Path) -> int:
    """How much the kernel has read from the mount's process."""
    return report_of(mountpoint).read_bytes


def is_backed(mountpoint: Path, fd: int) -> bool:
    """Return whether `fd` uses passthrough, that is, whether a read that misses the page cache bypasses the mount."""
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
    before = read_bytes(mountpoint)
    assert os.pread(fd, 1, 0)
    return read_bytes(mountpoint) == before


def open_backed(mountpoint: Path, path: Path) -> int:
    """Read a file so that the mount makes a local copy, and return a descriptor that uses the copy."""
    backed_fds = []

    def try_once() -> bool:
        fd = os.open(path, os.O_RDONLY)
        if is_backed(mountpoint, fd):
            backed_fds.append(fd)
        else:
            os.close(fd)
        return bool(backed_fds)

    with path.open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)  # the mount counts only the reads that reach it
        file.read()
    wait_for(try_once, "the file to get a copy", every_s=0.02)
    return backed_fds[0]


def contents(fd: int) -> bytes:
    return os.pread(fd, 64 * MIB, 0)


def copies_of(mountpoint: Path) -> dict[int, Path]:
    """Return the copies of a mount that tests/kit/real/cluster.py has started, by the inode number that stat(2) shows."""
    return {split(int(path.name))[1]: path for path in Path(f"{mountpoint}.cache").glob("copies/*/*")}
