"""os.pidfd_open for every build of Python. conda's is built for an old kernel, and lacks it."""

from __future__ import annotations

import os
from typing import Final

_SYSTEM_CALL: Final = 434  # on all architectures


def pidfd_open(pid: int) -> int:
    """A descriptor that becomes readable when the process ends. Raises ProcessLookupError."""
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    import ctypes

    fd: int = ctypes.CDLL(None, use_errno=True).syscall(*map(ctypes.c_long, (_SYSTEM_CALL, pid, 0)))
    if fd < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return fd
