"""KeelFS where leases do not help: mounts with `-o dirsync` and `-o sync`, and two mounts that alternate in one directory.

One thread creates files for a fixed time, so a livelock of recalls gives a low rate and does not hang the benchmark.
"""

from __future__ import annotations

import itertools
import os
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from bench.processes import cpu_s
from bench.systems import KeelFS

SECONDS: Final = 2.0
WARM_UP: Final = 30  # creates before each phase


def measure(system: KeelFS, round_number: int, scale: float = 1.0) -> Iterator[dict[str, Any]]:
    """One row a phase."""
    dirsync, sync = system.add_mount("dirsync", "-o", "dirsync"), system.add_mount("sync", "-o", "sync")
    both = (system.mount, system.add_mount("second"))
    # The mounts, how many files each creates in its turns, and the size of a file.
    phases: dict[str, tuple[Sequence[Path], Sequence[int], int]] = {
        "dirsync_create": ([dirsync], [1], 0),
        "dirsync_write4k": ([dirsync], [1], 4096),
        "sync_create": ([sync], [1], 0),
        "sync_write4k": ([sync], [1], 4096),
        "alternate_in_turn": (both, [1], 0),
        "alternate_in_bursts": (both, range(10, 21), 0),
    }
    for phase, (mounts, bursts, size) in phases.items():
        (mounts[0] / phase).mkdir()
        paths, data = _paths([mount / phase for mount in mounts], bursts), os.urandom(size)
        for path in itertools.islice(paths, WARM_UP):
            _create(path, data)
        system.barrier()
        times_s, before, started = [], cpu_s(system.pids()), time.perf_counter()
        while (began := time.perf_counter()) - started < SECONDS * scale:
            _create(next(paths), data)
            times_s.append(time.perf_counter() - began)
        system.barrier()
        yield {
            "part": "modes",
            "system": system.name,
            "round": round_number,
            "phase": phase,
            "ops_s": len(times_s) / (time.perf_counter() - started),
            "p99_us": sorted(times_s)[len(times_s) * 99 // 100] * 1e6,
            "cpu_s_per_1000": (cpu_s(system.pids()) - before) / len(times_s) * 1000,
        }


def _paths(folders: Sequence[Path], bursts: Sequence[int]) -> Iterator[str]:
    numbers = itertools.count()
    for folder, burst in zip(itertools.cycle(folders), itertools.cycle(bursts)):
        for number in itertools.islice(numbers, burst):
            yield f"{folder}/{number}"


def _create(path: str, data: bytes) -> None:
    fd = os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o644)
    try:
        if data:
            os.write(fd, data)
    finally:
        os.close(fd)
