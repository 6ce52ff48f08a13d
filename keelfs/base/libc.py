"""Calls the functions of the C library, and the system calls, that Python lacks."""

from __future__ import annotations

import ctypes
import os
from typing import Final

_LIBC: Final = ctypes.CDLL(None, use_errno=True)


def call(function: str, *arguments: int | bytes | ctypes.Array[ctypes.c_char] | None) -> int:
    """Call a function that returns an int, and sets errno if that is negative. Raises OSError.

    Numbers are passed as whole words, as `syscall` needs them. None is a null pointer."""
    result: int = getattr(_LIBC, function)(*(ctypes.c_long(one) if isinstance(one, int) else one for one in arguments))
    if result < 0:
        raise OSError(code := ctypes.get_errno(), os.strerror(code))
    return result
