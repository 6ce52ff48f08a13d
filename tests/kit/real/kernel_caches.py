"""Empties the kernel's caches of one file system. Doing that for the whole machine would disturb other tests."""

from __future__ import annotations

import ctypes
import os
import subprocess
from pathlib import Path
from typing import Final

_MS_REMOUNT: Final = 32
#: The flags that a remount would clear. statvfs and mount give them the same numbers.
_PRESERVED_FLAGS: Final = os.ST_RDONLY | os.ST_NOSUID | os.ST_NODEV | os.ST_NOEXEC | os.ST_SYNCHRONOUS


def forget_inodes(mountpoint: Path) -> None:
    """Make the kernel forget unused inodes. A remount drops all unused dentries, and FUSE keeps no inode without a dentry."""
    flags = ctypes.c_ulong(_MS_REMOUNT | os.statvfs(mountpoint).f_flag & _PRESERVED_FLAGS)
    libc = ctypes.CDLL(None, use_errno=True)
    assert libc.mount(None, bytes(mountpoint), None, flags, None) == 0, os.strerror(ctypes.get_errno())


def sync_file_system(*paths: Path) -> None:
    """Make the file systems of `paths` durable.

    Up to Linux 7.3, syncfs does not reach a FUSE mount, so this also syncs each mountpoint.
    """
    subprocess.run(["sync", "--file-system", *paths], check=True)
    mountpoints = [next(filter(os.path.ismount, (path, *path.parents))) for path in map(Path, paths)]
    subprocess.run(["sync", *mountpoints], check=True)
