"""Copies that release the interpreter lock go through raw addresses, so they must make all the checks that Python would."""

from __future__ import annotations

import platform
import random
import subprocess
import sys
from itertools import pairwise

import pytest

from keelfs.base import buffers
from keelfs.base.buffers import LARGE_BYTES

DATA = random.Random(1).randbytes(3 * LARGE_BYTES)


@pytest.mark.parametrize("size", [0, 1, LARGE_BYTES - 1, LARGE_BYTES, 2 * LARGE_BYTES + 1])
def test_a_buffer_copy_changes_only_the_target_range(size: int) -> None:
    target = bytearray(size + 10)
    buffers.copy(memoryview(target)[3 : 3 + size], memoryview(DATA)[5 : 5 + size])
    assert target == bytes(3) + DATA[5 : 5 + size] + bytes(7)
    target.clear()  # raises BufferError if the copy has kept a view


@pytest.mark.parametrize("size", [10, LARGE_BYTES])
def test_a_buffer_copy_refuses_a_short_or_read_only_target(size: int) -> None:
    with pytest.raises(ValueError, match="different structures"):
        buffers.copy(buffers.allocate(size - 1), memoryview(DATA)[:size])
    with pytest.raises(TypeError, match="read-only"):
        buffers.copy(memoryview(bytes(size)), memoryview(DATA)[:size])


def test_a_buffer_copy_refuses_a_non_contiguous_view() -> None:
    with pytest.raises(BufferError):
        buffers.copy(buffers.allocate(LARGE_BYTES), memoryview(DATA)[::3])


@pytest.mark.parametrize("cuts", [(), (0, 5), (0, 5, 5, 9), (0, 1, LARGE_BYTES + 7, len(DATA))])
def test_joining_buffers_returns_their_concatenation(cuts: tuple[int, ...]) -> None:
    parts = [DATA[start:end] for start, end in pairwise(cuts)]
    assert buffers.joined(parts) == b"".join(parts)


def test_joining_a_single_buffer_does_not_copy_it() -> None:
    assert buffers.joined([DATA]) is DATA


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc has the pool")
def test_pooled_buffers_are_reused_without_page_faults() -> None:
    script = """
import resource
from keelfs.base import buffers
buffers.pool_freed_buffers(100 << 20)
for _ in range(3):
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    len([b"x" * (4 << 20) for _ in range(8)])
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""
    assert int(subprocess.check_output([sys.executable, "-c", script])) < 8
