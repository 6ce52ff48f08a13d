"""File workloads, each run in a separate process, as the colleague. Readers verify a sample of every read."""

from __future__ import annotations

import contextlib
import json
import multiprocessing
import os
import random
import struct
import time
from collections.abc import Callable, Iterable, Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final

from bench import colleague
from bench.programs import BenchError

Job = Callable[[], None]

MIB: Final = 1 << 20
PAGE_BYTES: Final = 4096
_HEADER_BYTES: Final = 64 << 10  # of a model
_TENSOR_BYTES: Final = 8 * MIB
_WRITE_BYTES: Final = 4 * MIB
#: Files repeat random bytes with this period. It exceeds a block, so blocks differ and are incompressible.
_PERIOD: Final = 5 * MIB + PAGE_BYTES
_PATTERN: Final = memoryview(random.Random(0).randbytes(_PERIOD) * 2)


def contents(offset: int, length: int) -> memoryview:
    """Return the expected bytes of a file at `offset`. `length` must not exceed _PERIOD."""
    return _PATTERN[offset % _PERIOD :][:length]


def _check(path: Path, offset: int, data: bytes) -> None:
    if not data or data != contents(offset, len(data)).tobytes():
        raise BenchError(f"{path} has wrong bytes at {offset}")


def _tensors(size: int) -> dict[str, tuple[int, int]]:
    """Where each tensor of a model begins and ends, after the header."""
    data = size - _HEADER_BYTES
    step = max(_TENSOR_BYTES, data // 512 // PAGE_BYTES * PAGE_BYTES)  # the names must fit into the header
    return {f"layer{start // step:04}": (start, min(start + step, data)) for start in range(0, data, step)}


def write_model(path: Path, size: int) -> None:
    """Write and fsync a safetensors file. `size` is in bytes, and must be a multiple of MIB."""
    index = {
        name: {"dtype": "F16", "shape": [(end - start) // 2], "data_offsets": [start, end]}
        for name, (start, end) in _tensors(size).items()
    }
    write_file(path, size, struct.pack("<Q", _HEADER_BYTES - 8) + json.dumps(index).encode().ljust(_HEADER_BYTES - 8))


def write_file(path: Path, size: int, header: bytes = b"") -> None:
    with open(path, "wb", buffering=0) as file:
        for offset in range(0, size, _WRITE_BYTES):
            data = contents(offset, min(_WRITE_BYTES, size - offset))
            file.write(data if offset else header + data[len(header) :])
        os.fsync(file.fileno())


def read_model(path: Path, size: int) -> None:
    """Read a file sequentially, 1 MiB at a time."""
    buffer = bytearray(MIB)
    with open(path, "rb", buffering=0) as file:
        for end in range(MIB, size + 1, MIB):
            if file.readinto(buffer) != MIB:
                raise BenchError(f"{path} ends before byte {end}")
            _check(path, end - PAGE_BYTES, bytes(buffer[-PAGE_BYTES:]))


def read_in_turns(paths: Sequence[Path], size: int) -> None:
    """Read files sequentially and round-robin, 1 MiB at a time, as a data loader interleaves its shards."""
    with contextlib.ExitStack() as stack:
        files = {path: stack.enter_context(open(path, "rb", buffering=0)) for path in paths}
        for end in range(MIB, size + 1, MIB):
            for path, file in files.items():
                _check(path, end - PAGE_BYTES, file.read(MIB)[MIB - PAGE_BYTES :])


def model_loader() -> Callable[[Path, int], None]:
    """A function that loads a model with the safetensors library, which maps the file and copies each tensor.

    The libraries are imported now, so that a job's time does not include that.
    """
    import safetensors.numpy

    def load(path: Path, size: int) -> None:
        with safetensors.safe_open(path, "numpy") as model:
            for name, (_, end) in _tensors(size).items():
                _check(path, _HEADER_BYTES + end - PAGE_BYTES, model.get_tensor(name)[-PAGE_BYTES // 2 :].tobytes())

    return load


def read_pages(path: Path, offsets: Iterable[int]) -> None:
    with open(path, "rb", buffering=0) as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_RANDOM)
        for offset in offsets:
            _check(path, offset, os.pread(file.fileno(), PAGE_BYTES, offset))


def drop_pages(path: Path) -> None:
    """Evict a file from the kernel's page cache, but not from the mount's own caches.

    O_DIRECT bypasses passthrough, so the pages of a backing file are not evicted.
    """
    with open(os.open(path, os.O_RDONLY | os.O_DIRECT), "rb", buffering=0) as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def run_in_parallel(jobs: Sequence[Job]) -> list[tuple[float, float]]:
    """Start all jobs simultaneously, one process each. Return each job's monotonic start and end time. Raises BenchError."""
    context = multiprocessing.get_context("fork")
    barrier = context.Barrier(len(jobs))

    def work(job: Job, result_pipe: Connection) -> None:
        colleague.become()
        barrier.wait()
        began = time.monotonic()
        job()
        result_pipe.send_bytes(struct.pack("dd", began, time.monotonic()))

    pipes = [context.Pipe(duplex=False) for _ in jobs]
    children = [context.Process(target=work, args=(job, pipe[1])) for job, pipe in zip(jobs, pipes, strict=True)]
    try:
        for child in children:
            child.start()
        for child in children:
            child.join()
    finally:
        for child in children:
            if child.is_alive():
                child.kill()
    if any(child.exitcode for child in children):
        raise BenchError("a program on a mount failed; its error is shown above")
    return [struct.unpack("dd", pipe[0].recv_bytes()) for pipe in pipes]
