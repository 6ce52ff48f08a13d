"""fsx for KeelFS: random calls on one file, every byte compared with a model in memory, on a real mount.

The calls are those that touch a file's contents: read, write, mmap, truncate, fallocate (allocate, punch, zero),
copy_file_range, fsync, seek. With two mounts, each call is made on a random one, between an open and a close, so that
close-to-open consistency applies.

The kernel's FUSE module rejects COLLAPSE_RANGE and INSERT_RANGE, so tests/unit/core/test_core_ranges.py covers them.
"""

from __future__ import annotations

import mmap
import os
import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.kit.budget import Budget
from tests.kit.real.cluster import Cluster
from tests.kit.real.file_calls import KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE, fallocate
from tests.kit.syscalls import copy_file_range
from tests.kit.waiting import wait_for

pytestmark = [pytest.mark.full, pytest.mark.budget(full_s=6)]

AREA = 300_000
CHUNK_END = 64 << 20  # half of the runs center the area on this offset, so that calls cross a chunk boundary


class Fsx:
    """Makes random calls on one file and checks them against a model. With `reopen`, each call gets a new descriptor."""

    def __init__(self, paths: list[Path], seed: int, base: int, *, reopen: bool) -> None:
        self.random = random.Random(seed)
        self.paths = paths
        self.base = base
        self.reopen = reopen
        self.model = bytearray()  # from `base` on
        self.fds: dict[Path, int] = {}
        self.history: list[str] = []
        os.close(os.open(paths[0], os.O_CREAT | os.O_EXCL | os.O_RDWR))
        if base:
            os.truncate(paths[0], base)

    def run(self, count: int) -> None:
        for _ in range(count):
            path = self.random.choice(self.paths)
            fd = self.fds.get(path)
            if fd is None:
                fd = self.fds[path] = os.open(path, os.O_RDWR)
            call = self.random.choice(self.calls)
            call(self, fd)
            assert os.fstat(fd).st_size == self.base + len(self.model), self.recent_calls()
            if self.reopen:
                os.close(self.fds.pop(path))
        for path in self.paths:
            with open(path, "rb") as file:
                file.seek(self.base)
                assert file.read() == self.model, self.recent_calls()
        for fd in self.fds.values():
            os.close(fd)
        self.paths[0].unlink()

    def recent_calls(self) -> str:
        return "the last calls were " + "; ".join(self.history[-12:])

    def span(self, area: int = AREA) -> tuple[int, int]:
        """Return a random offset and length within `area`. The offset is sometimes page-aligned."""
        offset = self.random.randrange(area)
        length = self.random.choice((1, 100, 4096, 10_000, 70_000, self.random.randrange(1, 50_000)))
        if self.random.random() < 0.3:
            offset &= -4096
        return offset, min(length, area - offset)

    def note(self, *words: object) -> None:
        self.history.append(" ".join(map(str, words)))
        del self.history[:-50]

    def put(self, offset: int, data: bytes) -> None:
        self.grow(offset + len(data))
        self.model[offset : offset + len(data)] = data

    def grow(self, size: int) -> None:
        self.model += bytes(max(0, size - len(self.model)))

    # --- calls --------------------------------------------------------------------------------------------------------

    def read(self, fd: int) -> None:
        offset, length = self.span()
        self.note("read", offset, length)
        assert os.pread(fd, length, self.base + offset) == self.model[offset : offset + length], self.recent_calls()

    def write(self, fd: int) -> None:
        offset, length = self.span()
        self.note("write", offset, length)
        data = self.random.randbytes(length)
        assert os.pwrite(fd, data, self.base + offset) == length
        self.put(offset, data)

    def truncate(self, fd: int) -> None:
        size = self.random.randrange(AREA)
        self.note("truncate", size)
        os.ftruncate(fd, self.base + size)
        del self.model[size:]
        self.grow(size)

    def allocate(self, fd: int) -> None:
        offset, length = self.span()
        keep = self.random.random() < 0.5
        self.note("allocate", offset, length, "keep" if keep else "")
        fallocate(fd, KEEP_SIZE if keep else 0, self.base + offset, length)
        if not keep:
            self.grow(offset + length)

    def punch(self, fd: int) -> None:
        offset, length = self.span()
        self.note("punch", offset, length)
        fallocate(fd, PUNCH_HOLE | KEEP_SIZE, self.base + offset, length)
        self.clear(offset, length)

    def zero(self, fd: int) -> None:
        offset, length = self.span()
        keep = self.random.random() < 0.5
        self.note("zero", offset, length, "keep" if keep else "")
        fallocate(fd, ZERO_RANGE | (KEEP_SIZE if keep else 0), self.base + offset, length)
        if not keep:
            self.grow(offset + length)
        self.clear(offset, length)

    def clear(self, offset: int, length: int) -> None:
        end = min(offset + length, len(self.model))
        if offset < end:
            self.model[offset:end] = bytes(end - offset)

    def copy(self, fd: int) -> None:
        offset, length = self.span()
        target = self.random.randrange(AREA - length)
        length = min(length, len(self.model) - offset)
        if length < 1 or abs(offset - target) < length:
            return
        self.note("copy", offset, length, "to", target)
        # Only this call relies on the kernel's cached size, which reflects another mount's change a moment later.
        wait_for(lambda: os.fstat(fd).st_size == self.base + len(self.model), "the kernel knows the size")
        assert copy_file_range(fd, fd, length, self.base + offset, self.base + target) == length
        self.put(target, bytes(self.model[offset : offset + length]))

    def map_write(self, fd: int) -> None:
        offset, length = self.span(max(len(self.model), 1))
        if not length or offset + length > len(self.model):
            return
        self.note("mmap write", offset, length)
        data = self.random.randbytes(length)
        with self.mapped(fd, offset, length) as (view, position):
            view[position : position + length] = data
            view.flush()
        self.put(offset, data)

    def map_read(self, fd: int) -> None:
        offset, length = self.span(max(len(self.model), 1))
        if not length or offset + length > len(self.model):
            return
        self.note("mmap read", offset, length)
        with self.mapped(fd, offset, length) as (view, position):
            assert view[position : position + length] == self.model[offset : offset + length], self.recent_calls()

    def mapped(self, fd: int, offset: int, length: int) -> Mapped:
        start = (self.base + offset) & -mmap.ALLOCATIONGRANULARITY
        position = self.base + offset - start
        return Mapped(mmap.mmap(fd, position + length, offset=start), position)

    def sync(self, fd: int) -> None:
        self.note("fsync")
        os.fsync(fd)

    def seek(self, fd: int) -> None:
        """Check that SEEK_DATA skips only zeros."""
        offset, _ = self.span()
        self.note("seek", offset)
        try:
            data = os.lseek(fd, self.base + offset, os.SEEK_DATA) - self.base
        except OSError:
            data = len(self.model)
        assert not any(self.model[offset:data]), self.recent_calls()

    calls = (read, read, write, write, write, truncate, allocate, punch, zero, copy, copy, map_write, map_read, sync, seek)


