"""`keelfs client bench`: measures a directory's performance with plain system calls, so it works on any file system.

All figures are wall-clock times, and the write of the large file ends with fsync. The kernel's caches are not dropped, so reads
perform as they would for a program that has just written the data. bench/ has comparisons with cold caches and other file
systems.
"""

from __future__ import annotations

import os
import shutil
import statistics
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Annotated, Final, NamedTuple

import typer

from keelfs.base.console import emit_json, emit_table
from keelfs.base.errors import ClientError, failing_as
from keelfs.base.quantity import parse_large_size, parse_size
from keelfs.base.terminal import progress

_IO_BYTES: Final = 1 << 20


class BenchPlan(NamedTuple):
    directory: Path
    big_bytes: int
    files: int  # per thread
    threads: int
    small_bytes: int

    @property
    def steps(self) -> int:
        """The number of times that `measure` calls `advance`."""
        return 2 + len(_PHASES)


class Measurement(NamedTuple):
    what: str
    value: float
    unit: str  # "MiB/s" or "ops/s"
    p50_ms: float  # of one call


def measure(plan: BenchPlan, advance: Callable[[], None]) -> list[Measurement]:
    """Run all phases in a temporary directory, and call `advance` after each. Raises ClientError."""
    with failing_as(f"cannot write in {plan.directory}"):
        folder = Path(tempfile.mkdtemp(prefix="keelfs-bench-", dir=plan.directory))
    try:
        rows = []
        for step in (_write_big, _read_big):
            rows.append(step(folder / "big", plan))
            advance()
        for label, call in _PHASES:
            rows.append(_measure_small_files(label, call, folder, plan))
            advance()
        return rows
    except OSError as error:
        raise ClientError(f"the benchmark stopped: {error.filename or plan.directory}: {error.strerror}") from error
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def _write_big(path: Path, plan: BenchPlan) -> Measurement:
    piece = os.urandom(_IO_BYTES)
    started = time.perf_counter()
    with open(path, "wb", buffering=0) as file:
        times = [_timed(file.write, piece) for _ in range(max(1, plan.big_bytes // _IO_BYTES))]
        os.fsync(file.fileno())
    return _summarize("big file: write + fsync", "MiB/s", times, started)


def _read_big(path: Path, plan: BenchPlan) -> Measurement:
    started = time.perf_counter()
    with open(path, "rb") as file:  # buffered, so that no read is short
        times = [_timed(file.read, _IO_BYTES) for _ in range(max(1, plan.big_bytes // _IO_BYTES))]
    return _summarize("big file: read", "MiB/s", times, started)


def _timed(call: Callable[..., object], *arguments: object) -> float:
    before = time.perf_counter()
    call(*arguments)
    return time.perf_counter() - before


def _summarize(label: str, unit: str, times: list[float], started: float) -> Measurement:
    """Return the rate since `started` and the median latency. Each of `times` stands for one MiB or one operation."""
    return Measurement(label, len(times) / (time.perf_counter() - started), unit, statistics.median(times) * 1000)


def _create(path: Path, size: int) -> None:
    with open(path, "xb", buffering=0) as file:
        file.write(bytes(size))


def _stat(path: Path, _size: int) -> None:
    path.stat()


def _read(path: Path, size: int) -> None:
    with open(path, "rb", buffering=0) as file:
        file.read(size)


def _rename(path: Path, _size: int) -> None:
    path.rename(path.with_suffix(".renamed"))


def _unlink(path: Path, _size: int) -> None:
    path.with_suffix(".renamed").unlink()


_PHASES: Final = (
    ("small files: create + write", _create),
    ("small files: stat", _stat),
    ("small files: read", _read),
    ("small files: rename", _rename),
    ("small files: unlink", _unlink),
)


def _measure_small_files(label: str, call: Callable[[Path, int], None], folder: Path, plan: BenchPlan) -> Measurement:
    def work(thread: int) -> list[float]:
        thread_folder = folder / f"t{thread}"
        thread_folder.mkdir(exist_ok=True)
        return [_timed(call, thread_folder / f"{number}.dat", plan.small_bytes) for number in range(plan.files)]

    started = time.perf_counter()
    with ThreadPoolExecutor(plan.threads) as pool:
        times = [duration for durations in pool.map(work, range(plan.threads)) for duration in durations]
    return _summarize(f"{label} ({plan.threads} threads)", "ops/s", times, started)


def bench(
    directory: Annotated[
        Path, typer.Argument(metavar="DIR", help="Directory to measure. The benchmark creates a subdirectory and removes it.")
    ],
    big: Annotated[str, typer.Option(help="Size of the large file.")] = "256MiB",
    files: Annotated[int, typer.Option(min=1, help="Small files per thread.")] = 500,
    threads: Annotated[int, typer.Option("-j", "--jobs", min=1, max=256, help="Threads for the small files.")] = 4,
    small: Annotated[str, typer.Option(help="Size of a small file.")] = "4KiB",
    as_json: Annotated[bool, typer.Option("--json", help="Write JSON.")] = False,
) -> None:
    """Measure how fast a directory is. It may be on any file system."""
    plan = BenchPlan(directory, parse_large_size(big), files, threads, parse_size(small))
    with progress("benchmark", plan.steps) as update:
        rows = measure(plan, lambda: update(advance=1))
    if as_json:
        emit_json([row._asdict() for row in rows])
    else:
        emit_table(
            "",
            ("what", "value", "unit", "p50 ms"),
            ((row.what, f"{row.value:,.0f}", row.unit, f"{row.p50_ms:.2f}") for row in rows),
        )
