"""os.pidfd_open for every build of Python. conda's is built for an old kernel, and lacks it."""

from __future__ import annotations

import os
from typing import Final

_SYSTEM_CALL: Final = 434  # on all architectures


def pidfd_open(pid: int) -> int:
    """A descriptor that becomes readable when the process ends. Raises ProcessLookupError."""
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    from keelfs.base import libc  # ctypes is slow to import

    return libc.call("syscall", _SYSTEM_CALL, pid, 0)
