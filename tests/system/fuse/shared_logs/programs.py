"""The programs of a round. Each has its own process, and notes what it has done and seen.

They call the C library, because Python would repeat a call after EINTR.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import mmap
import os
import random
import signal
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from tests.kit.async_io import c_call
from tests.kit.waiting import DEADLINE_S, let_pass
from tests.system.fuse.file_io.calls import Memory, transfer
from tests.system.fuse.shared_logs.plans import WHOLE_BYTES, Appender, Follower, Plan, Rotator
from tests.system.fuse.shared_logs.records import WORD, Piece, Record, contents, pieces

HANG_S: Final = 3 * DEADLINE_S
_WRITER_BYTES_MAX: Final = 2 * WHOLE_BYTES
_COPY_BYTES: Final = 1 << 20
_AT_EMPTY_PATH, _STATX_SIZE = 0x1000, 0x200


def note_progress() -> None:
    """End this process by SIGALRM unless it calls this again within HANG_S."""
    signal.alarm(int(HANG_S))


class Flag:
    """An event that forked processes share."""

    def __init__(self) -> None:
        self._byte = mmap.mmap(-1, 1)

    def set(self) -> None:
        self._byte[0] = 1

    def __bool__(self) -> bool:
        return bool(self._byte[0])


@dataclass
class Notes:
    """What one program reports. Times are those of the machine's monotonic clock."""

    #: For each record: its size, the start of its write, and the end of the next fsync or close.
    appends: list[list[float]] = field(default_factory=list)
    #: For each read: its end, and the pieces.
    reads: list[tuple[float, list[Piece]]] = field(default_factory=list)
    #: For each cut: the start of the copy, its pieces, the start and the end of the truncation, and the new size.
    cuts: list[tuple[float, list[Piece], float, float, int]] = field(default_factory=list)
    #: The whole file, as read after all writers have ended.
    last_copy: list[Piece] | None = None
    excused_errors: int = 0
    failure: str = ""


