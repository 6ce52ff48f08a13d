"""System calls that conda-forge's Python lacks. The packages bundle that Python, so the tests must run on it."""

from __future__ import annotations

import ctypes
import struct

from keelfs.base import libc


def copy_file_range(
    source: int, target: int, count: int, source_offset: int | None = None, target_offset: int | None = None
) -> int:
    """Do what os.copy_file_range does."""
    source_pointer, target_pointer = (
        None if offset is None else ctypes.create_string_buffer(struct.pack("q", offset))
        for offset in (source_offset, target_offset)
    )
    return libc.call("copy_file_range", source, source_pointer, target, target_pointer, count, 0)
