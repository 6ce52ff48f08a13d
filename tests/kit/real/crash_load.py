"""The load of the crash tests: threads that work on a mount and log every call before and after it (crash_model.py).

    python -m tests.kit.real.crash_load FOLDER JOURNALS SEED THREADS

Each thread has its own folder, so its journal alone determines what must be there. A thread stops at the first call that fails
or returns wrong bytes. The process exits on SIGTERM, with 0 if nothing failed.
"""

from __future__ import annotations

import json
import os
import random
import signal
import stat
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.kit.real.crash_model import Node, Tree, content

_SIZES = (0, 1, 100, 1000, 4000, 4096, 4097, 20_000, 65_536, 70_001, 300_000, 1_200_000)
_SIZE_WEIGHTS = (2, 4, 8, 8, 6, 4, 4, 6, 3, 3, 2, 1)


class WrongBytes(Exception):
    """A read returned other data than was written."""


class Worker:
    """One thread of the load. It checks `stop` between scenarios."""

    def __init__(self, folder: Path, journal: Path, seed: str, stop: threading.Event) -> None:
        self._folder = folder
        self._journal = os.open(journal, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
        self._seed = seed
        self._rng = random.Random(seed)
        self._stop = stop
        self._tree = Tree()
        self._last_number = 0
        self.failed = False

    def run(self) -> None:
        """Work until told to stop, or until something fails."""
        try:
            while not self._stop.is_set():
                self._rng.choices(_SCENARIOS, _WEIGHTS)[0](self)
        except OSError as error:
            self._record({"errno": error.errno})
            self.failed = True
        except WrongBytes as error:
            self._record({"wrong": str(error)})
            self.failed = True
        finally:
            os.close(self._journal)

    # calls

    def _record(self, record: dict[str, Any]) -> None:
        os.write(self._journal, json.dumps(record).encode() + b"\n")

    @contextmanager
    def _call(self, op: str, **arguments: Any) -> Iterator[None]:
        call = {"op": op, **arguments}
        self._record(call)
        yield
        self._record({"ok": 1})
        self._tree.apply(call)

    def _full_path(self, path: str) -> str:
        return f"{self._folder}/{path}"

    def _next_number(self) -> int:
        self._last_number += 1
        return self._last_number

    def _create(self, path: str, mode: int = 0o644) -> int:
        with self._call("create", path=path, mode=mode, fd=(handle := self._next_number())):
            fd = os.open(self._full_path(path), os.O_RDWR | os.O_CREAT | os.O_EXCL, mode)
        self._fds = {handle: fd}
        return handle

    def _open(self, path: str, flags: int = os.O_RDWR) -> int:
        with self._call("open", path=path, fd=(handle := self._next_number())):
            fd = os.open(self._full_path(path), flags)
        self._fds = {handle: fd}
        return handle

    def _write(self, handle: int, offset: int | None = None, *, append: bool = False) -> None:
        """One write of a random size: at an offset, or at the end."""
        size = self._rng.choices(_SIZES, _SIZE_WEIGHTS)[0]
        if offset is None:
            offset = len(self._tree.open_files[handle].now())
        tag = f"{self._seed}:{self._next_number()}"
        data, fd = content(tag, size), self._fds[handle]
        with self._call("write", fd=handle, at=offset, size=size, tag=tag):
            bytes_written = os.write(fd, data) if append else os.pwrite(fd, data, offset)
        if bytes_written != size:
            raise WrongBytes(f"a write of {size} bytes took {bytes_written}")

    def _sync(self, handle: int) -> None:
        with self._call("sync", fd=handle):
            os.fsync(self._fds[handle])

    def _close(self, handle: int) -> None:
        with self._call("close", fd=handle):
            os.close(self._fds.pop(handle))

    # choices

    def _random_path(self, kind: int) -> str | None:
        paths = [path for path, node in self._tree.walk() if node.kind == kind]
        return self._rng.choice(paths) if paths else None

    def _new_path(self) -> str:
        folders = ["", *(path for path, node in self._tree.walk() if node.kind == stat.S_IFDIR and path.count("/") < 3)]
        folder = self._rng.choice(folders)
        name = f"n{self._next_number()}"
        return f"{folder}/{name}" if folder else name

    # scenarios

    def create_and_close(self) -> None:
        handle = self._create(self._new_path(), self._rng.choice((0o644, 0o600, 0o751)))
        if self._rng.random() < 0.7:
            self._write(handle)
        self._close(handle)

    def create_and_sync(self) -> None:
        handle = self._create(self._new_path())
        for _ in range(self._rng.randint(1, 4)):
            self._write(handle)
            if self._rng.random() < 0.5:
                self._sync(handle)
        self._close(handle)

    def append(self) -> None:
        if (path := self._random_path(stat.S_IFREG)) is not None:
            handle = self._open(path, os.O_WRONLY | os.O_APPEND)
            self._write(handle, append=True)
            self._sync(handle)
            self._close(handle)

    def overwrite(self) -> None:
        if (path := self._random_path(stat.S_IFREG)) is not None:
            handle = self._open(path)
            size = len(self._tree.open_files[handle].now())
            self._write(handle, self._rng.randint(0, size + 5000))
            if self._rng.random() < 0.5:
                self._sync(handle)
            self._close(handle)

    def unlink_open(self) -> None:
        """Check that an open, unlinked file stays readable and writable, whatever happens to the server meanwhile."""
        handle = self._create(path := self._new_path())
        self._write(handle)
        if self._rng.random() < 0.5:
            self._sync(handle)
        with self._call("unlink", path=path):
            os.unlink(self._full_path(path))
        self._write(handle)
        self._sync(handle)
        expected = self._tree.open_files[handle].now()
        if os.pread(self._fds[handle], len(expected) + 1, 0) != expected:
            raise WrongBytes(f"{path}, which has lost its name")
        self._close(handle)

    def mkdir(self) -> None:
        with self._call("mkdir", path=(path := self._new_path()), mode=0o755):
            os.mkdir(self._full_path(path), 0o755)

    def rmdir(self) -> None:
        empty = [path for path, node in self._tree.walk() if node.kind == stat.S_IFDIR and not node.children]
        if empty:
            with self._call("rmdir", path=(path := self._rng.choice(empty))):
                os.rmdir(self._full_path(path))

    def unlink(self) -> None:
        if (path := self._random_path(stat.S_IFREG)) is not None:
            with self._call("unlink", path=path):
                os.unlink(self._full_path(path))

    def rename(self) -> None:
        if (path := self._random_path(stat.S_IFREG)) is not None:
            target = self._random_path(stat.S_IFREG) if self._rng.random() < 0.3 else self._new_path()
            if target is not None and self._tree.find(path) is not self._existing(target):
                with self._call("rename", path=path, to=target):
                    os.rename(self._full_path(path), self._full_path(target))

    def rename_directory(self) -> None:
        if (path := self._random_path(stat.S_IFDIR)) is not None:
            target = self._new_path()
            if not target.startswith(f"{path}/"):
                with self._call("rename", path=path, to=target):
                    os.rename(self._full_path(path), self._full_path(target))

    def _existing(self, path: str) -> Node | None:
        folder, name = self._tree.parent(path)
        return folder.children.get(name)

    def link(self) -> None:
        if (path := self._random_path(stat.S_IFREG)) is not None:
            with self._call("link", path=path, to=(target := self._new_path())):
                os.link(self._full_path(path), self._full_path(target))

    def symlink(self) -> None:
        with self._call("symlink", path=(path := self._new_path()), to=(target := f"to/{self._next_number()}")):
            os.symlink(target, self._full_path(path))

    def chmod(self) -> None:
        if (path := self._random_path(self._rng.choice((stat.S_IFREG, stat.S_IFDIR)))) is not None:
            mode = self._rng.choice((0o644, 0o700, 0o755, 0o711))
            with self._call("chmod", path=path, mode=mode):
                os.chmod(self._full_path(path), mode)

    def utime(self) -> None:
        if (path := self._random_path(stat.S_IFREG)) is not None:
            when_ns = self._rng.randrange(10**18)
            with self._call("utime", path=path, mtime_ns=when_ns):
                os.utime(self._full_path(path), ns=(when_ns, when_ns))

    def truncate(self) -> None:
        if (path := self._random_path(stat.S_IFREG)) is not None:
            size = self._rng.choice((0, 10, 4096, 5000, 100_000))
            with self._call("truncate", path=path, size=size):
                os.truncate(self._full_path(path), size)

    def read(self) -> None:
        if (path := self._random_path(stat.S_IFREG)) is not None:
            expected = self._tree.find(path).now()
            with open(self._full_path(path), "rb", buffering=0) as file:
                if file.read(len(expected) + 1) != expected:
                    raise WrongBytes(f"{path} is not what was written")

    def list(self) -> None:
        path = self._random_path(stat.S_IFDIR) or ""
        if sorted(os.listdir(self._full_path(path))) != sorted(self._tree.find(path).children):
            raise WrongBytes(f"the listing of {path!r}")


_MIX: tuple[tuple[Callable[[Worker], None], int], ...] = (
    (Worker.create_and_close, 12),
    (Worker.create_and_sync, 10),
    (Worker.append, 6),
    (Worker.overwrite, 5),
    (Worker.unlink_open, 3),
    (Worker.mkdir, 5),
    (Worker.rmdir, 2),
    (Worker.unlink, 7),
    (Worker.rename, 6),
    (Worker.rename_directory, 2),
    (Worker.link, 3),
    (Worker.symlink, 3),
    (Worker.chmod, 3),
    (Worker.utime, 3),
    (Worker.truncate, 3),
    (Worker.read, 5),
    (Worker.list, 3),
)
_SCENARIOS = [scenario for scenario, _ in _MIX]
_WEIGHTS = [weight for _, weight in _MIX]


def main(folder: Path, journals: Path, seed: str, threads: int) -> int:
    """Run the threads; see the module's docstring."""
    stop = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    workers = []
    for number in range(threads):
        thread_folder = folder / f"t{number}"
        thread_folder.mkdir()
        workers.append(Worker(thread_folder, journals / f"t{number}", f"{seed}/{number}", stop))
    worker_threads = [threading.Thread(target=worker.run) for worker in workers]
    for thread in worker_threads:
        thread.start()
    for thread in worker_threads:
        thread.join()
    return 1 if any(worker.failed for worker in workers) else 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), Path(sys.argv[2]), sys.argv[3], int(sys.argv[4])))
