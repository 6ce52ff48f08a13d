"""Keeps a data directory usable for its owner when root runs a command on it.

The command keeps root's privileges, because it may need keys and credentials that only root can read. Afterwards, the files
that it has created are chowned to the directory's owner. The owner could tamper with the directory meanwhile. Therefore the
kernel is made to follow no symbolic link there (link_guard.py), and a file is not chowned if it has a second hard link, or if
it is an old file that was only renamed.
"""

from __future__ import annotations

import contextlib
import os
import stat
import time
from typing import TYPE_CHECKING, Final

from keelfs.base import link_guard
from keelfs.base.console import say
from keelfs.base.errors import ClientError, failing_as
from keelfs.base.printable import quoted

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

#: File systems take timestamps from a coarse clock, and some store only whole seconds.
_MTIME_TOLERANCE_S: Final = 2.0


@contextlib.contextmanager
def preserving_owner(data: Path) -> Iterator[None]:
    """On exit, chown the files that root has created in `data` to the directory's owner, even if the body fails.

    A new directory gets the owner of its nearest existing ancestor. command.py applies this to every command with a parameter
    `data`. Raises ClientError.
    """
    if os.geteuid() != 0:
        yield
        return
    with failing_as(f"cannot use {data}"):
        # Scan the subdirectories only of a real data directory, not of a mistaken path such as /.
        is_data_directory = any(os.path.lexists(data / name) for name in ("state", "wal", "groups"))
        data = link_guard.guard(data, with_subdirectories=is_data_directory)
    owner = next(os.stat(directory) for directory in (data, *data.parents) if os.path.exists(directory))
    if owner.st_uid == 0:
        yield
        return
    advice = f"chown -R {owner.st_uid}:{owner.st_gid} {quoted(data)}"
    preexisting = {path for path, _ in _owned_by_root(data)}  # root may have put secrets there
    since_s = time.time() - _MTIME_TOLERANCE_S
    if preexisting:
        say(f"{min(preexisting)} belongs to root, unlike {data}; if the server cannot use it, run: {advice}")
    try:
        yield
    finally:
        try:
            for path, fd in _owned_by_root(data):
                if path not in preexisting and os.fstat(fd).st_mtime >= since_s:
                    os.chown(f"/proc/self/fd/{fd}", owner.st_uid, owner.st_gid)
        except OSError as error:
            raise ClientError(f"new files in {data} still belong to root: {error.strerror}; run: {advice}") from error


def _owned_by_root(data: Path) -> Iterator[tuple[str, int]]:
    """Yield the path and a descriptor of each file and directory that root owns, except symbolic and hard links.

    Each descriptor stays open only until the next iteration.
    """
    if not data.is_dir():
        return
    for parent, directories, files, directory_fd in os.fwalk(data):  # realpath() would bypass the guard
        directories[:] = [name for name in directories if name != "lost+found"]
        for name in (os.curdir, *files):
            try:
                fd = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=directory_fd)
            except FileNotFoundError:  # a running server has removed the file
                continue
            try:
                file_stat = os.fstat(fd)
                if file_stat.st_uid == 0 and (
                    name == os.curdir or (file_stat.st_nlink == 1 and not stat.S_ISLNK(file_stat.st_mode))
                ):
                    yield os.path.normpath(os.path.join(parent, name)), fd
            finally:
                os.close(fd)
