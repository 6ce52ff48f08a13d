"""System calls on files that Python's os module does not have, or not in full."""

from __future__ import annotations

import ctypes
import os
from pathlib import Path
from typing import Final

KEEP_SIZE: Final = 1
PUNCH_HOLE: Final = 2
COLLAPSE_RANGE: Final = 8
ZERO_RANGE: Final = 16
INSERT_RANGE: Final = 32
UNSHARE_RANGE: Final = 64

EXCHANGE: Final = 2
WHITEOUT: Final = 4

_AT_FDCWD: Final = -100
_AT_SYMLINK_FOLLOW: Final = 0x400
_libc = ctypes.CDLL(None, use_errno=True)
_libc.fallocate.argtypes = [ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64]


def fallocate(fd: int, mode: int, offset: int, length: int) -> None:
    """Call fallocate(2). Raises OSError if it fails."""
    _check(_libc.fallocate(fd, mode, offset, length))


def name_file(fd: int, path: Path) -> None:
    """Give an open file a name, with linkat(2) through /proc/self/fd."""
    _check(_libc.linkat(_AT_FDCWD, b"/proc/self/fd/%d" % fd, _AT_FDCWD, os.fsencode(path), _AT_SYMLINK_FOLLOW))


def rename(old: Path, new: Path, flags: int) -> None:
    """Call renameat2(2). Raises OSError if it fails."""
    _check(_libc.renameat2(_AT_FDCWD, os.fsencode(old), _AT_FDCWD, os.fsencode(new), flags))


def _check(result: int) -> None:
    if result:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
