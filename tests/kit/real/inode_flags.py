"""ioctl_iflags(2) from Python, for tests."""

from __future__ import annotations

import fcntl
import os
import struct
from pathlib import Path
from typing import Final

IMMUTABLE: Final = 0x10
APPEND: Final = 0x20
NODUMP: Final = 0x40
NOATIME: Final = 0x80
SYNC: Final = 0x08
#: The flags that tests set. The others are internal to ext4 (extents, inline data, index).
TESTED_FLAGS: Final = IMMUTABLE | APPEND | NODUMP | NOATIME | SYNC

_GETFLAGS: Final = 0x80086601
SETFLAGS: Final = 0x40086602
FSGETXATTR: Final = 0x801C581F
FSSETXATTR: Final = 0x401C5820


def get_flags(path: Path) -> int:
    fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    try:
        return int.from_bytes(fcntl.ioctl(fd, _GETFLAGS, bytes(8))[:4], "little")
    finally:
        os.close(fd)


def set_flags(path: Path, flags: int) -> None:
    """Set the flags in TESTED_FLAGS to `flags`, and leave the other flags unchanged."""
    old = get_flags(path)
    fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    try:
        fcntl.ioctl(fd, SETFLAGS, struct.pack("<Q", old & ~TESTED_FLAGS | flags))
    finally:
        os.close(fd)
