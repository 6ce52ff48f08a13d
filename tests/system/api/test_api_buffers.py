"""Tests which threads copy data for the Python API, and when they may access the caller's buffer."""

from __future__ import annotations

import errno
import mmap
import random
import threading
from pathlib import Path
from typing import Any

import numpy
import pytest

import keelfs
from keelfs.api.async_file import parts_of_read
from keelfs.api.lent import Lent
from keelfs.api.runner import may_wait
from keelfs.base import buffers
from keelfs.base.workers import Workers
from keelfs.client.data.file_data import FILE_SIZE_MAX
from tests.kit.waiting import DEADLINE_S, wait_for

pytestmark = pytest.mark.full

MIB = 1 << 20
DATA = random.Random(0).randbytes(13 * MIB + 5)


def test_large_reads_are_copied_off_the_event_loop_and_writes_are_copied_once(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy, copied = buffers.copy, list[tuple[str, object]]()

    def recording_copy(target: memoryview, source: memoryview) -> None:
        if len(source) >= MIB:
            copied.append((threading.current_thread().name, source.obj))
        copy(target, source)

    def pop_thread_names() -> set[str]:
        names = {name for name, _ in copied}
        copied.clear()
        return names

    monkeypatch.setattr(buffers, "copy", recording_copy)
    with keelfs.Volume(url, buffer_size="32MiB") as volume, volume.open("file", "w+b", buffering=0) as file:
        file.write(data := bytearray(DATA))
        assert [source is data for _, source in copied] == [True] * 4
        del copied[:], data[:]  # resizing fails if the client still holds a view
        file.fsync()
        pop_thread_names()
        assert file.pread(2 * MIB, 0) == DATA[: 2 * MIB]
        assert file.preadinto(target := bytearray(MIB), MIB) == MIB
        assert (target, pop_thread_names()) == (DATA[MIB : 2 * MIB], {threading.current_thread().name})
        assert file.preadinto(target := bytearray(30 * MIB), 3) == len(DATA) - 3
        assert target == DATA[3:].ljust(30 * MIB, b"\0")
        assert (volume.read_bytes("file"), volume.read_ranges([("file", 1, 2 * MIB)])) == (DATA, [DATA[1 : 2 * MIB]])
        assert pop_thread_names() == {"copy"}


def test_write_bytes_accepts_non_contiguous_and_empty_buffers(volume: keelfs.Volume, here: Path) -> None:
    matrix: Any = numpy.arange(12, dtype=">f2").reshape(3, 4)
    for data in (matrix, matrix.T, matrix[:0], memoryview(b"abcdef")[::2], b""):
        assert volume.write_bytes("file", data) == memoryview(data).nbytes
        assert (here / "file").read_bytes() == bytes(memoryview(data))


def test_a_failed_write_releases_the_callers_buffer(volume: keelfs.Volume) -> None:
    """Regression: the traceback kept a view, so closing the mapping raised BufferError, which hid the real error."""
    with volume.open("file", "wb", buffering=0) as file:
        with pytest.raises(OSError) as caught, mmap.mmap(-1, 10) as mapping:  # noqa: PT011
            file.pwrite(mapping, FILE_SIZE_MAX)
        assert caught.value.errno == errno.EFBIG


def test_reclaiming_a_lent_buffer_waits_for_the_running_copy_and_refuses_new_ones() -> None:
    lent, reclaimed = Lent(memory := bytearray(4)), threading.Event()

    def reclaim() -> None:
        with lent:
            pass
        reclaimed.set()

    def is_refused() -> bool:
        try:
            with lent.used():
                return False
        except ValueError:
            return True

    with lent.used() as view:
        threading.Thread(target=reclaim).start()
        wait_for(is_refused, "the caller to begin to leave")
        view[:] = b"last"
        assert not reclaimed.is_set()
    assert reclaimed.wait(DEADLINE_S)
    memory += b"!"
    assert memory == b"last!"


@pytest.mark.parametrize("buffer_mib", [16, 33, 300, 64 << 10])
def test_a_long_read_uses_at_most_a_quarter_of_the_buffer(buffer_mib: int) -> None:
    size, width = parts_of_read(buffer_mib * MIB)
    assert buffer_mib * MIB // 8 < size * width <= buffer_mib * MIB // 4


@pytest.mark.parametrize("size", [0, 7, buffers.LARGE_BYTES, MIB])
def test_buffers_of_mixed_types_are_joined_into_a_real_bytes_object(size: int) -> None:
    joined = buffers.as_bytes([memoryview(DATA)[: size // 2], b"", bytearray(DATA[size // 2 : size])])
    assert (type(joined), joined, hash(joined)) == (bytes, DATA[:size], hash(DATA[:size]))


async def test_a_finalizer_must_not_block_in_a_worker_thread_of_the_data_path() -> None:
    workers = Workers("upload", 1)
    assert (may_wait(), await workers.run(may_wait)) == (True, False)
    workers.close()
