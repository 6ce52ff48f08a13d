"""Linux AIO and io_uring through raw system calls. Each function submits one request and waits for its result.

The layouts are those of linux/aio_abi.h and linux/io_uring.h.
"""

from __future__ import annotations

import ctypes
import functools
import mmap
import os
import struct
from pathlib import Path
from typing import Final

_LIBC: Final = ctypes.CDLL(None, use_errno=True)
_LIBC.syscall.restype = _LIBC.mmap.restype = ctypes.c_long

_IO_SETUP, _IO_SUBMIT, _IO_GETEVENTS = {"x86_64": (206, 209, 208), "aarch64": (0, 2, 4)}[os.uname().machine]
_IO_URING_SETUP, _IO_URING_ENTER = 425, 426
_AIO_OPCODES: Final = {"read": 0, "write": 1, "fsync": 2, "fdatasync": 3, "readv": 7, "writev": 8}
_URING_OPCODES: Final = {"readv": 1, "writev": 2, "fsync": 3, "fdatasync": 3, "read": 22, "write": 23}
_IORING_FSYNC_DATASYNC = _IORING_ENTER_GETEVENTS = 1
_IORING_OFF_CQ_RING, _IORING_OFF_SQES = 0x8000000, 0x10000000


def c_call(function: str, *arguments: object) -> int:
    """Call a function of the C library with integers as longs. Raises OSError if it returns -1."""
    result: int = getattr(_LIBC, function)(*(ctypes.c_long(each) if isinstance(each, int) else each for each in arguments))
    if result == -1:
        raise OSError(code := ctypes.get_errno(), os.strerror(code))
    return result


def _checked(result: int) -> int:
    if result < 0:
        raise OSError(-result, os.strerror(-result))
    return result


@functools.cache
def _aio_context(pid: int) -> int:
    """Return the context of this process. A child does not inherit its parent's."""
    context = ctypes.c_long()
    c_call("syscall", _IO_SETUP, 1, ctypes.byref(context))
    return context.value


def aio(operation: str, fd: int, address: int = 0, count: int = 0, offset: int = 0, flags: int = 0) -> int:
    """Make a request with Linux AIO. `address` and `count` describe a buffer or an array of iovecs. `flags` are RWF_*."""
    request = ctypes.c_char_p(struct.pack("=12xIH2xIQQq16x", flags, _AIO_OPCODES[operation], fd, address, count, offset))
    context = _aio_context(os.getpid())
    event = (ctypes.c_int64 * 4)()
    c_call("syscall", _IO_SUBMIT, context, 1, ctypes.byref(request))
    while True:
        try:
            c_call("syscall", _IO_GETEVENTS, context, 1, 1, event, None)
        except InterruptedError:  # io_uring interrupts its users to finish earlier requests
            continue
        return _checked(event[2])


def has_io_uring() -> bool:
    """Return False if the administrator has disabled io_uring for all users."""
    setting = Path("/proc/sys/kernel/io_uring_disabled")
    return not setting.exists() or int(setting.read_text()) != 2


#: The interface that random tests choose for io_uring.
IO_URING: Final = "io_uring" if has_io_uring() else "aio"


class _Ring:
    """An io_uring with one entry."""

    def __init__(self) -> None:
        parameters = ctypes.create_string_buffer(120)
        self._fd = c_call("syscall", _IO_URING_SETUP, 1, parameters)
        [self._sq_tail] = struct.unpack_from("I", parameters, 44)
        self._cq_head, self._cq_tail, _, _, _, self._cqes = struct.unpack_from("6I", parameters, 80)
        self._submissions = mmap.mmap(self._fd, self._sq_tail + 4)
        self._completions = mmap.mmap(self._fd, self._cqes + 32, offset=_IORING_OFF_CQ_RING)
        self._entry = mmap.mmap(self._fd, 64, offset=_IORING_OFF_SQES)
        self._count = 0

    def run(self, entry: bytes) -> int:
        self._entry[:] = entry
        place = self._cqes + self._count % 2 * 16  # there are twice as many completions as entries
        self._count += 1
        struct.pack_into("I", self._submissions, self._sq_tail, self._count)
        c_call("syscall", _IO_URING_ENTER, self._fd, 1, 1, _IORING_ENTER_GETEVENTS, None, 0)
        while struct.unpack_from("I", self._completions, self._cq_tail) != (self._count,):
            c_call("syscall", _IO_URING_ENTER, self._fd, 0, 1, _IORING_ENTER_GETEVENTS, None, 0)
        result: int = struct.unpack_from("8xi", self._completions, place)[0]
        struct.pack_into("I", self._completions, self._cq_head, self._count)
        return result


@functools.cache
def _ring(pid: int) -> _Ring:
    return _Ring()


def io_uring(operation: str, fd: int, address: int = 0, count: int = 0, offset: int = 0, flags: int = 0) -> int:
    """Do what `aio` does, with io_uring. The offset -1 stands for the file position."""
    if operation == "fdatasync":
        flags = _IORING_FSYNC_DATASYNC
    entry = struct.pack("=B3xiqQII32x", _URING_OPCODES[operation], fd, offset, address, count, flags)
    return _checked(_ring(os.getpid()).run(entry))
