"""Lets one worker at a time use a state directory, also across containers.

A file lock would deadlock. A killed worker may have a thread that is stuck in the kernel while dropping cached pages, because
it waits for a READ that only the successor can answer. Until that answer, the killed process keeps its descriptors, and so its
file locks. This module therefore uses a robust mutex, which the kernel releases as soon as the owning thread has died.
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
_POLL_S: Final = 0.005


def lock_for_life(directory: Path) -> object:
    """Lock the state directory, waiting until the previous worker's main thread has died. Raises OSError.

    Returns the mutex. Keep a reference to it until the process exits, so that it stays mapped.
    """
    libc = ctypes.CDLL(None)
    fd = os.open(directory / _FILE, os.O_RDWR | os.O_CREAT, 0o600)
    os.posix_fallocate(fd, 0, _BYTES)
    mutex = (ctypes.c_char * _BYTES).from_buffer(mmap.mmap(fd, _BYTES))
    while True:
        if try_lock(fd):
            # No other process has the file locked, so none uses the mutex. Initialize it: it may be new, or still locked from
            # before a reboot.
            attributes = ctypes.create_string_buffer(_BYTES)
            libc.pthread_mutexattr_init(attributes)
            libc.pthread_mutexattr_setpshared(attributes, _SHARED)
            libc.pthread_mutexattr_setrobust(attributes, _ROBUST)
            libc.pthread_mutex_init(mutex, attributes)
        # The shared lock keeps later workers from initializing the mutex while this one holds it.
        fcntl.flock(fd, fcntl.LOCK_SH)
        error_code = libc.pthread_mutex_trylock(mutex)
        if error_code == errno.EOWNERDEAD:
            error_code = libc.pthread_mutex_consistent(mutex)
        if not error_code:
            return mutex
        time.sleep(_POLL_S)
