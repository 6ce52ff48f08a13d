"""Translates errors of LMDB and the operating system into those of errors.py."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import lmdb

from keelfs.base import pods
from keelfs.metaserver.store.errors import StoreCorrupt, StoreDenied, StoreError, StoreFull, StoreMissing, StoreVersion
from keelfs.metaserver.store.pairs import KEY_MAX

#: The size of the test allocation in `_has_space`. It exceeds what LMDB writes with one call.
_PROBE_BYTES: Final = 4 << 20
_MORE_ADDRESSES: Final = pods.choose("raise `ulimit -v` or systemd's LimitAS", "raise the container runtime's `ulimit -v`")

_FULL_ERRNOS: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
_DENIED_ERRNOS: Final = frozenset({errno.EACCES, errno.EPERM, errno.EROFS})
_CORRUPT: Final = (lmdb.InvalidError, lmdb.CorruptedError, lmdb.PageNotFoundError, lmdb.IncompatibleError)


@contextmanager
def translated(path: Path) -> Iterator[None]:
    try:
        yield
    except lmdb.Error as e:
        raise translate(e, path) from e
    except OSError as e:
        raise _by_errno(e.errno or 0, f"{path}: {e.strerror}") from e


def translate(e: lmdb.Error, path: Path) -> Exception:
    if isinstance(e, lmdb.MapFullError):
        return StoreFull(f"{path}: the store has reached its map size, which the address space limits; {_MORE_ADDRESSES}")
    if isinstance(e, lmdb.MemoryError):
        return StoreError(f"{path}: no memory or address space is left to map twice the state's size; {_MORE_ADDRESSES}")
    if isinstance(e, lmdb.BadValsizeError):
        return ValueError(f"a key has 1..{KEY_MAX} bytes")
    if isinstance(e, lmdb.VersionMismatchError):
        return StoreVersion(f"{path}: written by another version of LMDB ({e})")
    if isinstance(e, _CORRUPT):
        return StoreCorrupt(f"{path}: not a readable LMDB file ({e})")
    code = getattr(e, "code", 0) or 0
    if code == errno.EIO and not _has_space(path):
        return StoreFull(f"{path}: {os.strerror(errno.ENOSPC)}")
    return _by_errno(code, f"{path}: {e}")


def _has_space(path: Path) -> bool:
    """Test whether the file system has free space, by allocating some.

    LMDB reports a short write as an I/O error, and short writes happen on the last bytes of a disk or quota.
    """
    probe = (path if path.is_dir() else path.parent) / "space.probe"
    try:
        fd = os.open(probe, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            os.posix_fallocate(fd, 0, _PROBE_BYTES)
        finally:
            os.close(fd)
            probe.unlink()
    except OSError as e:
        return e.errno not in _FULL_ERRNOS
    return True


def _by_errno(code: int, message: str) -> StoreError:
    if code in _FULL_ERRNOS:
        return StoreFull(message)
    if code in _DENIED_ERRNOS:
        return StoreDenied(message)
    return StoreMissing(message) if code == errno.ENOENT else StoreError(message)
