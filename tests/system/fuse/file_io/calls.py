"""The system calls behind the steps of a script, made in one directory."""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import mmap
import os
import random
import stat
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from tests.kit.async_io import aio, c_call, io_uring
from tests.system.fuse.file_io.steps import MIB, PAGE

#: The flags of linux/fs.h and linux/falloc.h. Python lacks most of them.
_CONSTANTS: Final = {
    "RWF_HIPRI": 0x1,
    "RWF_DSYNC": 0x2,
    "RWF_SYNC": 0x4,
    "RWF_NOWAIT": 0x8,
    "RWF_APPEND": 0x10,
    "RWF_NOAPPEND": 0x20,
    "RWF_DONTCACHE": 0x80,
    "FALLOC_FL_KEEP_SIZE": 0x1,
    "FALLOC_FL_PUNCH_HOLE": 0x2,
    "FALLOC_FL_COLLAPSE_RANGE": 0x8,
    "FALLOC_FL_ZERO_RANGE": 0x10,
    "FALLOC_FL_INSERT_RANGE": 0x20,
    "FALLOC_FL_UNSHARE_RANGE": 0x40,
}
_MS_SYNC: Final = 4
_SEGMENT_GAP: Final = 24
_INVALID_ADDRESS: Final = PAGE


def bits(names: str) -> int:
    """Return the value of flags such as "O_RDWR|O_APPEND"."""
    value = 0
    for name in filter(None, names.split("|")):
        value |= _CONSTANTS.get(name) or getattr(os, name)
    return value


class Memory:
    """A buffer that begins at a page boundary."""

    def __init__(self, contents: bytes) -> None:
        self.bytes = mmap.mmap(-1, len(contents), mmap.MAP_PRIVATE)
        self.bytes[:] = contents
        self.address = ctypes.addressof(ctypes.c_char.from_buffer(self.bytes))


#: Writes take their data from here; the argument `data` is the number of a page. No byte is zero, so none looks like a hole.
_SOURCE: Final = Memory(random.Random(0).randbytes(4 * MIB).replace(b"\0", b"\1"))
_TARGET: Final = Memory(bytes(3 * MIB))


def split(address: int, size: int, segments: int) -> list[tuple[int, int]]:
    """Return the addresses and sizes of segments that have `size` bytes in all, with gaps between them."""
    count = max(segments, 1)
    each, rest = divmod(size, count)
    return [(address + number * (each + _SEGMENT_GAP), each + rest * (number == count - 1)) for number in range(count)]


def transfer(verb: str, fd: int, via: str, parts: list[tuple[int, int]], offset: int | None, flags: str) -> int:
    """Read or write the buffers `parts` through one of the interfaces that steps.py lists."""
    vector = ctypes.create_string_buffer(b"".join(struct.pack("PN", *part) for part in parts))
    place = -1 if offset is None else offset
    if via == "plain":
        return c_call(verb, fd, *parts[0])
    if via == "p":
        return c_call(f"p{verb}", fd, *parts[0], place)
    if via == "v":
        return c_call(f"{verb}v", fd, vector, len(parts))
    if via == "v2":
        return c_call(f"p{verb}v2", fd, vector, len(parts), place, bits(flags))
    submit = {"aio": aio, "io_uring": io_uring}[via]
    if len(parts) == 1:
        return submit(verb, fd, *parts[0], place, bits(flags))
    return submit(f"{verb}v", fd, ctypes.addressof(vector), len(parts), place, bits(flags))


@contextlib.contextmanager
def _keeping_size(fd: int) -> Iterator[None]:
    """Undo a change of the file's size.

    On Linux 6.18, ext4 and tmpfs extend a file to the offset of a write that fails with EFAULT. A mount must not do that.
    """
    size = os.fstat(fd).st_size
    try:
        yield
    finally:
        if os.fstat(fd).st_size != size:
            os.ftruncate(fd, size)


