"""Makes one named system call on a mount: `python stuck_calls.py CALL DIRECTORY`.

The program prints "ready" once everything that the call needs is open, and makes the call when it reads a line from standard
input. It prints "done" when the call returns, which does not happen while the servers are unavailable.
"""

from __future__ import annotations

import ctypes
import fcntl
import mmap
import os
import struct
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final

from tests.kit.syscalls import copy_file_range

_FS_IOC_SETFLAGS: Final = 0x40086602
_FS_NODUMP_FL: Final = 0x40
_SIZE: Final = 1 << 20


def _tmpfile(folder: Path) -> None:
    os.close(os.open(folder, os.O_TMPFILE | os.O_RDWR))


def _allocate(file: int) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    libc.fallocate(file, 0, ctypes.c_long(0), ctypes.c_long(2 * _SIZE))


def _written(file: int) -> int:
    os.write(file, b"x" * _SIZE)
    return file


def _mapped(file: int) -> mmap.mmap:
    page = mmap.mmap(file, 4096)
    page[0] = 1
    return page


#: The names that each call leaves in its directory if it does take effect.
NAMES_AFTER: Final = {
    "unlink": {"link", "directory"},
    "rmdir": {"link", "file"},
    "rename": {"link", "directory", "new"},
    **{call: {"link", "directory", "file", "new"} for call in ("symlink", "mknod", "mkdir", "link", "create")},
}


def calls(folder: Path) -> dict[str, Callable[[], object]]:
    """Return the calls by name. Each needs its own `folder`, which `prepare` creates."""
    file = os.open(folder / "file", os.O_RDWR)
    return {
        "lookup": lambda: os.path.exists(folder / "unknown"),
        "stat": lambda: os.stat(file),
        "chmod": lambda: os.chmod(folder / "file", 0o600),
        "truncate": lambda: os.ftruncate(file, 5),
        "utimens": lambda: os.utime(file, (1, 1)),
        "readlink": lambda: os.readlink(folder / "link"),
        "symlink": lambda: os.symlink("there", folder / "new"),
        "mknod": lambda: os.mkfifo(folder / "new"),
        "mkdir": lambda: os.mkdir(folder / "new"),
        "unlink": lambda: os.unlink(folder / "file"),
        "rmdir": lambda: os.rmdir(folder / "directory"),
        "rename": lambda: os.rename(folder / "file", folder / "new"),
        "link": lambda: os.link(folder / "file", folder / "new"),
        "open": lambda: os.open(folder / "file", os.O_RDWR),
        "open_truncating": lambda: os.open(folder / "file", os.O_WRONLY | os.O_TRUNC),
        "create": lambda: os.open(folder / "new", os.O_CREAT | os.O_EXCL | os.O_WRONLY),
        "tmpfile": lambda: _tmpfile(folder),
        "read": lambda: os.read(file, _SIZE),
        "write_and_exit": lambda: _written(file) and os._exit(0),
        "write_and_close": lambda: os.close(_written(file)),
        "write_and_fsync": lambda: os.fsync(_written(file)),
        "write_and_wait": lambda: _written(file) and sys.stdin.readline(),
        "map_and_wait": lambda: _mapped(file) and sys.stdin.readline(),
        "map_and_sync": lambda: _mapped(file).flush(),
        "setxattr": lambda: os.setxattr(file, "user.name", b"value"),
        "getxattr": lambda: os.getxattr(folder / "file", "user.other"),
        "removexattr": lambda: os.removexattr(file, "user.old"),
        "listxattr": lambda: os.listxattr(file),
        "listdir": lambda: os.listdir(folder),
        "statvfs": lambda: os.statvfs(folder),
        "allocate": lambda: _allocate(file),
        "copy_range": lambda: copy_file_range(file, file, 1000, 0, 5001),
        "seek": lambda: os.lseek(file, 0, os.SEEK_HOLE),
        "setflags": lambda: fcntl.ioctl(file, _FS_IOC_SETFLAGS, struct.pack("l", _FS_NODUMP_FL)),
        "flock": lambda: fcntl.flock(file, fcntl.LOCK_EX),
        "flock_at_once": lambda: fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB),
        "lock": lambda: fcntl.lockf(file, fcntl.LOCK_EX),
        "lock_at_once": lambda: fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB),
    }


def prepare(folder: Path) -> None:
    """Create a directory with the file, the symlink and the empty directory that the calls use."""
    folder.mkdir()
    (folder / "file").write_bytes(b"0123456789" * 1000)
    os.setxattr(folder / "file", "user.old", b"value")
    (folder / "link").symlink_to("file")
    (folder / "directory").mkdir()


def main(name: str, folder: str) -> None:
    call = calls(Path(folder))[name]
    print("ready", flush=True)
    sys.stdin.readline()
    call()
    print("done", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
