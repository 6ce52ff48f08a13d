"""Makes names durable. POSIX promises that only after an fsync of their directory. Everything here raises OSError."""

from __future__ import annotations

import contextlib
import errno
import os
import threading
from dataclasses import dataclass, field
from weakref import WeakValueDictionary


@dataclass(eq=False)
class _Turns:
    """The fsyncs of one directory, numbered from 1."""

    lock: threading.Lock = field(default_factory=threading.Lock)
    begun: int = 0
    succeeded: int = 0


class DirectorySyncs:
    """Lets threads share fsyncs: those that arrive during one are all served by the next."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._turns: WeakValueDictionary[str, _Turns] = WeakValueDictionary()

    def sync(self, path: str) -> None:
        with self._lock:
            turns = self._turns.setdefault(path, _Turns())
        too_early = turns.begun
        with turns.lock:
            if turns.succeeded <= too_early:
                turns.begun += 1
                sync_directory(path)
                turns.succeeded = turns.begun


def make_directory(path: str | os.PathLike[str], mode: int = 0o700, *, strict: bool = False) -> None:
    """Create a directory and its parents durably, unless it exists. The parents get the default mode. `strict`: fail if a
    parent cannot be synced, for whatever reason."""
    if os.path.isdir(path):
        return
    parent = os.path.dirname(os.path.abspath(path))
    make_directory(parent, 0o777, strict=strict)
    with contextlib.suppress(FileExistsError):
        os.mkdir(path, mode)
    if not os.path.isdir(path):
        raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), os.fspath(path))
    try:
        sync_directory(parent, strict=strict)
    except PermissionError:  # one may create names in a directory that one cannot read
        if strict:
            raise


def sync_directory(path: str | os.PathLike[str], *, strict: bool = False) -> None:
    """Make a directory's entries durable. Some network file systems refuse this sync, because their servers store names at
    once. That is an error only with `strict`: a node's log and state must not rely on it."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    except OSError as error:
        if strict or error.errno != errno.EINVAL:
            raise
    finally:
        os.close(fd)
