"""A portable os.pidfd_open. Conda's Python is built for an old kernel, and lacks the function."""

from __future__ import annotations

import os
from typing import Final

_SYSTEM_CALL: Final = 434  # on all architectures


def pidfd_open(pid: int) -> int:
    """Return a descriptor that becomes readable when the process exits. Raises ProcessLookupError."""
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    from keelfs.base import libc  # ctypes is slow to import

    return libc.call("syscall", _SYSTEM_CALL, pid, 0)