class Mapped:
    """A context manager that yields a mapping and the position of the requested offset in it, and then closes the mapping."""

    def __init__(self, view: mmap.mmap, at: int) -> None:
        self.view = view
        self.at = at

    def __enter__(self) -> tuple[mmap.mmap, int]:
        return self.view, self.at

    def __exit__(self, *_: object) -> None:
        self.view.close()


@pytest.fixture(scope="module")
def second(cluster: Cluster) -> Iterator[Path]:
    path = cluster.mount("second")
    yield path
    cluster.unmount("second")


@pytest.mark.parametrize("base", [0, CHUNK_END - AREA // 2])
def test_fsx_matches_the_model_on_one_mount(here: Path, base: int, budget: Budget) -> None:
    for seed in budget.seeds():
        Fsx([here / "f"], seed, base, reopen=False).run(750)


@pytest.mark.parametrize("base", [0, CHUNK_END - AREA // 2])
def test_fsx_matches_the_model_on_two_alternating_mounts(
    cluster: Cluster, here: Path, second: Path, base: int, budget: Budget
) -> None:
    there = second / here.relative_to(cluster.mountpoint)
    for seed in budget.seeds():
        Fsx([here / "f", there / "f"], seed, base, reopen=True).run(250)


def test_fsx_matches_the_model_in_a_sync_volume(synchronous: Cluster, budget: Budget) -> None:
    first_mount, second_mount, base = synchronous.mountpoint, synchronous.mount("second"), CHUNK_END - AREA // 2
    for seed in budget.seeds():
        Fsx([first_mount / "alone"], seed, base, reopen=False).run(750)
        Fsx([first_mount / "f", second_mount / "f"], seed, base, reopen=True).run(250)