def _pointer(offset: int | None) -> object:
    return None if offset is None else ctypes.byref(ctypes.c_int64(offset))


class Descriptor(NamedTuple):
    number: int
    name: str  # of its file; a file from O_TMPFILE has one that no directory lists


class Mapping(NamedTuple):
    address: int
    start: int
    end: int
    kind: str
    name: str


class Files:
    """The descriptors and mappings that one process has in one directory.

    The local directory never gets O_DIRECT, which must not change any result. Disks refuse unaligned buffers with it, or
    fall back to the page cache, as open(2) leaves to them.
    """

    def __init__(self, directory: Path, *, is_local: bool) -> None:
        self.directory = directory
        self.fds: dict[int, Descriptor] = {}
        self.mappings: dict[int, Mapping] = {}
        self._is_local = is_local
        self._allowed_flags = ~os.O_DIRECT if is_local else -1
        self._unnamed = 0

    def open(self, slot: int, name: str, flags: str) -> None:
        path = self.directory / name
        if "O_TMPFILE" in flags:
            self._unnamed += 1
            path, name = self.directory, f"#{self._unnamed}"
        self._fill(slot, Descriptor(os.open(path, bits(flags) & self._allowed_flags, 0o666), name))

    def dup(self, fd: int, slot: int) -> None:
        self._fill(slot, Descriptor(os.dup(self.fds[fd].number), self.fds[fd].name))

    def _fill(self, slot: int, descriptor: Descriptor) -> None:
        if slot in self.fds:
            self.close(slot)
        self.fds[slot] = descriptor

    def close(self, fd: int) -> None:
        os.close(self.fds.pop(fd).number)

    def setfl(self, fd: int, flags: str) -> None:
        fcntl.fcntl(self.fds[fd].number, fcntl.F_SETFL, bits(flags) & self._allowed_flags)

    def lock(self, fd: int, kind: str, *, held: bool) -> None:
        number = self.fds[fd].number
        if kind == "flock":
            fcntl.flock(number, fcntl.LOCK_EX if held else fcntl.LOCK_UN)
            return
        command = {"record": fcntl.F_SETLKW, "ofd": fcntl.F_OFD_SETLKW}[kind]
        fcntl.fcntl(number, command, struct.pack("hhqqi4x", fcntl.F_WRLCK if held else fcntl.F_UNLCK, 0, 0, 0, 0))

    def write(
        self,
        fd: int,
        via: str,
        size: int,
        data: int | None,
        offset: int | None = None,
        flags: str = "",
        segments: int = 0,
        skew: int = 0,
    ) -> int:
        """Write from a buffer that begins `skew` bytes after a page boundary. Without `data`, its address is invalid."""
        number = self.fds[fd].number
        address = _INVALID_ADDRESS if data is None else _SOURCE.address + data * PAGE + skew
        with _keeping_size(number) if data is None and self._is_local else contextlib.nullcontext():
            return transfer("write", number, via, split(address, size, segments), offset, flags)

    def read(
        self, fd: int, via: str, size: int, offset: int | None = None, flags: str = "", segments: int = 0, skew: int = 0
    ) -> bytes:
        parts = split(_TARGET.address + skew, size, segments)
        ctypes.memset(_TARGET.address + skew, ord("?"), size + segments * _SEGMENT_GAP)
        count = transfer("read", self.fds[fd].number, via, parts, offset, flags)
        return b"".join(ctypes.string_at(*part) for part in parts)[:count]

    def lseek(self, fd: int, offset: int, whence: str) -> int:
        return os.lseek(self.fds[fd].number, offset, bits(whence))

    def position(self, fd: int) -> int:
        """Return the file position. The kernel does not ask the mount for it, so this hides no fault."""
        return os.lseek(self.fds[fd].number, 0, os.SEEK_CUR)

    def fstat(self, fd: int) -> dict[str, int]:
        status = os.fstat(self.fds[fd].number)
        return {"size": status.st_size, "mode": stat.S_IMODE(status.st_mode), "links": status.st_nlink, "uid": status.st_uid}

    def ftruncate(self, fd: int, offset: int) -> None:
        os.ftruncate(self.fds[fd].number, offset)

    def fallocate(self, fd: int, flags: str, offset: int, size: int) -> None:
        c_call("fallocate", self.fds[fd].number, bits(flags), offset, size)

    def fadvise(self, fd: int, advice: str) -> None:
        os.posix_fadvise(self.fds[fd].number, 0, 0, bits(advice))

    def sync(self, fd: int, via: str, how: str) -> None:
        {"plain": c_call, "aio": aio, "io_uring": io_uring}[via](how, self.fds[fd].number)

    def sync_file_range(self, fd: int, offset: int, size: int, how: int) -> None:
        c_call("sync_file_range", self.fds[fd].number, offset, size, how)

    def copy_file_range(self, fd: int, offset: int | None, source: int, source_offset: int | None, size: int) -> int:
        ends = (self.fds[source].number, _pointer(source_offset), self.fds[fd].number, _pointer(offset))
        return c_call("copy_file_range", *ends, size, 0)

    def sendfile(self, fd: int, source: int, source_offset: int | None, size: int) -> int:
        return c_call("sendfile", self.fds[fd].number, self.fds[source].number, _pointer(source_offset), size)

    def splice_from(self, fd: int, offset: int | None, size: int) -> bytes:
        with _Pipe() as pipe:
            count = c_call("splice", self.fds[fd].number, _pointer(offset), pipe.inlet, None, size, 0)
            return os.read(pipe.outlet, count)

    def splice_to(self, fd: int, offset: int | None, size: int, data: int) -> int:
        with _Pipe() as pipe:
            c_call("write", pipe.inlet, _SOURCE.address + data * PAGE, size)
            return c_call("splice", pipe.outlet, None, self.fds[fd].number, _pointer(offset), size, 0)

    def mmap(self, fd: int, slot: int, kind: str, offset: int, size: int) -> None:
        protection = mmap.PROT_READ if kind == "read-only" else mmap.PROT_READ | mmap.PROT_WRITE
        sharing = mmap.MAP_PRIVATE if kind == "private" else mmap.MAP_SHARED
        address = c_call("mmap", None, size, protection, sharing, self.fds[fd].number, offset)
        if slot in self.mappings:
            self.munmap(slot)
        self.mappings[slot] = Mapping(address, offset, offset + size, kind, self.fds[fd].name)

    def munmap(self, mapping: int) -> None:
        mapped = self.mappings.pop(mapping)
        c_call("munmap", mapped.address, mapped.end - mapped.start)

    def msync(self, mapping: int) -> None:
        mapped = self.mappings[mapping]
        c_call("msync", mapped.address, mapped.end - mapped.start, _MS_SYNC)

    def load(self, mapping: int, offset: int, size: int) -> bytes:
        """Read a mapping at a file offset. The kernel does the copying, so the result is short in place of a SIGBUS."""
        mapped = self.mappings[mapping]
        with _Pipe() as pipe:
            return os.read(pipe.outlet, c_call("write", pipe.inlet, mapped.address + offset - mapped.start, size))

    def store(self, mapping: int, offset: int, size: int, data: int) -> int:
        mapped = self.mappings[mapping]
        with _Pipe() as pipe:
            c_call("write", pipe.inlet, _SOURCE.address + data * PAGE, size)
            return c_call("read", pipe.outlet, mapped.address + offset - mapped.start, size)


class _Pipe:
    """A pipe with room for 1 MiB."""

    def __enter__(self) -> _Pipe:
        self.outlet, self.inlet = os.pipe()
        fcntl.fcntl(self.inlet, fcntl.F_SETPIPE_SZ, MIB)
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self.outlet)
        os.close(self.inlet)
