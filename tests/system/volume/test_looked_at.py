"""Random changes on one of several mounts, each checked immediately on another mount.

slow_steps.py delays every step of a mount that another mount must wait for. The checks never wait: the effect of a call must be
visible everywhere when it returns.
"""

from __future__ import annotations

import contextlib
import os
import random
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import pytest

from keelfs.metaserver.session.endings import IGNORES_INVALIDATIONS
from tests.kit.budget import Budget
from tests.kit.real.cluster import Cluster
from tests.kit.syscalls import copy_file_range
from tests.kit.waiting import wait_for
from tests.system.volume import slow_steps

pytestmark = pytest.mark.full

SIZES: Final = (1, 100, 5000, 200_000)
WORKERS: Final = 8  # each spends most of its time in the delays


class Tree:
    """A model of a directory tree, which maps each path to the file's bytes, or to None for a directory."""

    def __init__(self, seed: int, mounts: list[Path]) -> None:
        self.random = random.Random(seed)
        self.name = Path(tempfile.mkdtemp(prefix=f"tree{seed}-", dir=mounts[0])).name
        self.mounts = mounts
        self.mount = mounts[0]  # the mount that currently makes the changes
        self.contents: dict[str, bytes | None] = {"": None}
        self.name_count = 0
        self.observer = mounts[0]  # the mount on which the next change is checked
        self.reader: int | None = None  # the observer's descriptor, through which it read the file before the change
        self.open_files = contextlib.ExitStack()  # closed after each check

    def at(self, mount: Path, path: str) -> Path:
        return mount / self.name / path

    def here(self, path: str) -> Path:
        return self.at(self.mount, path)

    def new_path(self) -> str:
        self.name_count += 1
        parent = self.random.choice([path for path, content in self.contents.items() if content is None])
        return f"{parent}/n{self.name_count}".lstrip("/")

    def file(self) -> str:
        """Return the path of a random file. Create a file if there is none."""
        files = [path for path, content in self.contents.items() if content is not None]
        return self.random.choice(files) if files else self.create()[0]

    def watched_file(self) -> str:
        """Return the path of a random file. Half of the time, first open it on the observer and load it into the page cache."""
        path = self.file()
        if self.random.random() < 0.5:
            self.reader = self.open(self.at(self.observer, path), os.O_RDONLY)
            self.check_open_file(path, "before a change")
        return path

    def open(self, path: Path, flags: int) -> int:
        fd = os.open(path, flags)
        self.open_files.callback(os.close, fd)
        return fd

    def put(self, path: str, offset: int, data: bytes) -> list[str]:
        content = self.contents[path] or b""
        self.contents[path] = content[:offset] + data + content[offset + len(data) :]
        return [path]

    def below(self, path: str) -> list[str]:
        return [other for other in self.contents if other == path or other.startswith(path + "/")]

    # Each change returns the paths that it affects.

    def create(self) -> list[str]:
        path = self.new_path()
        self.here(path).touch(exist_ok=False)
        self.contents[path] = b""
        return [path]

    def mkdir(self) -> list[str]:
        path = self.new_path()
        self.here(path).mkdir()
        self.contents[path] = None
        return [path]

    def write(self) -> list[str]:
        path, data = self.watched_file(), self.random.randbytes(self.random.choice(SIZES))
        self.here(path).write_bytes(data)
        self.contents[path] = data
        return [path]

    def append(self) -> list[str]:
        path, data = self.watched_file(), self.random.randbytes(self.random.choice(SIZES))
        with self.here(path).open("ab") as file:
            file.write(data)
        self.contents[path] = (self.contents[path] or b"") + data
        return [path]

    def truncate(self) -> list[str]:
        path = self.watched_file()
        content = self.contents[path] or b""
        size = self.random.randrange(len(content) + 100)
        os.truncate(self.here(path), size)
        self.contents[path] = content[:size].ljust(size, b"\0")
        return [path]

    def write_and_sync(self) -> list[str]:
        """Write and sync a file, and leave it open during the check, as the next three changes also do."""
        path, data = self.watched_file(), self.random.randbytes(self.random.choice(SIZES))
        flags = self.random.choice((0, os.O_SYNC, os.O_DSYNC, os.O_SYNC | os.O_APPEND))
        fd, size = self.open(self.here(path), os.O_WRONLY | flags), len(self.contents[path] or b"")
        offset = size if flags & os.O_APPEND else self.random.randint(0, size)
        os.pwrite(fd, data, offset)
        if not flags:
            os.fsync(fd)
        return self.put(path, offset, data)

    def open_truncated(self) -> list[str]:
        path = self.watched_file()
        self.open(self.here(path), os.O_WRONLY | os.O_TRUNC)
        self.contents[path] = b""
        return [path]

    def allocate(self) -> list[str]:
        path = self.watched_file()
        size = len(self.contents[path] or b"")
        os.posix_fallocate(self.open(self.here(path), os.O_WRONLY), size, 100)
        return self.put(path, size, bytes(100))

    def copy(self) -> list[str]:
        source, path = self.file(), self.watched_file()
        data = self.contents[source]
        if source == path or not data:
            return [path]
        count = copy_file_range(self.open(self.here(source), os.O_RDONLY), self.open(self.here(path), os.O_WRONLY), len(data))
        return self.put(path, 0, data[:count])

    def unlink(self) -> list[str]:
        """Unlink an open file, and then write and read it."""
        path = self.file()
        with self.here(path).open("r+b") as file:
            self.here(path).unlink()
            file.write(b"gone")
            file.seek(0)
            assert file.read(4) == b"gone"
        del self.contents[path]
        return [path]

    def rename(self) -> list[str]:
        old, new = self.random.choice(list(self.contents)), self.new_path()
        if not old or new.startswith(old + "/"):
            return []
        self.here(old).rename(self.here(new))
        for path in self.below(old):
            self.contents[new + path.removeprefix(old)] = self.contents.pop(path)
        return [old, new]

    def rmdir(self) -> list[str]:
        empty = [path for path, content in self.contents.items() if path and content is None and len(self.below(path)) == 1]
        if not empty:
            return []
        path = self.random.choice(empty)
        self.here(path).rmdir()
        del self.contents[path]
        return [path]

    def step(self) -> None:
        """Make one random change, and check it on a random mount."""
        if self.random.random() < 0.2:
            self.mount = self.random.choice(self.mounts)
        change = self.random.choice(CHANGES)
        self.observer, self.reader = self.random.choice(self.mounts), None
        with self.open_files:
            affected = change(self)
            when = f"after {change.__name__} {affected} at {self.mount.name}"
            if self.reader is not None:
                self.check_open_file(affected[0], when)
            parents = [parent for path in affected if (parent := path.rpartition("/")[0]) in self.contents]
            others = self.random.sample(sorted(self.contents), min(2, len(self.contents)))
            for path in [*affected, *parents, *others]:
                self.check(self.observer, path, when)

    def check_open_file(self, path: str, when: str) -> None:
        """Check the file's contents through the observer's open descriptor.

        Reads within the file come first: a read past the end requests the size, which waits until stale pages are dropped.
        """
        assert self.reader is not None
        content, context = self.contents[path] or b"", f"{path!r}, open at {self.observer.name}, {when}"
        for size in (1, len(content), len(content) + 1):
            assert os.pread(self.reader, size, 0) == content[:size], context
        assert os.fstat(self.reader).st_size == len(content), context

    def check(self, mount: Path, path: str, when: str = "") -> None:
        full_path, context = self.at(mount, path), f"{path!r} at {mount.name} {when}"
        content = self.contents.get(path)
        if path not in self.contents:
            assert not os.path.lexists(full_path), context
        elif content is not None:
            assert full_path.stat().st_size == len(content), context
            assert full_path.read_bytes() == content, context
        else:
            start = f"{path}/".lstrip("/")
            names = {other.removeprefix(start) for other in self.contents if other and other.startswith(start)}
            expected = {name: self.contents[start + name] for name in names if "/" not in name}
            assert set(os.listdir(full_path)) == set(expected), context
            assert full_path.stat().st_nlink == 2 + list(expected.values()).count(None), context


