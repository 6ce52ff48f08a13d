"""The size and the limit of a cache directory, in one small file that all its processes update under flock(2).

The size is an estimate. A process adds a file's bytes before it writes them, so a crash leaves the size too large. A slow
*sweep* over all files corrects the size. The usage file also stores the sweep's position, so even a short-lived process can
take the next step. If the usage file is missing or damaged, a new sweep starts.

If processes have different limits, the largest applies. Only the mountpoint that set the limit can lower it immediately. Other
processes can lower the limit once it has not been renewed for a week.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import struct
import threading
import time
import zlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

from keelfs.base.local_files import ensure_directory
from keelfs.client.blocks.disk import files
from keelfs.client.blocks.disk.files import Folder
from keelfs.client.blocks.disk.health import DiskHealth
from keelfs.client.blocks.disk.policy import SECOND_NS

NO_SPACE: Final = (errno.ENOSPC, errno.EDQUOT)
LIMIT_KEPT_NS: Final = 7 * 24 * 3600 * SECOND_NS
_RENEW_NS: Final = 60 * SECOND_NS
#: A lowered limit causes evictions only after this delay, so that a running process with a larger limit can restore it first.
_SHRINK_DELAY_NS: Final = 10 * SECOND_NS
_STEP_ENTRIES: Final = 10_000  # about 50 ms
_STEP_PAUSE_NS: Final = SECOND_NS // 2
_SWEEP_PAUSE_NS: Final = 60 * SECOND_NS  # also the time after which another process repeats an unfinished step
_PAUSE_PER_ENTRY_NS: Final = SECOND_NS // 1000
_PAUSE_MAX_NS: Final = 6 * 3600 * SECOND_NS
_LOCK_TRIES: Final = 200
_LOCK_PAUSE_S: Final = 0.001
# The fixed part of a _Record. The last number is the length of the encoded `position`. That position and a CRC-32 follow.
_NUMBERS: Final = struct.Struct("<8qH")


@dataclass(slots=True)
class _Record:
    used: int = 0
    limit: int = 0
    owner: int = 0  # a hash of the mountpoint that has set the limit
    set_ns: int = 0  # when the limit got its value
    renewed_ns: int = 0
    due_ns: int = 0  # when the sweep's next step is due
    counted: int = 0  # the bytes that the sweep has counted, up to `position`
    entries: int = 0
    position: Folder = ()

    def encode(self) -> bytes:
        position = os.fsencode("/".join(self.position))
        limit = (self.limit, self.owner, self.set_ns, self.renewed_ns)
        data = _NUMBERS.pack(self.used, *limit, self.due_ns, self.counted, self.entries, len(position)) + position
        return data + zlib.crc32(data).to_bytes(4)

    @classmethod
    def decode(cls, data: bytes) -> _Record:
        """Decode a usage record; an empty one if `data` is damaged."""
        *numbers, length = _NUMBERS.unpack_from(data.ljust(_NUMBERS.size))
        end = _NUMBERS.size + length
        if data[end : end + 4] != zlib.crc32(data[:end]).to_bytes(4):
            return cls()
        record = cls(*numbers)
        record.position = tuple(filter(None, os.fsdecode(data[_NUMBERS.size : end]).split("/")))
        return record

    def add(self, folder: Folder, size: int) -> None:
        self.used = max(self.used + size, 0)
        if folder <= self.position:  # the sweep has already passed this folder, and would miss the change
            self.counted += size


class CacheUsage:
    """A cache directory's size and limit. Methods are thread-safe, and raise OSError.

    `owner` names the mountpoint, if there is one. The attributes `used` and `limit` are as of the last call.
    """

    def __init__(self, directory: str, limit: int, owner: str, health: DiskHealth, now_ns: Callable[[], int]) -> None:
        self.used = 0
        self.limit = self._own_limit = limit
        self._directory = directory
        self._top = f"{directory}/blocks"
        self._owner = zlib.crc32(os.fsencode(owner))
        self._health = health
        self._now_ns = now_ns
        self._lock = threading.Lock()
        self._has_asserted_limit = False
        self._is_saved = False  # whether the last call's changes were written to the file
        self._unsaved = 0  # the change in size, in bytes, that is not in the usage file yet
        self._tries = _LOCK_TRIES

    def take(self, path: str, size: int) -> int:
        """Add `size` bytes for a file and return 0, if they fit. Otherwise return the number of bytes over the limit."""
        with self._record(creates=True) as record:
            missing = max(record.used + size - record.limit, 0) if size > 0 else 0
            if not missing:
                record.add(self._folder(path), size)
        return missing

    def add(self, *changes: tuple[str, int]) -> None:
        """Record changes in the size of files, as pairs of a path and a difference in bytes."""
        if any(size for _, size in changes):
            with self._record() as record:
                for path, size in changes:
                    record.add(self._folder(path), size)

    def excess(self) -> int:
        """The bytes that must be evicted to meet the limit."""
        with self._record() as record:
            return record.used - record.limit if abs(self._now_ns() - record.set_ns) >= _SHRINK_DELAY_NS else 0

    def sweep(self, *, at_once: bool = False) -> None:
        """Take the sweep's next step if it is due."""
        with self._record() as record:
            now_ns, start = self._now_ns(), record.position
            if not at_once and 0 < record.due_ns - now_ns <= _PAUSE_MAX_NS:
                return
            record.due_ns = now_ns + _SWEEP_PAUSE_NS
        if not self._is_saved and not at_once:
            return  # the progress cannot be saved, so every tick would repeat this step
        position: Folder = ()
        entries = size = 0
        for count in files.counts(self._top, start, now_ns, self._health.progress):
            entries += count.entries + 1
            size += count.size
            if entries >= _STEP_ENTRIES:
                position = count.folder
                break
        with self._record() as record:
            if record.position != start:
                return  # another process was faster
            record.position = position
            record.counted += size
            record.entries += entries
            if position:
                record.used = max(record.used, record.counted)
                pause_ns = _STEP_PAUSE_NS
            else:
                pause_ns = min(max(record.entries * _PAUSE_PER_ENTRY_NS, _SWEEP_PAUSE_NS), _PAUSE_MAX_NS)
                record.used, record.counted, record.entries = max(record.counted, 0), 0, 0
            record.due_ns = self._now_ns() + pause_ns

    def _folder(self, path: str) -> Folder:
        return tuple(path[len(self._top) + 1 :].split("/")[:-1])

    @contextlib.contextmanager
    def _record(self, *, creates: bool = False) -> Iterator[_Record]:
        """Lock and yield the usage record, then save it. The file is opened each time, because it may have been removed."""
        with self._health.holding(self._lock), contextlib.ExitStack() as stack:
            fd, is_empty = self._open(creates)
            data, is_locked = b"", False
            if fd is None:
                self._unsaved = 0
            else:
                stack.callback(os.close, fd)
                stack.callback(fcntl.flock, fd, fcntl.LOCK_UN)  # closing is not enough after a fork
                is_locked = self._flock(fd)
                data = os.pread(fd, files.PAGE_BYTES, 0)
            record = _Record.decode(data)
            if is_empty and not data:
                record.due_ns = self._now_ns() + _SWEEP_PAUSE_NS
            saved_bytes = record.used
            record.used = max(saved_bytes + self._unsaved, 0)
            self._assert_limit(record)
            yield record
            self.used, self.limit, self._unsaved = record.used, record.limit, record.used - saved_bytes
            encoded = record.encode()
            self._is_saved = fd is not None and is_locked and (data.startswith(encoded) or _save(fd, encoded))
            if self._is_saved:
                self._unsaved, self._has_asserted_limit = 0, True

    def _open(self, creates: bool) -> tuple[int | None, bool]:
        """Open the usage file. Return its descriptor or None, and whether the directory is known to have no blocks."""
        path = f"{self._directory}/usage"
        try:
            return os.open(path, os.O_RDWR | files.OPEN_FLAGS), False
        except FileNotFoundError:
            if not creates:
                return None, False
        is_empty = not os.path.exists(self._top)
        ensure_directory(self._directory)
        return os.open(path, os.O_RDWR | os.O_CREAT | files.OPEN_FLAGS, 0o600), is_empty

    def _flock(self, fd: int) -> bool:
        """Try to lock the file. If a stopped process holds the lock, the others keep their changes in memory."""
        for _ in range(self._tries):
            try:
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                self._health.progress()
                time.sleep(_LOCK_PAUSE_S)
            else:
                self._tries = _LOCK_TRIES
                return True
        self._tries = 1
        return False

    def _assert_limit(self, record: _Record) -> None:
        now_ns, own_limit = self._now_ns(), self._own_limit
        age_ns = abs(now_ns - record.renewed_ns)
        is_remount = not self._has_asserted_limit and 0 != self._owner == record.owner
        if own_limit > record.limit or (own_limit < record.limit and (is_remount or age_ns > LIMIT_KEPT_NS)):
            record.limit, record.owner, record.set_ns, record.renewed_ns = own_limit, self._owner, now_ns, now_ns
        elif own_limit == record.limit and (age_ns > _RENEW_NS or not self._has_asserted_limit):
            record.owner, record.renewed_ns = self._owner or record.owner, now_ns


def _save(fd: int, data: bytes) -> bool:
    """Write the record. If the disk is full, return False instead of raising, so that eviction still works."""
    try:
        return os.pwrite(fd, data, 0) == len(data)
    except OSError as error:
        if error.errno not in NO_SPACE:
            raise
        return False
