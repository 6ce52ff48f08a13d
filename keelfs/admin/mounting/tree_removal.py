"""Removes a tree on a mount name by name, for `keelfs file remove` without credentials.

The servers can remove a tree at once, but check no permissions inside it. That would let a user remove more than `rm -r` can.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from keelfs.base.errors import ClientError, ignoring
from keelfs.base.exit_codes import ExitCode
from keelfs.core.inode import junctions
from keelfs.protos import admin_pb2

_SUBDIR_FLAGS: Final = os.O_DIRECTORY | os.O_NOFOLLOW


def remove_tree(mountpoint: Path, path: Path) -> admin_pb2.RemoveTreeReply:
    """Remove a file or tree below a mountpoint.

    Symbolic links are not followed. The removal stops at junctions, at other mounts and at the first error. Raises ClientError.
    """
    if path == mountpoint:
        raise ClientError(f"cannot remove {path}: it is a mountpoint or a junction; name something in it")
    removed = admin_pb2.RemoveTreeReply()
    levels: list[tuple[int, Path, Iterator[str]]] = []  # the open directories, each with the names that are left to remove
    current = path
    try:
        levels.append((_open_below(mountpoint, path.parent), path.parent, iter([path.name])))
        while (name := next(levels[-1][2], None)) is not None or len(levels) > 1:
            fd, directory, _ = levels[-1]
            current = directory / (name or "")
            if name is None:
                os.close(levels.pop()[0])
                os.rmdir(directory.name, dir_fd=levels[-1][0])
                removed.directories += 1
            elif stat.S_ISDIR((info := os.lstat(name, dir_fd=fd)).st_mode):
                child_fd = os.open(name, _SUBDIR_FLAGS, dir_fd=fd)
                levels.append((child_fd, current, _names(child_fd, fd)))
            else:
                os.unlink(name, dir_fd=fd)
                removed.files += 1
                removed.bytes += 512 * info.st_blocks
    except OSError as error:
        raise _failure(current, error, removed.files + removed.directories) from error
    finally:
        for fd, _, _ in levels:
            os.close(fd)
    return removed


def _open_below(mountpoint: Path, directory: Path) -> int:
    fd = os.open(mountpoint, os.O_PATH)
    for name in directory.relative_to(mountpoint).parts:
        with contextlib.ExitStack() as stack:
            stack.callback(os.close, fd)
            fd = os.open(name, os.O_PATH | _SUBDIR_FLAGS, dir_fd=fd)
    return fd


def _names(fd: int, parent: int) -> Iterator[str]:
    """Yield a directory's names. Raises EBUSY if it is a junction or a mountpoint."""
    is_boundary = _mount_id(fd) != _mount_id(parent)
    with ignoring(errno.ENODATA, errno.EOPNOTSUPP, of=OSError):
        is_boundary = is_boundary or bool(os.getxattr(fd, junctions.TARGET))
    if is_boundary:
        raise OSError(errno.EBUSY, "it is a mountpoint or a junction")
    yield from os.listdir(fd)


def _mount_id(fd: int) -> str:
    return Path(f"/proc/self/fdinfo/{fd}").read_text().partition("mnt_id:")[2].split()[0]


def _failure(path: Path, error: OSError, removed: int) -> ClientError:
    message = f"cannot remove {path}: {error.strerror}"
    if removed:
        message += f". {removed} files and directories are removed already; `keelfs trash list` shows which can be restored"
    code = ExitCode.PARTIAL if removed else ExitCode.DENIED if isinstance(error, PermissionError) else ExitCode.FAILURE
    return ClientError(message, exit_code=code, errno=error.errno or 0)
