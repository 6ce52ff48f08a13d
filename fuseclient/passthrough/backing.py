"""Registers backing files with the kernel. Their numbers belong to the FUSE connection, so they outlast a worker."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import threading
from typing import Protocol

from keelfs.fuseclient.kernel import protocol as p


class Registrar(Protocol):
    """Registers backing files with the kernel. Both methods may block."""

    def register(self, fd: int) -> int:
        """Register a backing file, and return the number by which the reply to an open refers to it. Raises OSError."""

    def unregister(self, number: int) -> None:
        """Unregister a backing file. Existing handles and mappings can still use it. Never raises."""


class KernelRegistrar:
    """Registers backing files through ioctls on the FUSE descriptor `device`. Needs CAP_SYS_ADMIN.

    If other threads may still use the registrar, call `close` before closing the descriptor.
    """

    def __init__(self, device: int) -> None:
        self._device: int | None = device
        self._lock = threading.Lock()

    def register(self, fd: int) -> int:
        return self._ioctl(p.DEV_IOC_BACKING_OPEN, p.BACKING_MAP.pack(fd))

    def unregister(self, number: int) -> None:
        with contextlib.suppress(OSError):  # the mount is gone
            self._ioctl(p.DEV_IOC_BACKING_CLOSE, p.BACKING_ID.pack(number))

    def close(self) -> None:
        with self._lock:
            self._device = None

    def _ioctl(self, request: int, argument: bytes) -> int:
        with self._lock:
            if self._device is None:
                raise OSError(errno.ENODEV, "the mount is gone")
            device = os.dup(self._device)  # the original may be closed, and its number reused for another mount
        try:
            return int(fcntl.ioctl(device, request, bytearray(argument)))
        finally:
            os.close(device)
