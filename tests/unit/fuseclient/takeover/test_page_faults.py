"""The kernel copies a request to a worker without page faults.

Linux fails a request with EIO if its reader is killed during a page fault (fuse_copy_fill).
"""

from __future__ import annotations

import asyncio
import io
import mmap
import os
import resource
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import pytest

from keelfs.base import buffers
from keelfs.fuseclient.kernel import intake
from keelfs.fuseclient.kernel.negotiation import DriverOptions, linux_version
from keelfs.fuseclient.kernel.protocol import IN_HEADER, Opcode
from keelfs.fuseclient.takeover.connection import FuseConnection
from keelfs.fuseclient.takeover.driver import RecordingDriver
from tests.kit.client.toy_filesystem import ToyFilesystem

_TRIES = 20  # the kernel may move or write back a page at any time


@pytest.fixture
def device(home: Path) -> Iterator[int]:
    """A descriptor from which each read gets a request that fills the buffer."""
    request = IN_HEADER.pack(IN_HEADER.size, Opcode.INIT, 2, 0, 0, 0, 0, 0)
    with open(home / "device", "w+b", buffering=0) as file:
        os.pwrite(file.fileno(), request, 0)
        file.truncate((1 + _TRIES) * intake.BUFFER_BYTES)
        yield file.fileno()


def counting_faults(read: Callable[..., int | None], counts: list[int]) -> Callable[..., int | None]:
    def counted(*arguments: Any) -> int | None:
        before = resource.getrusage(resource.RUSAGE_THREAD).ru_minflt
        size = read(*arguments)
        counts.append(resource.getrusage(resource.RUSAGE_THREAD).ru_minflt - before)
        assert size == intake.BUFFER_BYTES
        return size

    return counted


def test_the_shared_buffer_has_no_page_faults_after_a_write_back(
    home: Path, device: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: with the state directory on a disk and a kernel that cannot resend, a write got EIO in a takeover."""
    counts: list[int] = []
    file = io.FileIO(device, closefd=False)
    monkeypatch.setattr(io, "FileIO", lambda *_, **__: MagicMock(readinto=counting_faults(file.readinto, counts)))

    async def read_requests() -> None:
        connection = FuseConnection(home, device)
        driver = RecordingDriver(connection, ToyFilesystem(), DriverOptions(), MagicMock(), MagicMock(), mount=None, meter=None)
        counts.clear()
        for _ in range(_TRIES):
            connection.buffer.flush()
            driver._read()

    asyncio.run(read_requests())
    assert min(counts) == 0


@pytest.mark.skipif(linux_version(os.uname().release) < (5, 14), reason="this kernel lacks MADV_POPULATE_WRITE")
def test_a_new_buffer_of_the_intake_thread_has_no_page_faults(device: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: the thread read into memory that the allocator had just got from the kernel."""
    counts: list[int] = []

    def allocate_untouched(size: int) -> MagicMock:
        pages = mmap.mmap(-1, size + 1, flags=mmap.MAP_PRIVATE)
        return MagicMock(getbuffer=lambda: memoryview(pages)[1:])  # like malloc's, it does not start at a page boundary

    monkeypatch.setattr(buffers, "allocate_bytes", allocate_untouched)
    monkeypatch.setattr(os, "readv", counting_faults(os.readv, counts))
    for _ in range(_TRIES):
        intake._next_request(device)
    assert min(counts) == 0