CHANGES: Final = (
    *(Tree.create, Tree.mkdir, Tree.write) * 3,
    *(Tree.append, Tree.truncate, Tree.unlink, Tree.rename, Tree.rename, Tree.rmdir),
    *(Tree.write_and_sync, Tree.write_and_sync, Tree.open_truncated, Tree.allocate, Tree.copy),
)


@pytest.fixture(scope="module")
def mounts(module_home: Path) -> Iterator[list[Path]]:
    with Cluster(module_home) as cluster:
        cluster.start()
        cluster.mount_prefix = (sys.executable, str(Path(slow_steps.__file__)))
        yield [cluster.mount(name) for name in ("one", "two", "three")]


def change_and_check(mounts: list[Path], seed: int, steps: int) -> None:
    tree = Tree(seed, mounts)
    for _ in range(steps):
        tree.step()
    for mount in mounts:
        for path in tree.contents:
            tree.check(mount, path, "in the end")


@pytest.mark.budget(full_s=15)
def test_every_change_is_immediately_visible_on_another_mount(mounts: list[Path], budget: Budget) -> None:
    """Only one worker runs, because concurrent changes make the kernel repeat lookups, which could hide a stale entry."""
    for seed in budget.seeds():
        change_and_check(mounts, seed, 100)


def test_concurrent_changes_are_immediately_visible_on_other_mounts(mounts: list[Path], budget: Budget) -> None:
    with ThreadPoolExecutor(WORKERS) as workers:
        for seed in budget.seeds():
            worker_seeds = range(seed * WORKERS, (seed + 1) * WORKERS)
            list(workers.map(lambda worker_seed: change_and_check(mounts, worker_seed, 50), worker_seeds))


def test_a_directory_looked_up_during_its_mkdir_stays_coherent(mounts: list[Path]) -> None:
    """The creating mount must not assume that no other mount knows the new directory."""
    first, second, third = mounts
    with ThreadPoolExecutor(2) as pool:
        for number in range(30):
            directory = f"found{number}"
            os.listdir(third)  # caches the parent, so its invalidation delays the reply to `mkdir`
            lookups = [pool.submit(wait_for, (mount / directory).exists, "the directory") for mount in (second, third)]
            (first / directory).mkdir()
            for name in ("first", "second"):
                (first / directory / name).touch()
                assert (second / directory / name).exists()
            for lookup in lookups:
                lookup.result()


def test_concurrent_writes_to_one_page_from_several_mounts_do_not_deadlock(mounts: list[Path]) -> None:
    """A deadlock would last until the leader closes a mount's stream."""

    def change(mount: Path) -> None:
        with open(os.open(mount / "page", os.O_CREAT | os.O_RDWR | os.O_SYNC), "r+b", buffering=0) as file:
            for turn in range(15):
                os.pwrite(file.fileno(), b"x", turn)
                os.pread(file.fileno(), 100, 0)
                file.truncate(50 + turn)

    with ThreadPoolExecutor(2 * len(mounts)) as programs:
        list(programs.map(change, mounts * 2))
    for mount in mounts:
        assert (mount / "page").read_bytes() == (b"x" * 15).ljust(64, b"\0")
        assert IGNORES_INVALIDATIONS.detail not in mount.with_suffix(".log").read_text()
