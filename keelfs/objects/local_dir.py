"""An object store in a directory (file://): one file per object, at the object's key.

Rules
 - An object is written to a temporary file in the same directory and then renamed, so it is complete when its name appears.
   When `put` returns, it is durable on any POSIX file system: its data, its name, and the names of the directories above it.
   Concurrent puts share the fsync of a directory.
 - No access leaves the root: keys are checked, and symbolic links on the path are refused.
 - "No such file" means that an object is missing only if the root is still the directory that was opened. If it is gone or has
   been replaced (an unmounted disk), all calls fail with a transient error, and nothing is created in its place.
 - Only the owner has access to files and directories, because they hold the contents of all users' files.

`_errors` translates OSError into the errors of object_store.py.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import secrets
import stat
import threading
from collections.abc import Iterable, Iterator, Sequence
from operator import itemgetter
from pathlib import Path
from typing import Final

from keelfs.base import libc
from keelfs.base.directory_syncs import DirectorySyncs, make_directory
from keelfs.objects.object_store import ObjectDenied, ObjectInfo, ObjectMissing, ObjectStoreError, ObjectStoreFull, probe
from keelfs.objects.store_urls import url_of

_AncestorState = list[tuple[int, int]]  # the inode and ctime of each ancestor of a directory

_TEMP_PREFIX: Final = ".tmp-"
_KEY: Final = re.compile(r"(?:(?!\.{1,2}(?:/|$))[A-Za-z0-9._=+@-]+/)*(?!\.{1,2}$)[A-Za-z0-9._=+@-]+", re.ASCII)
_KNOWN_DIRS_MAX: Final = 4096
_IOV_MAX: Final = 1024
_RWF_NOWAIT: Final = 8

_FULL: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
_DENIED: Final = frozenset({errno.EACCES, errno.EPERM, errno.EROFS, errno.ELOOP, errno.ENOTDIR})
_TRANSIENT: Final = frozenset(
    {errno.EINTR, errno.EAGAIN, errno.ETIMEDOUT, errno.ESTALE, errno.EMFILE, errno.ENFILE, errno.ENOMEM}
)


class _Vanished(ObjectStoreError):
    """There is no such file or directory."""


class LocalDir:
    """An object store in a local directory. Thread-safe."""

    def __init__(self, root: Path, *, create: bool = True) -> None:
        self._root = os.fspath(root)
        with _errors(f"open the object directory {self._root}"):
            if create:
                make_directory(self._root)
            self._identity = _identity(self._root)
        #: Directories whose path is known to contain no symbolic link, each with the state of its ancestors at their last sync.
        self._known_dirs: dict[str, _AncestorState | None] = {"": []}
        self._syncs = DirectorySyncs()
        self._dirs_lock = threading.Lock()

    @property
    def url(self) -> str:
        return url_of(self._root)

    def put(self, key: str, parts: Iterable[bytes | bytearray | memoryview]) -> None:
        buffers = list(parts)
        parent = _parent(_checked(key))
        for attempt in range(3):
            try:
                self._make_dirs(parent)
                with _errors(f"write {key} in {self._root}"):
                    self._write(key, parent, buffers)
                    self._sync_names(parent)
            except _Vanished as error:
                # The directory was emptied and removed in between (delete does that), or the root is gone.
                self._forget_dirs(parent)
                if attempt == 2:
                    raise ObjectStoreError(f"cannot write {key}: its directory keeps disappearing", transient=True) from error
                continue
            return

    def get(self, key: str, offset: int = 0, length: int | None = None) -> bytes:
        if length is not None and length < 0:
            raise ValueError(f"no such range: {length} bytes at {offset}")
        fd = self._open(key)
        try:
            with _errors(f"read {key} in {self._root}"):
                if offset < 0:  # from the end
                    offset = max(os.fstat(fd).st_size + offset, 0)
                if length is None:
                    length = max(os.fstat(fd).st_size - offset, 0)
                data = os.pread(fd, length, offset)
                if not data or len(data) == length:
                    return data
                return _read_rest(fd, data, offset, length)
        finally:
            os.close(fd)

    def size(self, key: str) -> int:
        fd = self._open(key)
        try:
            return os.fstat(fd).st_size
        finally:
            os.close(fd)

    def delete(self, keys: Iterable[str]) -> None:
        touched: set[str] = set()
        for key in keys:
            parent = _parent(_checked(key))
            if not self._check_dirs(parent):
                continue
            try:
                with _errors(f"delete {key} in {self._root}"):
                    os.unlink(f"{self._root}/{key}")
            except _Vanished:
                self._require_root()
            touched.add(parent)
        for directory in touched:
            self._remove_empty(directory)

    def list(self, prefix: str) -> Iterator[ObjectInfo]:
        return self.list_after(prefix, "")

    def list_after(self, prefix: str, after: str) -> Iterator[ObjectInfo]:
        if prefix.startswith("/") or ".." in prefix.split("/"):
            raise ValueError(f"not a prefix of keys: {prefix!r}")
        self._require_root()
        return self._walk("", prefix, after, unfinished=False)

    def unfinished(self, prefix: str) -> Iterator[ObjectInfo]:
        """List the temporary files of unfinished uploads (see Unfinished in object_store.py)."""
        self._require_root()
        return self._walk("", prefix, "", unfinished=True)

    def probe(self, reading: str = "") -> None:
        probe(self, reading)

    def close(self) -> None:
        """Do nothing: there is nothing to release."""

    # directories

    def _make_dirs(self, directory: str) -> None:
        """Create `directory` and its missing parents below the root. Raises _Vanished if one of them was removed meanwhile."""
        if directory in self._known_dirs:
            return
        self._require_root()
        path = ""
        for part in directory.split("/"):
            path = f"{path}/{part}" if path else part
            with _errors(f"make a directory in {self._root}"):
                try:
                    os.mkdir(f"{self._root}/{path}", 0o700)
                except FileExistsError:
                    self._refuse_link(path)
        self._remember_dir(directory)

    def _check_dirs(self, directory: str) -> bool:
        """Whether `directory` exists. Refuses symbolic links on the path."""
        if directory in self._known_dirs:
            return True
        path = ""
        for part in directory.split("/"):
            path = f"{path}/{part}" if path else part
            try:
                self._refuse_link(path)
            except _Vanished:
                self._require_root()
                return False
        self._remember_dir(directory)
        return True

    def _refuse_link(self, directory: str) -> None:
        path = f"{self._root}/{directory}"
        with _errors(f"look at {path}"):
            mode = os.lstat(path).st_mode
        if not stat.S_ISDIR(mode):
            raise ObjectDenied(f"{path} is not a directory of this store (a symbolic link or a file is in its place)")

    def _remember_dir(self, directory: str, synced: _AncestorState | None = None) -> None:
        with self._dirs_lock:
            if len(self._known_dirs) >= _KNOWN_DIRS_MAX:
                self._known_dirs = {"": []}
            self._known_dirs[directory] = synced

    def _forget_dirs(self, directory: str) -> None:
        with self._dirs_lock:
            self._known_dirs.pop(directory, None)

    def _sync_names(self, directory: str) -> None:
        """Make the entries of `directory` durable, and also the path to it.

        Another thread or process may have created a part of the path without syncing it yet. So the ancestors are synced
        whenever one of them has changed.
        """
        parts = directory.split("/") if directory else []
        ancestors = ["/".join([self._root, *parts[:depth]]) for depth in range(len(parts))]
        state = [(info.st_ino, info.st_ctime_ns) for info in map(os.stat, ancestors)]
        self._syncs.sync("/".join([self._root, *parts]))
        if self._known_dirs.get(directory) != state:
            for path in reversed(ancestors):
                self._syncs.sync(path)
            self._remember_dir(directory, state)

    def _remove_empty(self, directory: str) -> None:
        while directory:
            self._forget_dirs(directory)
            try:
                os.rmdir(f"{self._root}/{directory}")
            except OSError:
                return  # usually because it is not empty; an empty directory that is left behind does no harm
            directory = _parent(directory)

    def _require_root(self) -> None:
        try:
            if _identity(self._root) == self._identity:
                return
        except OSError as error:
            raise ObjectStoreError(f"the object directory {self._root} is gone: {error.strerror}", transient=True) from error
        raise ObjectStoreError(
            f"the object directory {self._root} was replaced; check whether its disk is mounted", transient=True
        )

    # files

    def _open(self, key: str) -> int:
        path = f"{self._root}/{_checked(key)}"
        if not self._check_dirs(_parent(key)):
            raise ObjectMissing(key)
        try:
            with _errors(f"open {key} in {self._root}"):
                return os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC)
        except _Vanished:
            self._require_root()
            raise ObjectMissing(key) from None

    def _write(self, key: str, parent: str, buffers: Sequence[bytes | bytearray | memoryview]) -> None:
        temp = f"{self._root}/{parent}/{_TEMP_PREFIX}{secrets.token_hex(8)}"
        fd = os.open(temp, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        try:
            try:
                write_all(fd, buffers)
                os.fsync(fd)  # sync before the rename, which may replace a durable object
                os.rename(temp, f"{self._root}/{key}")
            except BaseException:
                with contextlib.suppress(OSError):
                    os.unlink(temp)
                raise
        finally:
            os.close(fd)

    def _walk(self, directory: str, prefix: str, after: str, *, unfinished: bool) -> Iterator[ObjectInfo]:
        """List the objects or, with `unfinished`, the temporary files. Only files deleted during the walk may be missed."""
        base = f"{directory}/" if directory else ""
        # Sorted with the slash, so that the keys come out in order across directories.
        for name, entry in sorted(self._entries(directory), key=itemgetter(0)):
            key = base + name
            if name.endswith("/"):
                if (key.startswith(prefix) or prefix.startswith(key)) and (key > after or after.startswith(key)):
                    yield from self._walk(key[:-1], prefix, after, unfinished=unfinished)
            elif key > after and key.startswith(prefix) and name.startswith(_TEMP_PREFIX) is unfinished:
                info = self._stat(key, entry)
                if info is not None:
                    yield info

    def _entries(self, directory: str) -> Sequence[tuple[str, os.DirEntry[str]]]:
        """The names in a directory, with a slash after those of directories. Empty if the directory is gone."""
        try:
            with _errors(f"list {directory or '/'} in {self._root}"), os.scandir(f"{self._root}/{directory}") as entries:
                return [(entry.name + "/" if entry.is_dir(follow_symlinks=False) else entry.name, entry) for entry in entries]
        except _Vanished:
            self._require_root()
            return []

    def _stat(self, key: str, entry: os.DirEntry[str]) -> ObjectInfo | None:
        try:
            with _errors(f"look at {key} in {self._root}"):
                info = entry.stat(follow_symlinks=False)
        except _Vanished:
            self._require_root()
            return None
        return ObjectInfo(key, info.st_size, info.st_mtime) if stat.S_ISREG(info.st_mode) else None


def pread_nowait(fd: int, into: bytearray | memoryview, offset: int) -> int:
    """Read what the page cache holds. Raises OSError if the read must be repeated in a thread."""
    if not hasattr(os, "RWF_NOWAIT"):  # conda-forge builds Python, which our packages bundle, for an old C library
        return libc.preadv2(fd, into, offset, _RWF_NOWAIT)
    return os.preadv(fd, (into,), offset, os.RWF_NOWAIT)


def write_all(fd: int, buffers: Iterable[bytes | bytearray | memoryview]) -> None:
    """Write all of `buffers`, in several calls if necessary."""
    pending = [memoryview(part) for part in buffers if len(part)]
    while pending:
        wrote = os.writev(fd, pending[:_IOV_MAX])
        while pending and wrote >= len(pending[0]):
            wrote -= len(pending.pop(0))
        if wrote:
            pending[0] = pending[0][wrote:]


def _read_rest(fd: int, head: bytes, offset: int, length: int) -> bytes:
    parts = [head]
    read_bytes = len(head)
    while read_bytes < length:
        data = os.pread(fd, length - read_bytes, offset + read_bytes)
        if not data:
            break
        parts.append(data)
        read_bytes += len(data)
    return b"".join(parts)


def _identity(path: str) -> tuple[int, int]:
    info = os.stat(path)
    if not stat.S_ISDIR(info.st_mode):
        raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), path)
    return info.st_dev, info.st_ino


def _parent(key: str) -> str:
    return key.rpartition("/")[0]


def _checked(key: str) -> str:
    if _KEY.fullmatch(key) is None:
        raise ValueError(f"not an object key: {key!r}")
    return key


@contextlib.contextmanager
def _errors(action: str) -> Iterator[None]:
    """Translate OSError into an ObjectStoreError with the message "cannot ACTION: ..."."""
    try:
        yield
    except OSError as error:
        text = f"cannot {action}: {error.strerror or error}"
        if error.errno == errno.ENOENT:
            raise _Vanished(text, transient=False) from error
        if error.errno in _FULL:
            raise ObjectStoreFull(text) from error
        if error.errno in _DENIED:
            raise ObjectDenied(text) from error
        raise ObjectStoreError(text, transient=error.errno in _TRANSIENT) from error
