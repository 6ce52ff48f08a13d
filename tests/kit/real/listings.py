"""Reads directories with getdents64(2), in smaller steps than readdir(3) takes."""

from __future__ import annotations

import ctypes
import os
import struct
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

_LIBC: Final = ctypes.CDLL(None, use_errno=True)
_HEADER: Final = struct.Struct("=QqHB")  # inode, position, length, type
_STEPS_MAX: Final = 500


def next_names(fd: int, size: int = 512) -> list[str]:
    """Return the names that fit into a buffer of `size` bytes, including "." and "..". Empty at the end."""
    buffer = ctypes.create_string_buffer(size)
    if (filled := _LIBC.getdents64(fd, buffer, size)) < 0:
        raise OSError(ctypes.get_errno(), "getdents64")
    names, offset = [], 0
    while offset < filled:
        names.append(os.fsdecode(ctypes.string_at(ctypes.addressof(buffer) + offset + _HEADER.size)))
        offset += _HEADER.unpack_from(buffer, offset)[2]
    return names


def steps(read: Callable[[], list[str]]) -> Iterator[list[str]]:
    """Yield the names from each call of `read`, without "." and "..", until the listing ends."""
    for _ in range(_STEPS_MAX):
        if not (names := read()):
            return
        yield [name for name in names if name not in (".", "..")]
    raise AssertionError("the listing does not end")


def rest(fd: int) -> list[str]:
    """Read a listing to its end."""
    return [name for names in steps(lambda: next_names(fd)) for name in names]


def fill(directory: Path, count: int) -> list[str]:
    """Create a directory with `count` files, and return their names. Each name has 8 bytes."""
    directory.mkdir()
    names = [f"f{number:07}" for number in range(count)]
    for name in names:
        (directory / name).touch()
    return names


def replace(path: Path) -> None:
    """Replace a file as `sed -i` does."""
    temporary = path.with_name("temporary")
    temporary.touch()
    temporary.rename(path)
