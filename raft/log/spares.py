"""Prepares the file of the next segment in advance, and disposes of old segments.

Overwriting allocated, written space is the fastest durable write. A trimmed segment of the right size becomes the spare as it
is. If there is none when a quarter of the current segment is used, a new file is allocated and filled with zeros in small
steps. The rest of the current segment and the spare are also the reserve for a full disk: they take the entries that must still
be logged. Without room for a whole segment, the log goes on in small ones, because only then can it trim the large one.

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
        """Whether the log may take so many bytes before it needs them. Raises OSError."""

    def release_for_log(self, size: int) -> None:
        """Try to free so many bytes."""


class HousekeepingThread:
    def __init__(self) -> None:
        self._executor = ThreadPoolExecutor(1, "wal-housekeeper")

    def submit(self, job: Job) -> None:
        self._executor.submit(job).add_done_callback(_look)

    def close(self) -> None:
        self._executor.shutdown()


def _look(done: Future[None]) -> None:
    """Log an unexpected exception of a job. The log continues without spares, only slower."""
    if not done.cancelled() and (error := done.exception()) is not None:
        log.error("log segments are no longer prepared in advance, because of a bug", exc_info=error)


class Spare(NamedTuple):
    path: str
    fd: int
    size: int


class SparePool:
    def __init__(
        self, disk: Disk, directory: str, segment_bytes: int, housekeeper: Housekeeper, found: list[str], room: DiskRoom | None
    ) -> None:
        """Reuse one of the spare files that an earlier process has left (`found`), and remove the others. Raises OSError."""
        self._disk = disk
        self._directory = directory
        self._segment_bytes = segment_bytes
        self._housekeeper = housekeeper
        self._room = room
        self._lock = threading.Lock()  # held for one step of disk work at a time, so `take` waits for at most one
        self._spare: Spare | None = None
        self._zeroed_to = 0
        self._made = max((int(name.removesuffix(SPARE_SUFFIX)) for name in found), default=0)
        self._closing = False
        self._stuck = False
        self._short = False
        for name in found:
            self._adopt(os.path.join(directory, name))

    @property
    def short(self) -> bool:
        """Whether the last attempt to make a spare found no room."""
        return self._short and self._spare is None

    def prepare(self) -> None:
        """Make sure that there will soon be a spare whose space has been written."""
        self._housekeeper.submit(self._prepare)

    def retire(self, path: str, fd: int, size: int) -> None:
        """Take a segment that is no longer part of the log: keep it as the spare or remove it."""
        self._housekeeper.submit(lambda: self._retire(Spare(path, fd, size)))

    def discard(self, name: str) -> None:
        """Remove a leftover file, soon."""
        self._housekeeper.submit(lambda: self._discard(os.path.join(self._directory, name)))

    def take(self, size_min: int) -> Spare:
        """A file of at least `size_min` bytes for the next segment; makes one when there is none. Raises OSError."""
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
        """Finish the disposals and abandon the preparations. The spare stays on disk for the next start."""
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
        self._made += 1
        return os.path.join(self._directory, f"{self._made:010d}{SPARE_SUFFIX}")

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
                    self._short = False
                except OSError as error:
                    if not self._short:
                        log.warning("no space set aside for the next log segment: %s", error)
                    self._short = True
            wanted = self._spare
        while self._warm_step(wanted):
            pass

    def _warm_step(self, wanted: Spare | None) -> bool:
        with self._lock:
            spare = self._spare
            if spare is None or spare is not wanted or self._closing or self._zeroed_to >= spare.size:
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
        """Remove segments one at a time, oldest first, and stop at a failure: so the remaining names never form a log with a
        hole.
        """
        with self._lock:
            recycle = self._spare is None and old.size == self._segment_bytes and not self._closing and not self._stuck
            path = self._next_path() if recycle else None
            try:
                if self._stuck:
                    pass
                elif path is not None:
                    self._disk.rename(old.path, path)
                    # The file may get new content only after its old name is durably gone.
                    self._disk.sync_directory(self._directory)
                    self._spare, self._zeroed_to = Spare(path, old.fd, old.size), old.size
                    return
                else:
                    self._disk.remove(old.path)
                    self._disk.sync_directory(self._directory)
            except OSError as error:
                self._stuck = True
                log.warning("a trimmed log segment could not be removed; trimming goes on after a restart: %s", error)
            self._disk.close(old.fd)

    def _discard(self, path: str) -> None:
        if self._stuck:
            return
        try:
            self._disk.remove(path)
            self._disk.sync_directory(self._directory)
        except OSError as error:
            # A replaced segment must not outlive the one that replaces it.
            self._stuck = True
            log.warning("a leftover log segment could not be removed; trimming goes on after a restart: %s", error)
