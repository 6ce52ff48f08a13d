"""Generates random changes of a directory and reads its state, for the checker in checkers/trees.py."""

from __future__ import annotations

import contextlib
import errno
import os
import random
import re
import stat
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from jepsen.checkers import trees
from jepsen.workloads.workload import Completion, Recorder

_FILES: Final = ("a", "b", "c", "s/a", "s/b", "t/a")
_DIRECTORIES: Final = ("s", "t")
_SIZES: Final = (1, 100, 5_000, 60_000)  # both inline data and objects
_MODES: Final = (0o600, 0o640, 0o644, 0o755)
_LETTERS: Final = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ"
_BASE_MTIME_S: Final = 10**9
_MARK: Final = "user.mark"
_RUNS: Final = re.compile(rb"(.)\1*", re.DOTALL)
_GONE: Final = (errno.ENOENT, errno.ENOTDIR)
#: These errors imply an unexpected directory state. No other process changes it, so the checker treats them as violations.
_REFUSALS: Final = (*_GONE, errno.EEXIST, errno.ENOTEMPTY, errno.EISDIR)


def mounts(root: Path) -> dict[int, Path]:
    """Return the path of the directory `root` on every mount, by client number."""
    mountpoints = root.parent.parent
    return {int(name.removeprefix("client")): mountpoints / name / root.name for name in sorted(os.listdir(mountpoints))}


class Place:
    """A program's work area on one mount: its own directory, or the names with its prefix in a shared directory."""

    def __init__(self, root: Path, key: str, *, shared: str = "", keeps_open: bool = False) -> None:
        """Use the directory `shared` if it is given, and otherwise the directory `key`.

        With `keeps_open`, files stay open from a `look` until `close`, and later looks also read through these descriptors.
        """
        self._keeps_open = keeps_open
        self._open: dict[int, tuple[int, int]] = {}  # inode -> descriptor, size at the last look
        self._root = root
        self._top = root / (shared or key)
        self._prefix = f"{key}." if shared else ""

    def path(self, name: str) -> Path:
        """Return the full path of `name`, or of the directory itself for ""."""
        return self._top / f"{self._prefix}{name}" if name else self._top

    def look(self, names: list[str]) -> list[Any]:
        """Read the entries `names` in order, and then list the tree. Return [all paths, {name: entry}]. Raises OSError."""
        # These reads come first and stay within the old size, so the kernel answers them from its pages if it has any.
        cached = {ino: os.pread(fd, size, 0) for ino, (fd, size) in self._open.items()}
        entries = {name: self._entry(self.path(name), cached) for name in names}
        paths = sorted(self._list_paths())
        if not paths:
            self.require_mount()
        return [paths, entries]

    def close(self) -> None:
        """Close the files that `look` has left open."""
        while self._open:
            with contextlib.suppress(OSError):  # the mount may have died
                os.close(self._open.popitem()[1][0])

    def require_mount(self) -> None:
        """Raises ENOTCONN if names are missing because nothing is mounted."""
        if not self._root.exists():
            raise OSError(errno.ENOTCONN, "nothing is mounted")

    def _list_paths(self) -> list[str]:
        paths: list[str] = []
        if not self._prefix:
            try:
                os.listdir(self._top)
            except FileNotFoundError:
                return []
            paths.append("")
        for folder, directories, files in os.walk(self._top, onerror=_fail):
            relative = os.path.relpath(folder, self._top)
            names = [os.path.normpath(os.path.join(relative, name)) for name in (*directories, *files)]
            if self._prefix and relative == ".":
                directories[:] = [name for name in directories if name.startswith(self._prefix)]
            paths += [name.removeprefix(self._prefix) for name in names if name.startswith(self._prefix)]
        return paths

    def _entry(self, path: Path, cached: dict[int, bytes]) -> list[Any] | None:
        """Return [mode, mtime, mark, runs] for a path, or None if it does not exist.

        `cached` has the data read through open descriptors, by inode. If that data or any reported size disagrees with a fresh
        read, an extra run describes the mismatch, so that the checker fails.
        """
        try:
            attributes = os.stat(path)
            if stat.S_ISDIR(attributes.st_mode):
                return [attributes.st_mode, None, _mark(path), []]
            fd, former_size = self._open.get(attributes.st_ino, (None, 0))
            sizes = {attributes.st_size} if fd is None else {attributes.st_size, os.fstat(fd).st_size}
            with open(path, "rb", buffering=0) as file:
                sizes.add(os.fstat(file.fileno()).st_size)
                data = file.readall()
                if self._keeps_open:
                    self._open[attributes.st_ino] = (os.dup(file.fileno()) if fd is None else fd, len(data))
        except OSError as error:
            if error.errno in _GONE:
                return None
            raise
        runs = _runs(data)
        runs += [[f"but a size of {size}", 0] for size in sorted(sizes - {len(data)})]
        if (cached_data := cached.get(attributes.st_ino, b"")) != data[:former_size]:
            runs.append([f"but {_runs(cached_data)} through an open descriptor", 0])
        return [attributes.st_mode, int(attributes.st_mtime), _mark(path), runs]


