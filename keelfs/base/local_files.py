"""Helpers for local files: opening, atomic replacement, locking and change detection."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from keelfs.base.directory_syncs import sync_directory


@contextmanager
def open_fd(path: str | Path, flags: int, mode: int = 0o777, *, dir_fd: int | None = None) -> Iterator[int]:
    """Like os.open, for a `with` statement that closes the descriptor."""
    fd = os.open(path, flags, mode, dir_fd=dir_fd)
    try:
        yield fd
    finally:
        os.close(fd)


def private(path: str | Path, flags: int) -> int:
    """An `opener` for `open`, with which only its owner can use a new file."""
    return os.open(path, flags, 0o600)


def ensure_directory(path: str | Path, mode: int = 0o700) -> None:
    """Create a directory unless it exists. Whatever the umask, other users cannot write to its new parents. Raises OSError."""
    if not os.path.isdir(path):
        ensure_directory(os.path.dirname(os.path.abspath(path)), 0o755)
        Path(path).mkdir(mode, exist_ok=True)


@contextmanager
def drafting(path: Path, *, replace: bool = True) -> Iterator[BinaryIO]:
    """Yield a private temporary file, which atomically and durably becomes `path` if the block succeeds.

    Raises OSError, including FileExistsError if `path` exists and `replace` is False.
    """
    draft = path.with_name(f".{path.name}.{os.urandom(4).hex()}.part")
    with open(draft, "xb", opener=private) as file:
        try:
            yield file
            file.flush()
            os.fsync(file.fileno())
            (os.replace if replace else os.link)(draft, path)
        finally:
            draft.unlink(missing_ok=True)
    sync_directory(path.parent)


def create_private(path: Path, data: bytes) -> None:
    """Durably create a file that only its owner can read. This does not need hard links. Raises OSError."""
    with open(path, "xb", opener=private) as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    sync_directory(path.parent)


@contextmanager
def locked_directory(path: Path) -> Iterator[int]:
    """Wait for an exclusive lock on a directory, and yield its descriptor. Raises OSError."""
    with open_fd(path, os.O_RDONLY | os.O_DIRECTORY) as fd:
        fcntl.flock(fd, fcntl.LOCK_EX)
        yield fd


def try_lock(fd: int) -> bool:
    """Try to take an exclusive file lock without blocking, and return whether that succeeded."""
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def fingerprint(path: str | Path) -> tuple[int, int, int] | None:
    """Return a value that changes whenever a file's contents or mode change, or None if stat fails."""
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_ctime_ns
