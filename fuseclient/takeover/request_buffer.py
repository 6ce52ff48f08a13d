"""The shared memory into which a worker reads the kernel's requests, so that a successor finds the last one.

It is the file `request` in the state directory. The kernel puts the data of a WRITE there in plain form. So if the volume is
encrypted and the directory is on a disk, that name is a symbolic link to a file in /dev/shm.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import stat
import tempfile
from pathlib import Path
from typing import Final

from keelfs.base.local_files import open_fd
from keelfs.base.mount_table import mount_holding
from keelfs.fuseclient.kernel.intake import BUFFER_BYTES

FILE: Final = "request"
MEMORY: Final = Path("/dev/shm")
NO_MEMORY: Final = f"on this kernel, an encrypted volume's takeover needs a writable tmpfs; mount one on {MEMORY}"
_PREFIX: Final = "keelfs-request-"


def mapped(directory: Path, *, is_encrypted: bool) -> tuple[mmap.mmap, bool]:
    """Return the buffer, and whether a successor will find it. Raises OSError."""
    path = directory / FILE
    if (linked := _linked(path)) is None and (path.is_symlink() or (is_encrypted and not _is_memory(directory))):
        if not (_is_memory(MEMORY) and os.access(MEMORY, os.W_OK)):
            path.unlink(missing_ok=True)
            return mmap.mmap(-1, BUFFER_BYTES), False
        linked = _move_to_memory(path)
    with open_fd(linked or path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600) as fd:
        os.posix_fallocate(fd, 0, BUFFER_BYTES)
        return mmap.mmap(fd, BUFFER_BYTES), True


def remove(directory: Path) -> None:
    """Remove the buffer of a mount that has ended."""
    for path in filter(None, (_linked(directory / FILE), directory / FILE)):
        path.unlink(missing_ok=True)


def _is_memory(directory: Path) -> bool:
    mount = mount_holding(Path(os.path.realpath(directory)))
    return mount is not None and mount.fstype in ("tmpfs", "ramfs")


def _linked(path: Path) -> Path | None:
    """Return the file in memory that `path` links to. After a reboot, another user may have taken its name."""
    with contextlib.suppress(OSError):
        target = path.readlink()
        status = target.lstat()
        is_own = status.st_uid == os.geteuid() and status.st_mode == stat.S_IFREG | 0o600 and status.st_nlink == 1
        if is_own and target.parent == MEMORY and target.name.startswith(_PREFIX):
            return target
    return None


def _move_to_memory(path: Path) -> Path:
    """Replace `path` by a link to a new file in memory. That keeps the request of a worker that has used the disk."""
    fd, name = tempfile.mkstemp(prefix=_PREFIX, dir=MEMORY)
    try:
        with open(fd, "wb") as file:
            if path.is_file() and not path.is_symlink():
                with path.open("rb") as old:
                    file.write(old.read(BUFFER_BYTES))
        (draft := path.with_suffix(".new")).unlink(missing_ok=True)
        draft.symlink_to(name)
        draft.replace(path)
    except OSError:
        os.unlink(name)
        raise
    return Path(name)
