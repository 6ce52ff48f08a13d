"""What commands and clients do with files of their own: open them, replace them, lock them, and notice their changes."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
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


@contextmanager
def drafting(path: Path, *, replace: bool = True) -> Iterator[BinaryIO]:
    """Yield a new file that only its owner can read. It becomes `path`, atomically and durably, unless the body fails.
    Raises OSError: without `replace`, FileExistsError if the name is taken."""
    draft = path.with_name(f".{path.name}.{os.urandom(4).hex()}.part")
    with open(draft, "xb", opener=partial(os.open, mode=0o600)) as file:
        try:
            yield file
            file.flush()
            os.fsync(file.fileno())
            (os.replace if replace else os.link)(draft, path)
        finally:
            draft.unlink(missing_ok=True)
    sync_directory(path.parent)


def create_private(path: Path, data: bytes) -> None:
    """Create a file that only its owner can read, durably, also where there are no hard links. Raises OSError."""
    with open(path, "xb", opener=partial(os.open, mode=0o600)) as file:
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
    """Take an exclusive file lock, unless another process has a lock."""
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def fingerprint(path: str | Path) -> tuple[int, int, int] | None:
    """A value that changes with a file's contents and with its mode. None if the file cannot be reached."""
    try:
        found = os.stat(path)
    except OSError:
        return None
    return found.st_ino, found.st_size, found.st_ctime_ns
