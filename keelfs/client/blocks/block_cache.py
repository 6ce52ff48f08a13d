"""The block cache on a local disk. Each file holds a whole object, including its trailer, under the object's name.

Rules
 - It is only a cache: a fault in it never fails a read or a write. Files are not synced. If a crash has damaged one, its
   checksum fails, the file is removed, and the block is read from the store again. This module only moves bytes: the caller
   verifies them and calls `drop` on damaged ones.
 - Blocks are added in the background: `add` queues them, a thread writes them. If the queue is full, a block is not cached.
 - The least recently used files are removed first if the limit is exceeded or the disk has less than `reserve_bytes` free. The
   files' modification times record their use across restarts. They are set at most once a minute per file.
 - A file is never evicted while a directory with its name exists below `pins` (warmup/pins.py).
 - Several mounts may share the directory. Files appear by rename and never change. Each mount occasionally scans the directory
   for the others' files. A file that another mount has evicted is a normal cache miss.
 - A name with UNVERIFIED is for a cache group, whose members may have forged the file (group/holdings.py).
 - `identity` separates stores and volumes whose object keys may be equal. It must change when a volume is created anew.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import queue
import secrets
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, TypeVar

from keelfs.base.buffers import Buffer
from keelfs.base.log import get_logger
from keelfs.base.workers import Workers
from keelfs.objects.local_dir import write_all

Parts = Sequence[bytes | bytearray | memoryview]

_TEMP_PREFIX: Final = ".tmp-"
T = TypeVar("T")
_PIECES: Final = ".pieces"
_TEMP_STALE_S: Final = 3600
_TOUCH_S: Final = 60.0
_RESCAN_S: Final = 600.0
QUEUE_BYTES_MAX: Final = 64 << 20
UNVERIFIED: Final = ".group"

_log = get_logger(__name__)


def directory_of(directory: Path, identity: str) -> str:
    """The directory with the blocks of one identity, under the names of their objects."""
    return os.path.join(os.fspath(directory), "blocks", hashlib.sha256(identity.encode()).hexdigest()[:24])


@dataclass(slots=True)
class _Held:
    """A cached file: its size, and when its use was last recorded on disk."""

    size: int
    touched_s: float


class CacheDisk:
    """One cache directory. All calls block, and are thread-safe."""

    def __init__(
        self,
        directory: Path,
        identity: str,
        limit_bytes: int,
        *,
        reserve_bytes: int = 1 << 30,
        now_s: Callable[[], float] = time.time,
    ) -> None:
        self._top = os.path.join(os.fspath(directory), "blocks")
        self._root = directory_of(directory, identity)
        os.makedirs(self._root, mode=0o700, exist_ok=True)
        self.pins = self._pin_of(self._root)
        self.limit_bytes = limit_bytes
        self._reserve_bytes = reserve_bytes
        self._now_s = now_s
        self._lock = threading.Lock()
        self._index: dict[str, _Held] = {}  # path -> file, in the order of use
        self._pinned: dict[str, _Held] = {}  # files that eviction has passed over
        self._writing = threading.Lock()
        self._queued: dict[str, Parts] = {}
        self._used = 0
        self._queued_bytes = 0
        self._scanned_s = 0.0
        self._queue: queue.SimpleQueue[tuple[str, Parts, int] | threading.Event | None] = queue.SimpleQueue()
        self.hits = self.misses = self.dropped = self.evictions = 0
        self.refusals = 0  # blocks that could not be written
        self._scan()
        self._thread = threading.Thread(target=self._work, name="block-cache", daemon=True)
        self._thread.start()

    @property
    def used(self) -> int:
        """Bytes in all known files in the directory, of all identities."""
        return self._used

    def read(self, key: str, offset: int = 0, length: int | None = None) -> bytes | None:
        """The object's bytes, as from ObjectStore.get and not verified. None if it is not cached."""
        path = f"{self._root}/{key}"
        if (parts := self._queued.get(path)) is not None:
            self.hits += 1
            return b"".join(parts)[offset:][:length]
        try:
            fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC)
            try:
                size = os.fstat(fd).st_size
                offset = max(size + offset, 0) if offset < 0 else offset
                data = os.pread(fd, size - offset if length is None else length, offset)
            finally:
                os.close(fd)
        except (OSError, ValueError, OverflowError):
            self.misses += 1
            self._forget(path)
            return None
        self.hits += 1
        self._used_now(path, size)
        return data

    def read_pieces(self, key: str, offset: int, length: int) -> bytes | None:
        """Like `read`, from what `put_pieces` has written. Other bytes are zeros."""
        return self.read(key + _PIECES, offset, length)

    def put_pieces(self, key: str, pieces: Sequence[tuple[int, Buffer]]) -> bool:
        """Cache parts of an object, each at its offset. The first is the object's end. Returns whether there was room."""
        data = bytearray(self.read(key + _PIECES) or bytes(pieces[0][0] + len(pieces[0][1])))
        for offset, piece in pieces:
            data[offset : offset + len(piece)] = piece
        return self.put(key + _PIECES, (data,))

    def open(self, key: str) -> tuple[int, int] | None:
        """A descriptor of the object's file, which the caller closes, and its size. None if it is not on the disk."""
        path = f"{self._root}/{key}"
        try:
            fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC)
        except OSError:
            return None
        try:
            size = os.lseek(fd, 0, os.SEEK_END)
        except OSError:
            os.close(fd)
            return None
        self._used_now(path, size)
        return fd, size

    def holds(self, key: str, *, renew: bool = False) -> bool:
        """Whether the object is on the disk. It counts as a use only with `renew`."""
        path = f"{self._root}/{key}"
        is_there = os.access(path, os.F_OK)
        if is_there and renew:
            with contextlib.suppress(OSError):
                self._used_now(path, os.lstat(path).st_size)
        return is_there

    def put(self, key: str, parts: Parts, *, displaces: bool = True) -> bool:
        """Cache an object now. Blocks. Returns whether there was room for it. Without `displaces`, it evicts nothing."""
        if not displaces and self._used + sum(map(len, parts)) > self.limit_bytes:
            return False
        is_written = self._write(f"{self._root}/{key}", parts, sum(map(len, parts)))
        self._queue.put(threading.Event())  # a scan may be due
        return is_written

    def add(self, key: str, parts: Parts) -> None:
        """Cache an object, some time later. The parts must not change any more."""
        size = sum(map(len, parts))
        with self._lock:
            if self._queued_bytes + size > QUEUE_BYTES_MAX or size > self.limit_bytes:
                return
            self._queued_bytes += size
            self._queued[f"{self._root}/{key}"] = parts
        self._queue.put((f"{self._root}/{key}", parts, size))

    def drop(self, key: str) -> None:
        """Remove a damaged file."""
        self.dropped += 1
        _log.warning("a cached block is damaged; reading it from the store", path=f"{self._root}/{key}")
        self.remove(key)

    def remove(self, key: str) -> None:
        """Remove a file, even a pinned one."""
        path = f"{self._root}/{key}"
        with contextlib.suppress(OSError):
            os.unlink(path)
        self._forget(path)

    def settle(self) -> None:
        """Wait until everything queued so far is written."""
        done = threading.Event()
        self._queue.put(done)
        done.wait()

    def close(self) -> None:
        """Write all queued blocks, and stop."""
        self._queue.put(None)
        self._thread.join()

    # the thread

    def _work(self) -> None:
        while (job := self._queue.get()) is not None:
            if isinstance(job, threading.Event):
                job.set()
            else:
                self._write(*job)
                with self._lock:
                    self._queued.pop(job[0], None)
                    self._queued_bytes -= job[2]
            del job  # free the block now: the next job may be long in coming
            if self._now_s() - self._scanned_s > _RESCAN_S:
                self._scan()

    def _write(self, path: str, parts: Parts, size: int) -> bool:
        with self._writing:
            try:
                if size <= self.limit_bytes and self._store(path, parts, size):
                    self._make_room()
                    return True
            except OSError as error:
                _log.warning("cannot write to the block cache", path=path, error=str(error))
            self.refusals += 1
            return False

    def _store(self, path: str, parts: Parts, size: int) -> bool:
        if self._free_bytes() < self._reserve_bytes + size:
            self._make_room(size)
            if self._free_bytes() < self._reserve_bytes + size:
                return False
        directory = os.path.dirname(path)
        temp = f"{directory}/{_TEMP_PREFIX}{secrets.token_hex(8)}"
        try:
            fd = os.open(temp, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        except FileNotFoundError:
            os.makedirs(directory, mode=0o700, exist_ok=True)
            fd = os.open(temp, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        try:
            write_all(fd, parts)
            now_s = self._now_s()
            os.utime(fd, (now_s, now_s))
            os.rename(temp, path)
        except OSError:
            with contextlib.suppress(OSError):
                os.unlink(temp)
            raise
        finally:
            os.close(fd)
        self._used_now(path, size)
        return True

    def _make_room(self, extra: int = 0) -> None:
        """Remove the least recently used files until both limits are met."""
        short = max(self._reserve_bytes + extra - self._free_bytes(), 0)
        while self._used + extra > self.limit_bytes or short > 0:
            with self._lock:
                path = next(iter(self._index), None)
            if path is None:
                return
            if os.path.isdir(self._pin_of(path)):
                with self._lock:
                    if path in self._index:
                        self._pinned[path] = self._index.pop(path)
                continue
            self.evictions += 1
            short -= self._forget(path)
            with contextlib.suppress(OSError):
                os.unlink(path)
            with contextlib.suppress(OSError):
                os.rmdir(os.path.dirname(path))

    def _pin_of(self, path: str) -> str:
        return os.path.join(os.path.dirname(self._top), "pins") + path[len(self._top) :]

    def _free_bytes(self) -> int:
        info = os.statvfs(self._root)
        return info.f_bavail * info.f_frsize

    # the index

    def _scan(self) -> None:
        """Rebuild the index from the directory, least recently used first. Removes abandoned temporary files."""
        self._scanned_s = self._now_s()
        found: list[tuple[float, str, int]] = []
        for directory, _, names in os.walk(self._top):
            for name in names:
                path = f"{directory}/{name}"
                try:
                    info = os.lstat(path)
                    if not name.startswith(_TEMP_PREFIX):
                        found.append((info.st_mtime, path, info.st_size))
                    elif self._scanned_s - info.st_mtime > _TEMP_STALE_S:
                        os.unlink(path)
                except OSError:
                    continue  # removed by another mount meanwhile
        found.sort()
        with self._lock:
            self._index = {path: _Held(size, touched_s) for touched_s, path, size in found}
            self._pinned = {}
            self._used = sum(size for _, _, size in found)

    def _used_now(self, path: str, size: int) -> None:
        """Record a use. `size` is needed for files new to the index (0: not known, the next scan finds it)."""
        now_s = self._now_s()
        with self._lock:
            held = self._index.pop(path, None) or self._pinned.pop(path, None)
            if held is None:
                if not size:
                    return
                held = _Held(size, now_s)
                self._used += size
            elif size and size != held.size:
                self._used += size - held.size
                held.size = size
            self._index[path] = held
            stale = now_s - held.touched_s > _TOUCH_S
            if stale:
                held.touched_s = now_s
        if stale:
            with contextlib.suppress(OSError):
                os.utime(path, (now_s, now_s))

    def _forget(self, path: str) -> int:
        with self._lock:
            held = self._index.pop(path, None) or self._pinned.pop(path, None)
            if held is None:
                return 0
            self._used -= held.size
            return held.size


class BlockCache(CacheDisk):
    """The set of disks. The event loop uses only `run`, `used` and `limit_bytes`; the inherited calls are about to go."""

    def __init__(
        self,
        directory: Path,
        identity: str,
        limit_bytes: int,
        *,
        reserve_bytes: int = 1 << 30,
        now_s: Callable[[], float] = time.time,
    ) -> None:
        super().__init__(directory, identity, limit_bytes, reserve_bytes=reserve_bytes, now_s=now_s)
        self._workers = Workers("disk", 16)

    def run(self, key: str, work: Callable[[CacheDisk], T]) -> asyncio.Future[T | None]:
        """Call `work` in a thread of the disk that holds `key`. The result is None if that disk is out of service or does not
        answer in time. Exceptions of `work` are passed on. This is the only way in which the event loop uses a disk."""
        return self._workers.run(work, self)

    def close(self) -> None:
        super().close()
        self._workers.close()
