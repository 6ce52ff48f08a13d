"""Presigned URLs against direct keys, on an S3 server 5 ms away: for a whole volume, and under a grant for a subdirectory.

One mount writes and another one reads, so every read is cold. Small files are written in packs, or with an fsync and an object
each. In `gaps_read`, every tenth file of the packs is removed, so the server reads for a mount of a subdirectory.
"""

from __future__ import annotations

import os
import shutil
import statistics
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

from bench.processes import cpu_s
from bench.programs import BenchError
from bench.systems import KeelFSAccess

BIG_MIB: Final = 192
PACKED_FILES: Final = 1500
SYNCED_FILES: Final = 80
SMALL_BYTES: Final = 16 << 10


def measure(system: KeelFSAccess, turns: Iterable[tuple[int, str]], scale: float) -> Iterator[dict[str, Any]]:
    """One row for each turn (round, way) and phase. Then, for each phase, the median speed compared with direct keys."""
    times_s: dict[tuple[str, str], list[float]] = defaultdict(list)
    for number, way in turns:
        writer, reader = (system.home / f"{way}.{role}" / str(number) for role in ("writer", "reader"))
        for phase, work in _phases(writer, reader, scale):
            before, began = cpu_s(system.pids()), time.perf_counter()
            work()
            times_s[way, phase].append(time.perf_counter() - began)
            row = {"part": "presigned", "system": way, "round": number, "phase": phase}
            yield row | {"seconds": times_s[way, phase][-1], "cpu_s": cpu_s(system.pids()) - before}
        shutil.rmtree(writer / "seq")  # the S3 server keeps its objects in memory
    for (way, phase), own in times_s.items():
        if way != "direct":
            ratio = statistics.median(direct / one for direct, one in zip(times_s["direct", phase], own, strict=True))
            yield {"part": "presigned", "system": way, "round": 0, "phase": phase, "of_direct": ratio}


def _phases(writer: Path, reader: Path, scale: float) -> Iterator[tuple[str, Callable[[], None]]]:
    small, packed = [os.urandom(SMALL_BYTES)], range(int(PACKED_FILES * scale) + 1)
    kinds = {
        "seq": (range(1), [os.urandom(1 << 20)] * (int(BIG_MIB * scale) + 1)),
        "small": (packed, small),
        "synced": (range(int(SYNCED_FILES * scale) + 1), small),
    }
    for kind, (names, parts) in kinds.items():
        yield f"{kind}_write", partial(_write, writer / kind, names, parts, sync=kind == "synced")
        yield f"{kind}_read", partial(_read, reader / kind, names, parts)
    _write(writer / "gaps", packed, small, sync=False)
    for name in packed[::10]:
        (writer / "gaps" / str(name)).unlink()
    yield "gaps_read", partial(_read, reader / "gaps", [name for name in packed if name % 10], small)


def _write(folder: Path, names: Iterable[int], parts: list[bytes], *, sync: bool) -> None:
    folder.mkdir(parents=True)
    for name in names:
        with open(f"{folder}/{name}", "wb", buffering=0) as file:
            file.writelines(parts)
            if sync:
                os.fsync(file.fileno())
    fd = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def _read(folder: Path, names: Iterable[int], parts: list[bytes]) -> None:
    for name in names:
        with open(f"{folder}/{name}", "rb", buffering=0) as file:
            if any(file.read(len(part)) != part for part in parts):
                raise BenchError(f"{file.name} has other contents than were written")
