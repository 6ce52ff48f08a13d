"""Keeps a server from starting on a copy of a data directory, until the operator confirms that it is the only one.

A copy has the IDs of the original. So it would take over the backups, and delete objects that the original still needs.

The file `copy-guard` contains its own birth time and inode number. A copy of the file has the same contents, but a later birth
time. Renaming the directory, changing its owner, or attaching its disk to another machine keeps both values. A snapshot of the
disk or of the file system keeps them too, so that kind of copy is not detected. The operator confirms a copy by deleting the
file.

Only the first Raft group's directory has the file, because that group's server starts the servers of the other groups.
"""

from __future__ import annotations

import ctypes
import os
import shlex
import struct
from pathlib import Path
from typing import Final

from keelfs.base import libc
from keelfs.base.directory_syncs import sync_directory

FILE_NAME: Final = "copy-guard"

_SERVER_DANGER: Final = "A server on it would take over the backups, and delete data that the original needs"
_SIZE_MAX: Final = 64
_AT_EMPTY_PATH: Final = 0x1000
_STATX_BTIME: Final = 0x800
_STATX: Final = struct.Struct("=I76xqI164x")  # of struct statx: stx_mask, and the two parts of stx_btime


def is_copy(directory: Path) -> bool:
    """Return whether the directory is an unconfirmed copy. A malformed guard file counts as a copy. Raises OSError."""
    try:
        with open(directory / FILE_NAME, "rb") as file:
            text = file.read(_SIZE_MAX)
            born_ns, inode = _birth_ns(file.fileno()), os.fstat(file.fileno()).st_ino
    except FileNotFoundError:
        return False
    try:
        recorded_ns, recorded_inode = map(int, text.split())
    except ValueError:
        return True
    # The inode number is only a fallback: some file systems renumber inodes, and a copy on a new disk can get the same number.
    return born_ns != recorded_ns if born_ns and recorded_ns else inode != recorded_inode


def protect(directory: Path) -> None:
    """Create the guard file durably, unless it exists. Raises OSError."""
    if (directory / FILE_NAME).exists():
        return
    draft = directory / f"{FILE_NAME}.new"
    draft.unlink(missing_ok=True)
    with open(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        file.write(b"%d %d\n" % (_birth_ns(file.fileno()), os.fstat(file.fileno()).st_ino))
        file.flush()
        os.fsync(file.fileno())
    draft.rename(directory / FILE_NAME)
    sync_directory(directory, strict=True)


def refusal(directory: Path, remove: str = "", *, danger: str = _SERVER_DANGER) -> str:
    """Return the error message that explains why this copy is refused, and what to do.

    `remove` is the command that deletes the guard file, if a plain `rm` cannot. `danger` is a sentence about what would go
    wrong.
    """
    remove = remove or shlex.join(["rm", os.fspath(directory.absolute() / FILE_NAME)])
    return (
        f"{directory} is a copy of a data directory. {danger}. If it replaces the original, make sure that the original "
        f"never runs again, and then run: {remove}"
    )


def _birth_ns(fd: int) -> int:
    """Return the birth time of an open file, or 0 if the file system or the C library does not provide it."""
    buffer = ctypes.create_string_buffer(_STATX.size)
    try:
        libc.call("statx", fd, b"", _AT_EMPTY_PATH, _STATX_BTIME, buffer)
    except (OSError, AttributeError):  # old versions of musl have no statx()
        return 0
    mask, seconds, nanoseconds = _STATX.unpack(buffer.raw)
    return int(seconds * 1_000_000_000 + nanoseconds) if mask & _STATX_BTIME else 0