class Program:
    """`is_ready` is set after the first append or read. The program goes on until `must_end` is set."""

    def __init__(self, plan: Plan, name: str, path: Path, must_end: Flag) -> None:
        self.name, self.notes, self.is_ready = name, Notes(), Flag()
        self._plan, self._path, self._must_end = plan, bytes(path), must_end
        self._rng = random.Random(f"{plan.seed} {name}")
        self._memory = Memory(bytes(WORD))

    def create(self) -> None:
        os.mkdir(os.path.dirname(self._path))
        os.chmod(os.path.dirname(self._path), 0o755)
        with self._opened(os.O_WRONLY | os.O_CREAT | os.O_EXCL) as fd:
            os.fchmod(fd, 0o666)
            for size in self._plan.first_sizes:
                self._write(fd, 0, size, "plain")
        self._note_stored()

    def append(self, writer: int, how: Appender, may_fail: bool) -> None:
        """If `may_fail`, its reads may return errors."""
        flags, written = getattr(os, how.access), 0
        while not self._must_end:
            with self._opened(flags | os.O_APPEND * (not how.is_set_later)) as fd:
                if how.is_set_later:
                    fcntl.fcntl(fd, fcntl.F_SETFL, fcntl.fcntl(fd, fcntl.F_GETFL) | os.O_APPEND)
                else:
                    c_call("lseek", fd, 0, os.SEEK_END)  # as fopen and Python's open do
                while True:
                    size = self._rng.choice(how.sizes) if written < _WRITER_BYTES_MAX else min(how.sizes)
                    self._write(fd, writer, size, how.via)
                    written += size
                    if self._rng.random() < how.fsync_share or (how.stores_first and not self.is_ready):
                        c_call("fsync", fd)
                        self._note_stored()
                    self.is_ready.set()
                    if self._rng.random() < how.read_share:
                        with self._excusing(may_fail):
                            self._read(fd, self._near(_size(fd)), 8192, "p")
                    self._pause()
                    if self._must_end or self._rng.random() < how.reopen_share:
                        break
            self._note_stored()

    def follow(self, how: Follower, may_fail: bool) -> None:
        """If `may_fail`, its reads may return errors once the file has had a writer."""
        with self._opened(os.O_RDONLY) as fd:
            position = _length(self._copy(fd))
            self.is_ready.set()
            while not self._must_end:
                with self._excusing(may_fail):
                    position = self._follow_once(fd, position, how)
                self._pause()
            with self._excusing(may_fail):
                self.notes.last_copy = self._copy(fd, is_final=True)

    def rotate(self, how: Rotator) -> None:
        for call, share in how.cuts:
            let_pass(self._rng.choice([0, 0.03, 0.1, 0.3]), "the log grows")
            copied_s = time.monotonic()
            with self._opened(os.O_RDONLY) as fd:
                copy = self._copy(fd)
            size = copy[int(share * len(copy))].offset if copy else 0
            began_s = time.monotonic()
            if call == "truncate":
                c_call("truncate", self._path, size)
            else:
                with self._opened(os.O_WRONLY | os.O_TRUNC * (call == "O_TRUNC")) as fd:
                    if call == "ftruncate":
                        c_call("ftruncate", fd, size)
            self.notes.cuts.append((copied_s, copy, began_s, time.monotonic(), size))
        let_pass(0.2 if how.cuts else 1, "the log grows")

    def read_all(self) -> None:
        with self._opened(os.O_RDONLY) as fd:
            self.notes.last_copy = self._copy(fd, is_final=True)

    def _follow_once(self, fd: int, position: int, how: Follower) -> int:
        """Return the new position."""
        if how.style == "cat":
            with self._opened(os.O_RDONLY) as own_fd:
                self._copy(own_fd)
            return 0
        if how.style == "reread":
            offset = self._near(position)
            found = self._read(fd, offset, how.read_bytes, how.via)
            return offset + _length(found) if found else offset // 2 // WORD * WORD
        if found := self._read(fd, position, how.read_bytes, how.via):
            return position + _length(found)
        has_shrunk = _size(fd) < position if how.style == "tail" else self._rng.random() < 0.05
        return 0 if has_shrunk else position

    @contextlib.contextmanager
    def _excusing(self, may_fail: bool) -> Iterator[None]:
        try:
            yield
        except _ReadError:
            if not may_fail:
                raise
            self.notes.excused_errors += 1

    @contextlib.contextmanager
    def _opened(self, flags: int) -> Iterator[int]:
        fd = c_call("open", self._path, flags, 0o666)
        try:
            yield fd
        finally:
            c_call("close", fd)

    def _buffer(self, size: int) -> int:
        if len(self._memory.bytes) < size:
            self._memory = Memory(bytes(size))
        return self._memory.address

    def _write(self, fd: int, writer: int, size: int, via: str) -> None:
        note_progress()
        skew = self._rng.choice([0, 48])  # malloc does not align to pages
        address = self._buffer(skew + size) + skew
        ctypes.memmove(address, contents(self._plan.seed, Record(writer, len(self.notes.appends)), size), size)
        parts = [(address, WORD), (address + WORD, size - WORD)] if via == "v" else [(address, size)]
        self.notes.appends.append([size, time.monotonic()])
        count = transfer("write", fd, via, parts, 0 if via == "aio" else None, "")
        assert count == size, f"a write of {size} bytes has returned {count}"

    def _note_stored(self) -> None:
        for append in reversed(self.notes.appends):
            if len(append) > 2:
                break
            append.append(time.monotonic())

    def _read(self, fd: int, offset: int, size: int, via: str) -> list[Piece]:
        note_progress()
        try:
            count = transfer("read", fd, via, [(self._buffer(size), size)], offset, "")
        except OSError as error:
            raise _ReadError(error.errno, f"{error.strerror}, in a read of {size} bytes at {offset}") from None
        if found := pieces(self._plan.seed, self._memory.bytes[:count], offset):
            self.notes.reads.append((time.monotonic(), found))
        return found

    def _copy(self, fd: int, *, is_final: bool = False) -> list[Piece]:
        """Read the whole file, and join the pieces of each record. A file that still grows ends with the first short read."""
        copy: list[Piece] = []
        while True:
            found = self._read(fd, copy[-1].record_offset + copy[-1].end if copy else 0, _COPY_BYTES, "p")
            is_last = not found if is_final else _length(found) < _COPY_BYTES
            if copy and found and (copy[-1].record, copy[-1].end) == (found[0].record, found[0].start):
                copy[-1] = copy[-1]._replace(end=found[0].end)
                found = found[1:]
            copy += found
            if is_last:
                return copy

    def _near(self, end: int) -> int:
        return max(0, end - self._rng.randrange(0, 12_000, WORD))

    def _pause(self) -> None:
        let_pass(self._rng.choice([0, 0.002, 0.01]), "paces the program")


class _ReadError(OSError):
    """A read has failed."""


def _length(found: list[Piece]) -> int:
    return sum(piece.end - piece.start for piece in found)


def _size(fd: int) -> int:
    status = (ctypes.c_uint64 * 32)()
    c_call("statx", fd, b"", _AT_EMPTY_PATH, _STATX_SIZE, status)
    return int(status[5])
