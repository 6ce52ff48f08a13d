"""Calls C library functions and system calls that Python does not wrap."""

from __future__ import annotations

import ctypes
import errno
import os
import struct
from typing import Final

_LIBC: Final = ctypes.CDLL(None, use_errno=True)
_MFD_CLOEXEC: Final = 1


def call(function: str, *arguments: int | bytes | ctypes.Array[ctypes.c_char] | None) -> int:
    """Call a libc function that returns an int. Raises OSError with errno if the result is negative.

    Integers are passed as C longs, as `syscall` requires. None is a null pointer.
    """
    result: int = getattr(_LIBC, function)(
        *(ctypes.c_long(argument) if isinstance(argument, int) else argument for argument in arguments)
    )
    if result < 0:
        raise OSError(code := ctypes.get_errno(), os.strerror(code))
    return result


def preadv2(fd: int, into: bytearray | memoryview, offset: int, flags: int) -> int:
    """Read into one buffer with preadv2(2), and return the number of bytes. Raises OSError."""
    if not hasattr(_LIBC, "preadv2"):
        raise OSError(errno.EOPNOTSUPP, "this C library has no preadv2")
    if not into:
        return 0
    first_byte = ctypes.c_char.from_buffer(into)
    return call("preadv2", fd, struct.pack("PN", ctypes.addressof(first_byte), len(into)), 1, offset, flags)


def memfd_create(name: str) -> int:
    """Do what os.memfd_create does, which conda-forge's Python lacks. Raises OSError."""
    return call("memfd_create", name.encode(), _MFD_CLOEXEC)
