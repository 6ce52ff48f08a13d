"""Keeps a data directory usable for its owner when root runs a command on it.

The command keeps root's rights, because it may need keys and credentials that only root can read. Afterwards the owner gets
the files that it has created. The owner can change the directory meanwhile, so the kernel follows no symbolic link there
(link_guard.py), and no file is given away that has a second name, or that is older and was only renamed.
"""

from __future__ import annotations

import contextlib
import os
import shlex
import stat
import time
from typing import TYPE_CHECKING, Final

from keelfs.base import link_guard
from keelfs.base.console import say
from keelfs.base.errors import ClientError, failing_as

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

#: File systems take times from a coarser clock, and some keep only seconds.
_COARSE_S: Final = 2.0


@contextlib.contextmanager
def kept_for_owner(data: Path) -> Iterator[None]:
    """Give what root creates in `data` to the directory's owner, also if the body fails. A new directory goes to the owner of
    the one above it. command.py does this for every command with a parameter `data`. Raises ClientError."""
    if os.geteuid() != 0:
        yield
        return
    with failing_as(f"cannot use {data}"):
        # A mistaken path, such as /, is not searched.
        is_servers = any(os.path.lexists(data / name) for name in ("state", "wal", "groups"))
        data = link_guard.guard(data, with_subdirectories=is_servers)
    owner = next(os.stat(one) for one in (data, *data.parents) if os.path.exists(one))
    if owner.st_uid == 0:
        yield
        return
    advice = f"chown -R {owner.st_uid}:{owner.st_gid} {shlex.quote(os.fspath(data))}"
    before = {path for path, _ in _of_root(data)}  # root may have put secrets there
    since_s = time.time() - _COARSE_S
    if before:
        say(f"{min(before)} belongs to root, unlike {data}; if the server cannot use it, run: {advice}")
    try:
        yield
    finally:
        try:
            for path, fd in _of_root(data):
                if path not in before and os.fstat(fd).st_mtime >= since_s:
                    os.chown(f"/proc/self/fd/{fd}", owner.st_uid, owner.st_gid)
        except OSError as error:
            raise ClientError(f"new files in {data} still belong to root: {error.strerror}; run: {advice}") from error


def _of_root(data: Path) -> Iterator[tuple[str, int]]:
    """The path of each of root's files and directories, with a descriptor that is open until the next one."""
    if not data.is_dir():
        return
    for above, directories, files, directory_fd in os.fwalk(data):  # realpath() would bypass the guard
        directories[:] = [name for name in directories if name != "lost+found"]
        for name in (os.curdir, *files):
            try:
                fd = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=directory_fd)
            except FileNotFoundError:  # a server runs there
                continue
            try:
                found = os.fstat(fd)
                if found.st_uid == 0 and (name == os.curdir or (found.st_nlink == 1 and not stat.S_ISLNK(found.st_mode))):
                    yield os.path.normpath(os.path.join(above, name)), fd
            finally:
                os.close(fd)
