"""Prepares the file of the next log segment, the *spare*, in advance, and disposes of old segments.

The fastest durable write is one that overwrites previously written space. So a trimmed segment of the right size is recycled as
the spare. If there is no spare when a quarter of the current segment is used, a new file is allocated and filled with zeros in
small steps.

The spare and the unused part of the current segment are also a reserve for the entries that must still be logged on a full
disk. If a full-size segment does not fit, the log continues in small segments. Otherwise the current segment could never be
freed, because a segment can be trimmed only once it has a successor.

All of it runs on one housekeeping thread. A failure here loses nothing: the log then makes its next segment itself, or refuses
entries. Only `take` and the properties are called from other threads.
"""

from __future__ import annotations

import contextlib
import errno
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import NamedTuple, Protocol

from keelfs.base.log import get_logger
from keelfs.raft.log.disk import Disk
from keelfs.raft.log.recovery import SPARE_SUFFIX
from keelfs.raft.log.reserve import BLOCK, NO_SPACE

Job = Callable[[], None]
_ZERO_STEP = 1 << 20
_SMALL_SEGMENT_BYTES = 256 << 10

log = get_logger(__name__)


class Housekeeper(Protocol):
    """Runs jobs one at a time, in order, in a thread of its own."""

    def submit(self, job: Job) -> None: ...

    def close(self) -> None:
        """Return when everything submitted has run."""


class DiskRoom(Protocol):
    """Shares the disk between the log and its other users. Called from any thread."""

    def can_spare(self, size: int) -> bool:
        """Whether the log may preallocate `size` bytes. Raises OSError."""

    def release_for_log(self, size: int) -> None:
        """Try to free `size` bytes for the log."""


class HousekeepingThread:
    def __init__(self) -> None:
        self._executor = ThreadPoolExecutor(1, "wal-housekeeper")

    def submit(self, job: Job) -> None:
        self._executor.submit(job).add_done_callback(_log_failure)

    def close(self) -> None:
        self._executor.shutdown()


def _log_failure(future: Future[None]) -> None:
    """Log an unexpected exception of a job. The log continues without spares, only slower."""
    if not future.cancelled() and (error := future.exception()) is not None:
        log.error("log segments are no longer prepared in advance, because of a bug", exc_info=error)


class Spare(NamedTuple):
    path: str
    fd: int
    size: int


