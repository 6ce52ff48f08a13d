"""What the takeover records cost, for docs/concepts/takeover.md. It measures CPU time, which a busy machine changes least."""

from __future__ import annotations

import ctypes
import os
import statistics
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import pytest

from tests.kit.real.cluster import Cluster
from tests.kit.real.held_mounts import Held, children, mounted

ROUNDS: Final = 3


def small_files(here: Path) -> int:
    for number in range(500):
        (here / str(number)).write_bytes(b"x" * 100)
    return 500


def opens(here: Path) -> int:
    (here / "f").touch()
    for _ in range(2000):
        os.close(os.open(here / "f", os.O_RDONLY))
    return 2000


def writes(size: int, count: int) -> Callable[[Path], int]:
    def write(here: Path) -> int:
        block = os.urandom(size)
        with (here / "f").open("wb", buffering=0) as file:
            for _ in range(count):
                file.write(block)
        (here / "f").unlink()
        return count

    return write


WORK: Final = {
    "create, write 100 B, close": small_files,
    "open, close": opens,
    "write 4 KiB": writes(4 << 10, 3000),
    "write 1 MiB": writes(1 << 20, 256),
}


def cpu_s(pid: int) -> float:
    clock = ctypes.c_int()
    assert not ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock))
    return time.clock_gettime(clock.value)


def measure(work: Callable[[Path], int], top: Path, pid: int) -> float:
    here, began_s = Path(tempfile.mkdtemp(dir=top)), cpu_s(pid)
    count = work(here)
    fd = os.open(here, os.O_RDONLY)
    os.fsync(fd)
    os.close(fd)
    return (cpu_s(pid) - began_s) / count * 1e6


@pytest.mark.full
def test_the_records_cost_less_than_four_times_the_work(cluster: Cluster) -> None:
    with mounted(mount := Held(cluster, "measured")):
        both = ((cluster.mountpoint, cluster.mounts["mnt"].pid), (mount.path, children(mount.holder)[0]))
        for name, work in WORK.items():
            rounds = [[measure(work, *one) for one in both] for _ in range(ROUNDS)]
            plain_us, held_us = map(statistics.median, zip(*rounds, strict=True))
            print(f"\n{name}: {plain_us:.0f} us plain, {held_us:.0f} us with takeover")
            assert held_us < 4 * plain_us
        pauses_s = []
        for _ in range(11):
            with mount.pause():
                began_s = time.monotonic()
            pauses_s.append(time.monotonic() - began_s)
        memory = Path(f"/proc/{mount.holder}/smaps_rollup").read_text().split()
        own_kib = memory[memory.index("Private_Dirty:") + 1]
        print(f"takeover: {statistics.median(pauses_s):.2f} s; the holder's own memory: {own_kib} KiB")
