"""Allocates and copies large buffers without holding the interpreter lock for long.

The C allocator is the pool. Python, obstore and the compressors all allocate from it, and a buffer returns to it when its last
view is gone. So no code has to release a buffer, and none can reuse one too early.
"""

from __future__ import annotations

import ctypes
import io
from collections.abc import Sequence
from typing import Final

Buffer = bytes | bytearray | memoryview

#: From this size on, a copy releases the lock. For less, the calls through ctypes take longer than the copy.
LARGE_BYTES: Final = 128 << 10

# mallopt(3)
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8
_MMAP_THRESHOLD_MAX: Final = 32 << 20
_INT_MAX: Final = 2**31 - 1

_PyBuffer: Final = ctypes.c_void_p * 16  # has room for a Py_buffer, whose first field is the address
_new_bytearray: Final = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_void_p, ctypes.c_ssize_t)(
    ("PyByteArray_FromStringAndSize", ctypes.pythonapi)
)
_new_bytes: Final = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_void_p, ctypes.c_ssize_t)(
    ("PyBytes_FromStringAndSize", ctypes.pythonapi)
)
_get_buffer: Final = ctypes.PYFUNCTYPE(ctypes.c_int, ctypes.py_object, _PyBuffer, ctypes.c_int)(
    ("PyObject_GetBuffer", ctypes.pythonapi)
)
_release_buffer: Final = ctypes.PYFUNCTYPE(None, _PyBuffer)(("PyBuffer_Release", ctypes.pythonapi))


def allocate(size: int) -> memoryview:
    """A writable buffer that is **not cleared**: it may hold any earlier data of this process. Expose only what you wrote."""
    return memoryview(_new_bytearray(None, size))


def allocate_bytes(size: int) -> io.BytesIO:
    """Like `allocate`, for a result of the type `bytes`. Fill and release its `getbuffer`; `getvalue` then copies nothing."""
    return io.BytesIO(_new_bytes(None, size))


def copy(target: memoryview, source: memoryview) -> None:
    """Like `target[:] = source`, for views of bytes that nobody releases meanwhile."""
    size = len(source)
    if size < LARGE_BYTES or size != len(target) or target.readonly:
        target[:] = source  # raises for the last two
    else:
        ctypes.memmove(_address(target), _address(source), size)


def fill(target: memoryview, parts: Sequence[Buffer]) -> int:
    """Copy the parts to the start of `target`, and return their size."""
    at = 0
    for part in parts:
        copy(target[at : at + len(part)], memoryview(part))
        at += len(part)
    return at


def joined(parts: Sequence[Buffer]) -> Buffer:
    """The parts in one buffer. A single part is not copied."""
    if len(parts) == 1:
        return parts[0]
    size = sum(map(len, parts))
    if size < LARGE_BYTES:
        return b"".join(parts)
    fill(whole := allocate(size), parts)
    return whole


def as_bytes(parts: Sequence[Buffer]) -> bytes:
    """Like `b"".join`, which would hold the lock for views."""
    size = sum(map(len, parts))
    if size < LARGE_BYTES:
        return b"".join(parts)
    whole = allocate_bytes(size)
    with whole.getbuffer() as view:
        fill(view, parts)
    return whole.getvalue()


def pool_freed_buffers(limit_bytes: int) -> None:
    """Let the allocator keep up to `limit_bytes` of freed buffers for all threads together. By default, glibc returns them to
    the kernel, which then spends a quarter of a transfer on clearing new pages.

    This changes the whole process, so commands call it and the library does not. Call it before threads start."""
    use_one_arena()
    _mallopt(_M_MMAP_THRESHOLD, _MMAP_THRESHOLD_MAX)
    _mallopt(_M_TRIM_THRESHOLD, min(limit_bytes, _INT_MAX))


def use_one_arena() -> None:
    """Let all threads allocate from one arena. By default, glibc has up to eight for each core, and each keeps megabytes that
    its threads have freed. Call it before threads start."""
    _mallopt(_M_ARENA_MAX, 1)


def _mallopt(parameter: int, value: int) -> None:
    if (mallopt := getattr(ctypes.CDLL(None), "mallopt", None)) is not None:  # musl has none
        mallopt(parameter, value)


def _address(view: memoryview) -> int:
    """The address of a view, valid as long as the view is. `from_buffer` of ctypes refuses views that are read-only."""
    described = _PyBuffer()
    _get_buffer(view, described, 0)
    address = described[0] or 0
    _release_buffer(described)
    return address
