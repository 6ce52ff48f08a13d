"""Calls on a mount whose worker dies at each of their steps."""

from __future__ import annotations

import errno
import fcntl
import itertools
import os
import random
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.kit.needs import require
from tests.kit.real.held_mounts import Mortal
from tests.kit.real.mortal import REFUSED

#: A generator that takes a new directory's paths on two mounts. It prepares, yields, makes the calls, yields, and checks the
#: result.
Case = Callable[[Path, Path], Iterator[None]]
SMALL, PACKED, LARGE = (random.Random(size).randbytes(size) for size in (100, 20_000, 1_200_000))


def create(here: Path, there: Path) -> Iterator[None]:
    yield
    fd = os.open(here / "f", os.O_CREAT | os.O_EXCL | os.O_RDWR)
    yield
    os.unlink(there / "f")
    os.write(fd, SMALL)
    os.fsync(fd)
    assert os.fstat(fd).st_size == len(SMALL)
    os.close(fd)


def mkdir(here: Path, there: Path) -> Iterator[None]:
    yield
    (here / "d").mkdir()
    yield
    (there / "d" / "f").touch()
    assert os.listdir(here / "d") == ["f"]


def exchange_names(here: Path, there: Path) -> Iterator[None]:
    (here / "a").write_bytes(SMALL)
    (here / "b").write_bytes(PACKED)
    yield
    (here / "b").rename(here / "c")
    (here / "a").rename(here / "b")
    yield
    assert {path.name: path.read_bytes() for path in there.iterdir()} == {"b": SMALL, "c": PACKED}


def link_and_remove(here: Path, there: Path) -> Iterator[None]:
    (here / "a").touch()
    (here / "d").mkdir()
    yield
    os.link(here / "a", here / "b")
    (here / "a").unlink()
    (here / "d").rmdir()
    (here / "s").symlink_to("b")
    os.setxattr(here / "b", "user.x", b"1", os.XATTR_CREATE)
    yield
    assert sorted(os.listdir(there)) == ["b", "s"]
    assert (there / "s").stat().st_nlink == 1


def append(here: Path, there: Path) -> Iterator[None]:
    fd = os.open(here / "f", os.O_CREAT | os.O_WRONLY | os.O_APPEND)
    os.write(fd, b"1")
    yield
    os.write(fd, b"2")
    os.fsync(fd)
    os.write(fd, b"3")
    yield
    os.close(fd)
    assert (there / "f").read_bytes() == b"123"


def append_packed(here: Path, there: Path) -> Iterator[None]:
    fd = os.open(here / "f", os.O_CREAT | os.O_RDWR | os.O_APPEND | os.O_SYNC)
    yield
    os.write(fd, PACKED)
    yield
    os.close(fd)
    assert (there / "f").read_bytes() == PACKED


def write_large(here: Path, there: Path) -> Iterator[None]:
    fd = os.open(here / "f", os.O_CREAT | os.O_RDWR)
    yield
    os.write(fd, LARGE)
    os.pwrite(fd, SMALL, 0)
    os.utime(fd, (1, 2))
    os.close(fd)
    yield
    assert (there / "f").read_bytes() == SMALL + LARGE[len(SMALL) :]
    assert (there / "f").stat().st_mtime == 2


def truncate(here: Path, there: Path) -> Iterator[None]:
    fd = os.open(here / "f", os.O_CREAT | os.O_RDWR)
    os.write(fd, PACKED)
    yield
    os.ftruncate(fd, 10)
    os.pwrite(fd, b"x", 20)
    yield
    os.close(fd)
    assert (there / "f").read_bytes() == PACKED[:10] + bytes(10) + b"x"


def tmpfile(here: Path, there: Path) -> Iterator[None]:
    require("fuse-tmpfile")
    yield
    fd = os.open(here, os.O_TMPFILE | os.O_RDWR)
    yield
    os.write(fd, SMALL)
    os.link(f"/proc/self/fd/{fd}", here / "f", src_dir_fd=fd, follow_symlinks=True)
    os.close(fd)
    assert (there / "f").read_bytes() == SMALL


def lock(here: Path, there: Path) -> Iterator[None]:
    fd = os.open(here / "f", os.O_CREAT | os.O_RDWR)
    yield
    fcntl.flock(fd, fcntl.LOCK_EX)
    yield
    with (there / "f").open() as other:
        with pytest.raises(OSError, check=lambda error: error.errno == errno.EAGAIN):
            fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
        os.close(fd)
        fcntl.flock(other, fcntl.LOCK_EX)


def close_locked(here: Path, there: Path) -> Iterator[None]:
    fd = os.open(here / "f", os.O_CREAT | os.O_RDWR)
    fcntl.flock(fd, fcntl.LOCK_EX)
    os.write(fd, SMALL)
    with (there / "f").open("rb") as other:
        yield
        os.close(fd)
        fcntl.flock(other, fcntl.LOCK_EX)
        yield
        assert other.read() == SMALL


CASES: Final[tuple[Case, ...]] = (
    *(create, mkdir, exchange_names, link_and_remove, tmpfile),
    *(append, append_packed, write_large, truncate, lock, close_locked),
)


_RUNS: Final = itertools.count()  # several tests may share a mount


def die_at_steps(mount: Mortal, case: Case, steps: Iterator[int], *, twice: bool, below: str = "") -> None:
    """Run a case once for each of `steps`, and kill the worker at that step. Stop when the case ends before the step.

    With `twice`, the successor is killed too. The case runs below the directory `below`.
    """
    for deaths, step in enumerate(steps):
        name = Path(below, f"{mount.name}-{case.__name__}-{step}-{next(_RUNS)}")
        mount.wait_until_serving()
        (mount.path / name).mkdir()
        calls = case(mount.path / name, mount.cluster.mountpoint / name)
        next(calls)
        mount.die_after(step, 1 + step % 7 if twice else 0)
        try:
            next(calls)
            # The worker finishes the steps after the last reply before it answers this call.
            os.statvfs(mount.path / below)
        finally:
            has_died = mount.cancel_deaths()
        next(calls, None)
        if not has_died:
            assert step > 4, "the case has too few steps to test anything"
            assert deaths, "the case ended before its first death"
            return


def batch(here: Path, there: Path) -> Iterator[None]:
    yield
    (here / "a").write_bytes(SMALL)
    (here / "b").write_bytes(PACKED)
    assert {path.name: path.read_bytes() for path in there.iterdir()} == {"a": SMALL, "b": PACKED}
    yield
    assert sorted(os.listdir(here)) == ["a", "b"]


def refused_batch(here: Path, there: Path) -> Iterator[None]:
    """Write a batch that is refused. One of its files stays open, and a rename and another batch follow it."""
    yield
    (here / "a").write_bytes(PACKED)
    with (here / REFUSED).open("wb", buffering=0) as file:
        (here / "a").rename(here / "b")
        (here / "a").write_bytes(SMALL)
        file.write(PACKED[1:])
    yield
    assert {path.name: path.read_bytes() for path in there.iterdir()} == {"a": SMALL, "b": PACKED, REFUSED: PACKED[1:]}
