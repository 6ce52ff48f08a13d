"""Makes directory entries durable, which requires an fsync of their directory. All functions raise OSError."""

from __future__ import annotations

import contextlib
import errno
import os
import threading
from dataclasses import dataclass, field
from weakref import WeakValueDictionary


@dataclass(eq=False)
class _SyncState:
    """The fsyncs of one directory, numbered from 1."""

    lock: threading.Lock = field(default_factory=threading.Lock)
    begun: int = 0
    succeeded: int = 0


class DirectorySyncs:
    """Coalesces fsyncs of a directory: all threads that arrive during one fsync share the next."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._states: WeakValueDictionary[str, _SyncState] = WeakValueDictionary()

    def sync(self, path: str) -> None:
        with self._lock:
            state = self._states.setdefault(path, _SyncState())
        # An fsync that has already begun may miss the caller's change, so only a later one counts.
        begun_before_call = state.begun
        with state.lock:
            if state.succeeded <= begun_before_call:
                state.begun += 1
                sync_directory(path)
                state.succeeded = state.begun


def make_directory(path: str | os.PathLike[str], mode: int = 0o700, *, strict: bool = False) -> None:
    """Durably create a directory and its parents, unless it exists.

    Only their owner can write to the parents. With `strict`, any failure to sync a parent is an error.
    """
    if os.path.isdir(path):
        return
    parent = os.path.dirname(os.path.abspath(path))
    make_directory(parent, 0o755, strict=strict)
    with contextlib.suppress(FileExistsError):
        os.mkdir(path, mode)
    if not os.path.isdir(path):
        raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), os.fspath(path))
    try:
        sync_directory(parent, strict=strict)
    except PermissionError:  # the parent may be writable but not readable
        if strict:
            raise


def sync_directory(path: str | os.PathLike[str], *, strict: bool = False) -> None:
    """Make a directory's entries durable.

    Some network file systems reject this with EINVAL, because their servers store names synchronously. That is ignored unless
    `strict` is set, as it must be for a node's log and state.
    """
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    except OSError as error:
        if strict or error.errno != errno.EINVAL:
            raise
    finally:
        os.close(fd)
