"""Empties the kernel's caches of one file system. Doing that for the whole machine would disturb other tests."""

from __future__ import annotations

import ctypes
import os
import subprocess
from pathlib import Path
from typing import Final

_MS_REMOUNT: Final = 32
#: The flags that a remount would clear. statvfs and mount give them the same numbers.
_KEPT: Final = os.ST_RDONLY | os.ST_NOSUID | os.ST_NODEV | os.ST_NOEXEC | os.ST_SYNCHRONOUS


def forget_inodes(mountpoint: Path) -> None:
    """A remount drops all unused dentries of a file system, and FUSE keeps no inode without one."""
    flags = ctypes.c_ulong(_MS_REMOUNT | os.statvfs(mountpoint).f_flag & _KEPT)
    libc = ctypes.CDLL(None, use_errno=True)
    assert libc.mount(None, bytes(mountpoint), None, flags, None) == 0, os.strerror(ctypes.get_errno())


def sync_file_system(*paths: Path) -> None:
    """Make everything durable. Up to Linux 7.3, a FUSE mount learns only of the second call, on its mountpoint."""
    subprocess.run(["sync", "--file-system", *paths], check=True)
    tops = [next(filter(os.path.ismount, (path, *path.parents))) for path in map(Path, paths)]
    subprocess.run(["sync", *tops], check=True)
