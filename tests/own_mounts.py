"""A pytest plugin of `.ci/test`: the run, and each of its workers, gets a private mount namespace.

A new mount namespace copies the mounts of the one in which it is made, and a mount ends only when its last copy does.
So a container of another program, or of another worker's test, would keep our mounts alive after `umount`.
"""

from __future__ import annotations

import ctypes
import os
from typing import Final

_CLONE_NEWNS: Final = 0x20000
_MS_REC, _MS_PRIVATE = 1 << 14, 1 << 18


def pytest_load_initial_conftests() -> None:
    """Enter the namespace in pytest's earliest hook, before any thread has started."""
    enter_namespace()


def enter_namespace() -> None:
    """Move the calling thread, and the children that it starts later, into a private mount namespace."""
    if os.geteuid() != 0:  # only root runs tests that mount
        return
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.unshare(_CLONE_NEWNS) or libc.mount(b"none", b"/", None, ctypes.c_ulong(_MS_REC | _MS_PRIVATE), None):
        print(f"no mount namespace of our own ({os.strerror(ctypes.get_errno())}): other programs can hold the tests' mounts")