class SparePool:
    def __init__(
        self,
        disk: Disk,
        directory: str,
        segment_bytes: int,
        housekeeper: Housekeeper,
        spare_names: list[str],
        room: DiskRoom | None,
    ) -> None:
        """Reuse one of the spare files that an earlier process has left, and remove the others. Raises OSError."""
        self._disk = disk
        self._directory = directory
        self._segment_bytes = segment_bytes
        self._housekeeper = housekeeper
        self._room = room
        self._lock = threading.Lock()  # held for one step of disk work at a time, so `take` waits for at most one
        self._spare: Spare | None = None
        self._zeroed_to = 0
        self._last_number = max((int(name.removesuffix(SPARE_SUFFIX)) for name in spare_names), default=0)
        self._closing = False
        self._removal_failed = False
        self._out_of_space = False
        for name in spare_names:
            self._adopt(os.path.join(directory, name))

    @property
    def space_low(self) -> bool:
        """Whether the last attempt to create a spare ran out of space."""
        return self._out_of_space and self._spare is None

    def prepare(self) -> None:
        """Create a spare and fill it with zeros in the background, unless one is ready."""
        self._housekeeper.submit(self._prepare)

    def retire(self, path: str, fd: int, size: int) -> None:
        """Recycle or remove a segment that is no longer part of the log, in the background."""
        self._housekeeper.submit(lambda: self._retire(Spare(path, fd, size)))

    def discard(self, name: str) -> None:
        """Remove a leftover file in the background."""
        self._housekeeper.submit(lambda: self._discard(os.path.join(self._directory, name)))

    def take(self, size_min: int) -> Spare:
        """Return a file of at least `size_min` bytes for the next segment, creating one if necessary. Raises OSError."""
        with self._lock:
            spare = self._spare
            if spare is not None and spare.size >= size_min:
                self._spare = None
                return spare
            try:
                return self._create_large(max(self._segment_bytes, size_min))
            except OSError as error:
                if error.errno not in NO_SPACE or self._room is None:
                    raise
            size = max(min(self._segment_bytes, _SMALL_SEGMENT_BYTES), size_min)
            with contextlib.suppress(OSError):
                return self._create(size)
            self._room.release_for_log(size + BLOCK)
            return self._create(size)

    def give_back(self, spare: Spare) -> None:
        """Undo a `take`."""
        with self._lock:
            if self._spare is None and spare.size == self._segment_bytes:
                self._spare, self._zeroed_to = spare, spare.size
                return
        self._disk.close(spare.fd)
        with contextlib.suppress(OSError):
            self._disk.remove(spare.path)

    def close(self) -> None:
        """Finish pending removals, and stop preparing spares. An existing spare stays on disk for the next start."""
        self._closing = True
        self._housekeeper.close()
        if self._spare is not None:
            self._disk.close(self._spare.fd)
            self._spare = None

    def create(self, size: int) -> Spare:
        """Create a file with its space reserved and written, for a new log. Raises OSError."""
        with self._lock:
            spare = self._create(size)
        self._disk.write_zeros(spare.fd, size, 0)
        return spare

    def _adopt(self, path: str) -> None:
        fd = self._disk.open(path)
        if self._spare is None and self._disk.size(fd) == self._segment_bytes:
            self._spare = Spare(path, fd, self._segment_bytes)
            return
        self._disk.close(fd)
        self._disk.remove(path)

    def _next_path(self) -> str:
        self._last_number += 1
        return os.path.join(self._directory, f"{self._last_number:010d}{SPARE_SUFFIX}")

    def _create_large(self, size: int) -> Spare:
        if self._room is not None and not self._room.can_spare(size):
            raise OSError(errno.ENOSPC, "the disk is nearly full")
        return self._create(size)

    def _create(self, size: int) -> Spare:
        path = self._next_path()
        fd = self._disk.open(path, create=True)
        try:
            self._disk.allocate(fd, size)
        except OSError:
            self._disk.close(fd)
            with contextlib.suppress(OSError):
                self._disk.remove(path)
            raise
        return Spare(path, fd, size)

    def _prepare(self) -> None:
        with self._lock:
            if self._spare is None and not self._closing:
                try:
                    self._spare, self._zeroed_to = self._create_large(self._segment_bytes), 0
                    self._out_of_space = False
                except OSError as error:
                    if not self._out_of_space:
                        log.warning("no space set aside for the next log segment: %s", error)
                    self._out_of_space = True
            target = self._spare
        while self._zero_step(target):
            pass

    def _zero_step(self, target: Spare | None) -> bool:
        """Zero the next part of `target`. Returns False if it is finished, has been taken, or cannot be written."""
        with self._lock:
            spare = self._spare
            if spare is None or spare is not target or self._closing or self._zeroed_to >= spare.size:
                return False
            count = min(_ZERO_STEP, spare.size - self._zeroed_to)
            try:
                self._disk.write_zeros(spare.fd, count, self._zeroed_to)
            except OSError as error:
                log.warning("the next log segment could not be prepared: %s", error)
                return False
            self._zeroed_to += count
            return True

    def _retire(self, old: Spare) -> None:
        """Recycle a segment as the spare, or remove it.

        Segments are retired one at a time, oldest first, and none is touched after a failure. Otherwise the remaining files
        could form a log with a gap.
        """
        with self._lock:
            recycle = self._spare is None and old.size == self._segment_bytes and not self._closing and not self._removal_failed
            path = self._next_path() if recycle else None
            try:
                if self._removal_failed:
                    pass
                elif path is not None:
                    self._disk.rename(old.path, path)
                    # The rename must be durable before the file is reused. Otherwise a crash could leave a new header under the
                    # old name, which recovery treats as corruption.
                    self._disk.sync_directory(self._directory)
                    self._spare, self._zeroed_to = Spare(path, old.fd, old.size), old.size
                    return
                else:
                    self._disk.remove(old.path)
                    self._disk.sync_directory(self._directory)
            except OSError as error:
                self._removal_failed = True
                log.warning("a trimmed log segment could not be removed; trimming goes on after a restart: %s", error)
            self._disk.close(old.fd)

    def _discard(self, path: str) -> None:
        if self._removal_failed:
            return
        try:
            self._disk.remove(path)
            self._disk.sync_directory(self._directory)
        except OSError as error:
            # Stop all further removals. If this file outlived the segment that replaces it, recovery would take it for part of
            # the log.
            self._removal_failed = True
            log.warning("a leftover log segment could not be removed; trimming goes on after a restart: %s", error)
