"""Write-protects a mountpoint while the mount waits for the servers. The mount would later hide any files written there."""

from __future__ import annotations

import contextlib
import fcntl
import os
import struct
from collections.abc import Iterator
from typing import Final

from keelfs.base.local_files import open_fd
from keelfs.base.mount_table import mounted_at
from keelfs.client.operations import IMMUTABLE_FL

_GETFLAGS, _SETFLAGS = 0x80086601, 0x40086602  # ioctl_iflags(2)
_FLAGS: Final = struct.Struct("I4x")


@contextlib.contextmanager
def immutable(path: str) -> Iterator[bool]:
    """Make a directory immutable, as `chattr +i` does, and yield whether that succeeded.

    This needs root, and a file system that supports the flag. If this process is killed, the flag stays set, which does not
    prevent a later mount.
    """
    with contextlib.ExitStack() as stack:
        is_set = False
        with contextlib.suppress(OSError):
            if mounted_at(path) is None and not os.path.ismount(path):
                fd = stack.enter_context(open_fd(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW))
                old_flags = fcntl.ioctl(fd, _GETFLAGS, bytes(_FLAGS.size))
                fcntl.ioctl(fd, _SETFLAGS, _FLAGS.pack(_FLAGS.unpack(old_flags)[0] | IMMUTABLE_FL))
                stack.callback(fcntl.ioctl, fd, _SETFLAGS, old_flags)
                is_set = True
        yield is_set