def _runs(data: bytes) -> list[list[Any]]:
    """Each run of equal bytes, as its letter and its length."""
    return [[run[1].decode("latin-1"), len(run[0])] for run in _RUNS.finditer(data)]


def _fail(error: OSError) -> None:
    raise error


def _mark(path: Path) -> str | None:
    with contextlib.suppress(OSError):
        return os.getxattr(path, _MARK).decode()
    return None


class Program:
    """A generator of random valid changes. Each is one system call, which may need an open first."""

    def __init__(self, key: str, rng: random.Random) -> None:
        self.key = key
        self.tree: trees.Tree = {}
        self.count = 0
        self._rng = rng

    def change(self, recorder: Recorder, place: Place, op: str, *value: Any) -> Completion:
        """Apply a change to the model and to the mount, and record it. Unless it is `ok`, stop using this directory."""

        def call() -> None:
            try:
                _CALLS[op](place, *value)
            except OSError as error:
                if error.errno in _REFUSALS:
                    place.require_mount()
                raise

        self.count += 1
        self.tree = trees.after(self.tree, op, list(value))[-1]
        return recorder.invoke(op, self.key, list(value), call, _REFUSALS)

    def next(self) -> tuple[str, list[Any]]:
        """Choose the next change, and return its operation and arguments."""
        rng, tree = self._rng, self.tree
        files = [name for name, entry in tree.items() if name and not entry.is_directory]
        directories = [name for name, entry in tree.items() if name and entry.is_directory]
        free = [name for name in _FILES if name not in tree and ("/" not in name or name[0] in directories)]
        missing = [name for name in _DIRECTORIES if name not in tree]
        if missing and rng.random() < 0.1:
            return "mkdir", [rng.choice(missing)]
        if directories and rng.random() < 0.1:
            return self._directory_change(rng.choice(directories), missing)
        if free and (not files or rng.random() < 0.25):
            contents = [_LETTERS[self.count % len(_LETTERS)], rng.choice(_SIZES)]
            return ("put", [rng.choice(free), *contents]) if rng.random() < 0.7 else ("create", [rng.choice(free)])
        file = rng.choice(files)
        if rng.random() < 0.4:
            return self._name_change(file, [name for name in (*free, *files) if name != file])
        return self._file_change(file)

    def _directory_change(self, name: str, missing: list[str]) -> tuple[str, list[Any]]:
        if not any(other.startswith(f"{name}/") for other in self.tree):
            return "rmdir", [name]
        return ("rename", [name, missing[0]]) if missing else ("mode", [name, self._rng.choice((0o700, 0o755))])

    def _name_change(self, file: str, others: list[str]) -> tuple[str, list[Any]]:
        return ("rename", [file, self._rng.choice(others)]) if others and self._rng.random() < 0.6 else ("unlink", [file])

    def _file_change(self, file: str) -> tuple[str, list[Any]]:
        rng = self._rng
        op = rng.choice(("write", "write", "append", "truncate", "mode", "touch", "mark"))
        letter = _LETTERS[self.count % len(_LETTERS)]
        values: dict[str, list[Any]] = {
            "write": [letter, rng.choice(_SIZES)],
            "append": [letter, rng.choice(_SIZES[:3])],
            "truncate": [rng.randint(0, self.tree[file].size + 10)],
            "mode": [rng.choice(_MODES)],
            "touch": [_BASE_MTIME_S + self.count],
            "mark": [str(self.count)],
        }
        return op, [file, *values[op]]


def _put(path: Path, flags: int, letter: str = "", count: int = 0) -> None:
    fd = os.open(path, os.O_WRONLY | flags, 0o644)
    try:
        if count and os.write(fd, letter.encode() * count) != count:
            raise OSError(errno.EIO, "a short write")
    finally:
        os.close(fd)


def sync_path(path: Path) -> None:
    fd = os.open(path, os.O_RDONLY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


_CALLS: Final[dict[str, Callable[..., None]]] = {
    "mkdir": lambda place, name: os.mkdir(place.path(name), 0o755),
    "create": lambda place, name: _put(place.path(name), os.O_CREAT | os.O_EXCL),
    "put": lambda place, name, letter, count: _put(place.path(name), os.O_CREAT | os.O_EXCL, letter, count),
    "unlink": lambda place, name: os.unlink(place.path(name)),
    "rmdir": lambda place, name: os.rmdir(place.path(name)),
    "rename": lambda place, name, new: os.rename(place.path(name), place.path(new)),
    "write": lambda place, name, letter, count: _put(place.path(name), os.O_TRUNC, letter, count),
    "append": lambda place, name, letter, count: _put(place.path(name), os.O_APPEND, letter, count),
    "truncate": lambda place, name, size: os.truncate(place.path(name), size),
    "mode": lambda place, name, mode: os.chmod(place.path(name), mode),
    "touch": lambda place, name, at: os.utime(place.path(name), (at, at)),
    "mark": lambda place, name, mark: os.setxattr(place.path(name), _MARK, mark.encode()),
    trees.SYNC: lambda place, name: sync_path(place.path(name)),
}
