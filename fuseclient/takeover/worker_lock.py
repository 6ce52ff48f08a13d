"""Lets one worker at a time use a state directory, also across containers.

A file lock cannot do that. A killed worker may have a thread in the kernel that drops cached pages, and waits for a read that
only the successor can answer. Until then the process keeps its descriptors, and so its file locks. But the kernel releases a
robust mutex as soon as the thread that owns it has died.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import mmap
import os
import time
from pathlib import Path
from typing import Final

from keelfs.base.local_files import try_lock

_FILE: Final = "worker.lock"
_BYTES: Final = 128  # more than a mutex or its attributes have on any platform
_SHARED: Final = 1  # PTHREAD_PROCESS_SHARED
_ROBUST: Final = 1  # PTHREAD_MUTEX_ROBUST
_LOOK_AGAIN_S: Final = 0.005


def lock_for_life(directory: Path) -> object:
    """Wait until the main thread of the previous worker has died. Keep the result until the process exits. Raises OSError."""
    libc = ctypes.CDLL(None)
    fd = os.open(directory / _FILE, os.O_RDWR | os.O_CREAT, 0o600)
    os.posix_fallocate(fd, 0, _BYTES)
    mutex = (ctypes.c_char * _BYTES).from_buffer(mmap.mmap(fd, _BYTES))
    while True:
        if try_lock(fd):  # the mutex may be new, or left from before a reboot
            attributes = ctypes.create_string_buffer(_BYTES)
            libc.pthread_mutexattr_init(attributes)
            libc.pthread_mutexattr_setpshared(attributes, _SHARED)
            libc.pthread_mutexattr_setrobust(attributes, _ROBUST)
            libc.pthread_mutex_init(mutex, attributes)
        fcntl.flock(fd, fcntl.LOCK_SH)
        result = libc.pthread_mutex_trylock(mutex)
        if result == errno.EOWNERDEAD:
            result = libc.pthread_mutex_consistent(mutex)
        if not result:
            return mutex
        time.sleep(_LOOK_AGAIN_S)
