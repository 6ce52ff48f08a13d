"""Random changes on one of several mounts, each looked at at once on another one.

The mounts are late with every step that the other one has to wait for (slow_steps.py). Nothing here waits: what a call has
done must show everywhere when it returns.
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
from tests.kit.waiting import wait_for
from tests.system.volume import slow_steps

pytestmark = pytest.mark.full

SIZES: Final = (1, 100, 5000, 200_000)
WORKERS: Final = 8  # each spends most of its time in the delays


class Tree:
    """What a directory should hold: paths below it, with the bytes of files and None for directories."""

    def __init__(self, seed: int, mounts: list[Path]) -> None:
        self.random = random.Random(seed)
        self.name = Path(tempfile.mkdtemp(prefix=f"tree{seed}-", dir=mounts[0])).name
        self.mounts = mounts
        self.mount = mounts[0]  # where changes are made for now
        self.known: dict[str, bytes | None] = {"": None}
        self.made = 0
        self.where = mounts[0]  # where the next change is looked at
        self.reader: int | None = None  # the file that is being changed, opened and read there before
        self.opened = contextlib.ExitStack()  # closed after the look

    def at(self, mount: Path, path: str) -> Path:
        return mount / self.name / path

    def here(self, path: str) -> Path:
        return self.at(self.mount, path)

    def new(self) -> str:
        self.made += 1
        parent = self.random.choice([path for path, content in self.known.items() if content is None])
        return f"{parent}/n{self.made}".lstrip("/")

    def file(self) -> str:
        """Any file, which is made if there is none."""
        files = [path for path, content in self.known.items() if content is not None]
        return self.random.choice(files) if files else self.create()[0]

    def watched(self) -> str:
        """Any file. Every other one is open, and in the page cache, where it will be looked at."""
        path = self.file()
        if self.random.random() < 0.5:
            self.reader = self.open(self.at(self.where, path), os.O_RDONLY)
            self.read_open(path, "before a change")
        return path

    def open(self, path: Path, flags: int) -> int:
        fd = os.open(path, flags)
        self.opened.callback(os.close, fd)
        return fd

    def put(self, path: str, offset: int, data: bytes) -> list[str]:
        content = self.known[path] or b""
        self.known[path] = content[:offset] + data + content[offset + len(data) :]
        return [path]

    def below(self, path: str) -> list[str]:
        return [one for one in self.known if one == path or one.startswith(path + "/")]

    # Each change returns the paths that it concerns.

    def create(self) -> list[str]:
        path = self.new()
        self.here(path).touch(exist_ok=False)
        self.known[path] = b""
        return [path]

    def mkdir(self) -> list[str]:
        path = self.new()
        self.here(path).mkdir()
        self.known[path] = None
        return [path]

    def write(self) -> list[str]:
        path, data = self.watched(), self.random.randbytes(self.random.choice(SIZES))
        self.here(path).write_bytes(data)
        self.known[path] = data
        return [path]

    def append(self) -> list[str]:
        path, data = self.watched(), self.random.randbytes(self.random.choice(SIZES))
        with self.here(path).open("ab") as file:
            file.write(data)
        self.known[path] = (self.known[path] or b"") + data
        return [path]

    def truncate(self) -> list[str]:
        path = self.watched()
        content = self.known[path] or b""
        size = self.random.randrange(len(content) + 100)
        os.truncate(self.here(path), size)
        self.known[path] = content[:size].ljust(size, b"\0")
        return [path]

    def write_and_sync(self) -> list[str]:
        """The file stays open, as after the following changes."""
        path, data = self.watched(), self.random.randbytes(self.random.choice(SIZES))
        flags = self.random.choice((0, os.O_SYNC, os.O_DSYNC, os.O_SYNC | os.O_APPEND))
        fd, size = self.open(self.here(path), os.O_WRONLY | flags), len(self.known[path] or b"")
        offset = size if flags & os.O_APPEND else self.random.randint(0, size)
        os.pwrite(fd, data, offset)
        if not flags:
            os.fsync(fd)
        return self.put(path, offset, data)

    def open_truncated(self) -> list[str]:
        path = self.watched()
        self.open(self.here(path), os.O_WRONLY | os.O_TRUNC)
        self.known[path] = b""
        return [path]

    def allocate(self) -> list[str]:
        path = self.watched()
        size = len(self.known[path] or b"")
        os.posix_fallocate(self.open(self.here(path), os.O_WRONLY), size, 100)
        return self.put(path, size, bytes(100))

    def copy(self) -> list[str]:
        source, path = self.file(), self.watched()
        data = self.known[source]
        if source == path or not data:
            return [path]
        count = os.copy_file_range(
            self.open(self.here(source), os.O_RDONLY), self.open(self.here(path), os.O_WRONLY), len(data)
        )
        return self.put(path, 0, data[:count])

    def unlink(self) -> list[str]:
        """While it is open, and it is used after that."""
        path = self.file()
        with self.here(path).open("r+b") as file:
            self.here(path).unlink()
            file.write(b"gone")
            file.seek(0)
            assert file.read(4) == b"gone"
        del self.known[path]
        return [path]

    def rename(self) -> list[str]:
        old, new = self.random.choice(list(self.known)), self.new()
        if not old or new.startswith(old + "/"):
            return []
        self.here(old).rename(self.here(new))
        for path in self.below(old):
            self.known[new + path.removeprefix(old)] = self.known.pop(path)
        return [old, new]

    def rmdir(self) -> list[str]:
        empty = [path for path, content in self.known.items() if path and content is None and len(self.below(path)) == 1]
        if not empty:
            return []
        path = self.random.choice(empty)
        self.here(path).rmdir()
        del self.known[path]
        return [path]

    def step(self) -> None:
        """One change, and a look at it."""
        if self.random.random() < 0.2:
            self.mount = self.random.choice(self.mounts)
        change = self.random.choice(CHANGES)
        self.where, self.reader = self.random.choice(self.mounts), None
        with self.opened:
            concerned = change(self)
            when = f"after {change.__name__} {concerned} at {self.mount.name}"
            if self.reader is not None:
                self.read_open(concerned[0], when)
            parents = [parent for path in concerned if (parent := path.rpartition("/")[0]) in self.known]
            others = self.random.sample(sorted(self.known), min(2, len(self.known)))
            for path in [*concerned, *parents, *others]:
                self.look(self.where, path, when)

    def read_open(self, path: str, when: str) -> None:
        """First a read within the file: one beyond its end asks for the size, and that waits until old pages are gone."""
        assert self.reader is not None
        content, about = self.known[path] or b"", f"{path!r}, open at {self.where.name}, {when}"
        for size in (1, len(content), len(content) + 1):
            assert os.pread(self.reader, size, 0) == content[:size], about
        assert os.fstat(self.reader).st_size == len(content), about

    def look(self, mount: Path, path: str, when: str = "") -> None:
        seen, about = self.at(mount, path), f"{path!r} at {mount.name} {when}"
        content = self.known.get(path)
        if path not in self.known:
            assert not os.path.lexists(seen), about
        elif content is not None:
            assert seen.stat().st_size == len(content), about
            assert seen.read_bytes() == content, about
        else:
            start = f"{path}/".lstrip("/")
            names = {one.removeprefix(start) for one in self.known if one and one.startswith(start)}
            expected = {one: self.known[start + one] for one in names if "/" not in one}
            assert set(os.listdir(seen)) == set(expected), about
            assert seen.stat().st_nlink == 2 + list(expected.values()).count(None), about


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


def change_and_look(mounts: list[Path], seed: int, steps: int) -> None:
    tree = Tree(seed, mounts)
    for _ in range(steps):
        tree.step()
    for mount in mounts:
        for path in tree.known:
            tree.look(mount, path, "in the end")


@pytest.mark.budget(full_s=15)
def test_every_change_shows_at_once_on_another_mount(mounts: list[Path], budget: Budget) -> None:
    """One worker, because the changes of others make the kernel look names up again, which could hide an old one."""
    for seed in budget.seeds():
        change_and_look(mounts, seed, 100)


def test_changes_of_several_programs_show_at_once(mounts: list[Path], budget: Budget) -> None:
    with ThreadPoolExecutor(WORKERS) as workers:
        for seed in budget.seeds():
            worker_seeds = range(seed * WORKERS, (seed + 1) * WORKERS)
            list(workers.map(lambda worker_seed: change_and_look(mounts, worker_seed, 50), worker_seeds))


def test_a_directory_that_is_found_while_it_is_made(mounts: list[Path]) -> None:
    """Its maker must not believe to be the only one that knows it."""
    one, two, three = mounts
    with ThreadPoolExecutor(2) as others:
        for number in range(30):
            made = f"found{number}"
            os.listdir(three)  # has it in its cache, and delays the answer to `mkdir`
            looks = [others.submit(wait_for, (mount / made).exists, "the directory") for mount in (two, three)]
            (one / made).mkdir()
            for name in ("first", "second"):
                (one / made / name).touch()
                assert (two / made / name).exists()
            for look in looks:
                look.result()


def test_mounts_that_change_one_page_at_the_same_time_do_not_wait_for_each_other(mounts: list[Path]) -> None:
    """A deadlock would last until the leader ends a mount's stream."""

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
