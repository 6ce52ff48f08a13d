"""Small disks that a test can fill, and a write that reports a full disk."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.kit.needs import require

MIB = 1 << 20


@contextmanager
def small_disk(path: Path, size_mib: int, kind: str = "tmpfs") -> Iterator[Path]:
    """Mount a file system of this size at `path`: a tmpfs, or an ext4 in an image file next to `path`."""
    require("namespaces" if kind == "tmpfs" else "disks")
    path.mkdir()
    if kind == "tmpfs":
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size_mib}m,mode=0700", "keelfs-test", path], check=True)
    else:
        image = path.with_suffix(".image")
        with open(image, "xb") as file:
            file.truncate(size_mib * MIB)
        subprocess.run(["mkfs.ext4", "-q", "-m", "0", image], check=True)
        subprocess.run(["mount", "-o", "loop", image, path], check=True)
    try:
        yield path
    finally:
        subprocess.run(["umount", "-l", path], check=True)


def free_bytes(path: Path) -> int:
    stat = os.statvfs(path)
    return stat.f_bavail * stat.f_frsize


def fill(disk: Path, leave: int) -> None:
    """Fill the disk until only `leave` bytes are free."""
    with open(disk / "ballast", "ab", buffering=0) as ballast, suppress(OSError):
        while (remaining := free_bytes(disk) - leave) > 0:
            ballast.write(bytes(min(remaining, MIB)))


def write_and_sync(path: Path, data: bytes) -> None:
    fd = os.open(path, os.O_WRONLY | os.O_CREAT, 0o644)
    try:
        while data:  # a short write stores what fits, and only the next write fails
            data = data[os.write(fd, data) :]
        os.fsync(fd)
    finally:
        # close would repeat the error that fsync has already raised.
        with suppress(OSError):
            os.close(fd)
