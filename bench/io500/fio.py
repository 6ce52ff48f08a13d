"""Starts fio's jobs simultaneously, and keeps fio's setup away from the measured file system.

Before its jobs start, fio stats every file and creates the missing ones. That would warm the caches and hide lost files. So
each job reaches its directory through a symbolic link, which points to local placeholder files until all jobs are ready.
"""

from __future__ import annotations

import contextlib
import json
import os
import select
import subprocess
import tempfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bench import colleague
from bench.programs import BenchError, spawn, stop

_COMMON: Final = ("thread", "openfiles=1", "file_service_type=sequential", "fallocate=none", "invalidate=0", "fadvise_hint=0")
_POLL_S: Final = 0.5


@dataclass(frozen=True, slots=True)
class Job:
    """What one rank does with the files `STEM.0`, `STEM.1` and so on."""

    directory: Path
    stem: str
    files: int
    file_bytes: int
    moved_bytes: int  # in all files
    options: tuple[str, ...]


@contextlib.contextmanager
def prepared(jobs: Sequence[Job]) -> Iterator[Callable[[], None]]:
    """Yield a function that runs the jobs to completion. Raises BenchError if a job fails or transfers too few bytes."""
    with contextlib.ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="keelfs-fio-", dir="/dev/shm")))
        colleague.share(home)
        arrivals, gate, log = _fifo(stack, home / "arrivals"), _fifo(stack, home / "gate"), home / "log"
        command = [
            *colleague.PREFIX,
            "env",
            "-C",
            str(home),
            "fio",
            "--output-format=json",
            "--output=report",
            "--alloc-size=131072",
        ]
        options = [*_COMMON, "disk_util=0", "exec_prerun=echo >arrivals; read go <gate", "exec_postrun=echo >arrivals; true"]
        for rank, job in enumerate(jobs):
            (home / str(rank)).symlink_to(_make_placeholders(home / f"{rank}.local", job))
            options += [f"name=rank{rank}", f"directory={rank}/", f"filename_format={job.stem}.$filenum"]
            options += [f"nrfiles={job.files}", f"filesize={job.file_bytes}", f"io_size={job.moved_bytes}", *job.options]
        fio = spawn([*command, *(f"--{option}" for option in options)], log)
        stack.callback(stop, [fio])
        stack.callback(os.write, gate, b"\n" * len(jobs))  # a job that waits at the gate ignores signals
        _await_jobs(fio, arrivals, len(jobs), log)
        for rank, job in enumerate(jobs):
            (home / str(rank)).unlink()
            (home / str(rank)).symlink_to(job.directory)

        def work() -> None:
            os.write(gate, b"\n" * len(jobs))
            _await_jobs(fio, arrivals, len(jobs), log)

        yield work
        if fio.wait():
            raise _failure(log)
        _check(jobs, (home / "report").read_text())


def _fifo(stack: contextlib.ExitStack, path: Path) -> int:
    os.mkfifo(path)
    stack.callback(os.close, fd := os.open(path, os.O_RDWR))
    return fd


def _make_placeholders(directory: Path, job: Job) -> Path:
    directory.mkdir()
    for number in range(job.files):
        with open(f"{directory}/{job.stem}.{number}", "wb", buffering=0) as file:
            file.truncate(job.file_bytes)
    return directory


def _await_jobs(fio: subprocess.Popen[bytes], arrivals: int, count: int, log: Path) -> None:
    while count:
        has_ended = fio.poll() is not None
        if select.select([arrivals], [], [], _POLL_S)[0]:
            count -= len(os.read(arrivals, count))
        elif has_ended:
            raise _failure(log)


def _failure(log: Path) -> BenchError:
    """Build an error from fio's messages, some of which are at the top of its report."""
    texts = [file.read_text(errors="replace") for file in (log, log.with_name("report")) if file.exists()]
    lines = [line for line in "".join(texts).partition("{\n")[0].splitlines() if "Saving output" not in line]
    return BenchError(f"fio failed: {'; '.join(lines[:5])}")


def _check(jobs: Sequence[Job], report: str) -> None:
    results = json.loads(report[report.index("{\n") :])["jobs"]
    for job, result in zip(jobs, results, strict=True):
        moved = result["read"]["io_bytes"] + result["write"]["io_bytes"]
        if result["error"] or moved != job.moved_bytes:
            raise BenchError(f"fio moved {moved} of {job.moved_bytes} bytes in {job.directory}, with error {result['error']}")
