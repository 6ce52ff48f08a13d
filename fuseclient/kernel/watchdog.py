"""Aborts a mount's FUSE connection when its process is killed, so that the process can end.

The kernel aborts a connection when its last descriptor is closed, but closes a process's descriptors only when its last thread
has exited. A thread that makes the kernel drop pages (notify.py) waits for any page that a pending request has locked, and no
signal interrupts that wait. After SIGKILL the request is never answered, so the mount's process and the request's caller would
hang forever.

Only another process can break this deadlock. A shell waits with the connection's `abort` file open. When the mount's main
thread dies, the kernel signals the shell, which writes to that file. A mount with takeover needs no watchdog, because the next
worker answers the request.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import subprocess
from collections.abc import Iterator
from typing import Final

from keelfs.base import libc
from keelfs.base.log import get_logger
from keelfs.base.mount_table import mounted_at
from keelfs.fuseclient.signals import OWN_SIGNAL

_CONNECTIONS: Final = "/sys/fs/fuse/connections"
_SCRIPT: Final = f"trap '' HUP INT QUIT TERM; trap 'echo 1; exit' {OWN_SIGNAL:d}; read _; echo 1"
_PR_SET_PDEATHSIG: Final = 1
_FSOPEN, _FSCONFIG, _FSMOUNT = 430, 431, 432  # system calls
_FSCONFIG_CMD_CREATE: Final = 6
_CLOEXEC: Final = 1

log = get_logger(__name__)


@contextlib.contextmanager
def watchdog(mountpoint: str) -> Iterator[None]:
    """Abort the connection of the mount at this real path when the calling thread dies, or the context exits."""
    try:
        shell = _start(mountpoint)
    except OSError as failure:
        log.debug("no watchdog; after kill -9 this process may stay until `keelfs umount`: %s", failure)
        yield
    else:
        with shell:
            yield


def _start(mountpoint: str) -> subprocess.Popen[bytes]:
    mount_entry = mounted_at(mountpoint)
    prctl = ctypes.CDLL(None).prctl
    if mount_entry is None:
        raise FileNotFoundError(mountpoint)
    abort_fd = _open_control(f"{mount_entry.device.removeprefix('0:')}/abort")
    try:
        return subprocess.Popen(
            ["/bin/sh", "-c", _SCRIPT],
            stdin=subprocess.PIPE,
            stdout=abort_fd,
            stderr=subprocess.DEVNULL,
            cwd="/",
            start_new_session=True,  # the shell must survive a signal to the mount's process group
            preexec_fn=lambda: prctl(_PR_SET_PDEATHSIG, int(OWN_SIGNAL)),  # safe after fork, because it takes no lock
        )
    finally:
        os.close(abort_fd)


def _open_control(name: str) -> int:
    """Open a file of the FUSE control file system (fusectl) for writing.

    Containers seldom have fusectl mounted. In that case this creates a detached mount of it, which needs root.
    """
    with contextlib.suppress(OSError):
        return os.open(f"{_CONNECTIONS}/{name}", os.O_WRONLY)
    with contextlib.ExitStack() as stack:
        context = libc.call("syscall", _FSOPEN, b"fusectl", _CLOEXEC)
        stack.callback(os.close, context)
        libc.call("syscall", _FSCONFIG, context, _FSCONFIG_CMD_CREATE, None, None, 0)
        root_fd = libc.call("syscall", _FSMOUNT, context, _CLOEXEC, 0)
        stack.callback(os.close, root_fd)
        return os.open(name, os.O_WRONLY, dir_fd=root_fd)
