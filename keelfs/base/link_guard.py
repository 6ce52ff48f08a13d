"""Protects commands that run as root from symbolic links that another user could plant on a path.

The guard is a bind mount with `nosymfollow`, in a mount namespace of its own. It covers the first directory on the path that
another user can change. Only root can rename or replace that directory, so no other user can bypass the guard.

The guard applies to the calling thread, and to the threads and processes that it starts later, until they end.

A command whose mounts must be visible to other processes cannot use that namespace. It calls `require_unexposed` instead.
"""

from __future__ import annotations

import contextlib
import errno
import grp
import os
import pwd
import stat
import struct
import sys
from itertools import chain, takewhile
from pathlib import Path
from typing import Final, NamedTuple

from keelfs.base import libc
from keelfs.base.directory_syncs import make_directory
from keelfs.base.errors import ClientError, failing_as, ignoring
from keelfs.base.exit_codes import ExitCode

_CLONE_NEWNS: Final = 0x20000
_MS_BIND, _MS_REC, _MS_PRIVATE, _MS_SLAVE = 1 << 12, 1 << 14, 1 << 18, 1 << 19
_MOUNT_SETATTR: Final = 442  # on all architectures
_AT_FDCWD, _AT_RECURSIVE, _MOUNT_ATTR_NOSYMFOLLOW, _MNT_DETACH = -100, 0x8000, 0x200000, 2
_LINKS_MAX: Final = 40  # as in the kernel

_guarded: Final[set[Path]] = set()


class _Trusted(NamedTuple):
    """A user, and optionally a group, whose directories are trusted like root's."""

    uid: int
    gid: int | None = None


_ONLY_ROOT: Final = _Trusted(0)


def guard(path: Path, *, with_subdirectories: bool) -> Path:
    """Disable symbolic links on the path to a directory, if another user can change the directory or one of its ancestors.

    Return the absolute path, with root's own links resolved. The directory need not exist. With `with_subdirectories`, also
    guard it if another user can change a subdirectory. Raises ClientError and OSError.
    """
    top, rest = _first_exposed(path)
    if rest is None:
        if not (with_subdirectories and _is_exposed_inside(top)):
            return top
        rest = []
    if os.pardir in rest:  # ".." could escape the guarded mount
        raise ClientError(f"another user can change where {path} leads; give a path without '..'", exit_code=ExitCode.USAGE)
    if _has_program(top):
        raise ClientError(
            f"another user can create symbolic links in {top}, and root cannot turn them off, because KeelFS "
            "is installed there. Run the command as the directory's owner",
            exit_code=ExitCode.USAGE,
        )
    cwd = Path(os.readlink("/proc/thread-self/cwd"))  # unlike getcwd, this works in a removed directory
    try:
        _mount(top)
    except OSError as error:
        raise ClientError(
            f"another user can create symbolic links in {top}, and root cannot turn them off: {error.strerror}. That needs "
            "Linux 5.14 and CAP_SYS_ADMIN. Run the command as the directory's owner, or let only root write to it",
            exit_code=ExitCode.USAGE,
        ) from error
    _guarded.add(top)
    if cwd.is_relative_to(top):
        os.chdir(cwd)  # re-enter through the new mount, which covers the old working directory
    _explain_links(top, rest)
    return top.joinpath(*rest)


def require_unexposed(path: Path) -> None:
    """When run as root, raise ClientError if another user can change the directory or an ancestor.

    The user who invoked sudo is trusted. Missing parents are created here with a safe mode, because root's umask might make
    them writable for others.
    """
    if os.geteuid() != 0:
        return
    with failing_as(f"cannot use {path}"):
        top, rest = _first_exposed(path, _sudo_caller())
        for parent in reversed(top.parents) if rest is None else ():
            make_directory(parent, 0o755)
    if rest is not None:
        raise ClientError(
            f"another user can create symbolic links in {top}, which would make root write to other files. Choose a directory "
            "that only root can change, or run the command without root",
            exit_code=ExitCode.USAGE,
        )


def _sudo_caller() -> _Trusted:
    """Return the user who invoked sudo, with their group if it is a private one."""
    with contextlib.suppress(KeyError, ValueError):
        uid = int(os.environ["SUDO_UID"])
        with contextlib.suppress(KeyError):
            user = pwd.getpwuid(uid)
            group = grp.getgrgid(user.pw_gid)
            if group.gr_name == user.pw_name and set(group.gr_mem) <= {user.pw_name}:
                return _Trusted(uid, group.gr_gid)
        return _Trusted(uid)
    return _ONLY_ROOT


def move_aside(directory: Path, aside: Path) -> None:
    """Rename a directory, even if the guard is mounted on it. Do not use its contents afterwards. Raises OSError."""
    if (real := Path(os.path.realpath(directory.parent), directory.name)) in _guarded:
        libc.call("umount2", bytes(real), _MNT_DETACH)
        _guarded.remove(real)
    os.rename(directory, aside)


def _first_exposed(path: Path, trusted: _Trusted = _ONLY_ROOT) -> tuple[Path, list[str] | None]:
    """Return the first directory on the path that another user can change, and the names after it. If there is none, return
    the resolved path and None."""
    # Leading ".." components are safe to resolve lexically, because the working directory's path has no links.
    up_count = len(list(takewhile(os.pardir.__eq__, path.parts)))
    start = Path(os.path.abspath(Path(*path.parts[:up_count])), *path.parts[up_count:]) if up_count else path.absolute()
    current = Path("/")
    names = list(start.parts[1:])
    links = 0
    while names:
        if _is_exposed(current, names, trusted):
            return current, names
        current = Path(os.path.normpath(current / names.pop(0)))
        if os.path.islink(current):
            if (links := links + 1) > _LINKS_MAX:
                raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))
            current, names = Path("/"), [*(current.parent / current.readlink()).parts[1:], *names]
    return current, [] if _is_exposed(current, [], trusted) else None


def _is_exposed_inside(directory: Path) -> bool:
    """Return whether another user can create a name in the directory, or in a subdirectory that they can reach."""
    for dirpath, dirnames, _ in os.walk(directory):
        with contextlib.suppress(FileNotFoundError):  # a running server has removed it
            if _is_exposed(Path(dirpath), [], _ONLY_ROOT):
                return True
            if not os.stat(dirpath).st_mode & (stat.S_IXGRP | stat.S_IXOTH):
                dirnames.clear()
    return False


def _has_program(directory: Path) -> bool:
    """Return whether KeelFS or Python is installed below the directory.

    Such a directory cannot be guarded, because checkouts and virtual environments need their symbolic links.
    """
    return any(Path(path).is_relative_to(directory) for path in (sys.prefix, sys.base_prefix, __file__))


def _is_exposed(directory: Path, names: list[str], trusted: _Trusted) -> bool:
    """Return whether another user can replace `names[0]` in the directory or, if `names` is empty, create any name there.

    In a sticky directory such as /tmp, a name belongs to its creator. So this claims a missing name by creating the directory.
    """
    if not os.path.isdir(directory):  # the command will create it, or report that it is missing
        return False
    status = directory.stat()
    # Also trust the owner of "/", because in a user namespace the host's root has another ID than 0.
    owners = (0, os.stat("/").st_uid, trusted.uid)
    is_group_trusted = status.st_gid == trusted.gid and not _has_acl(directory)
    others_write = stat.S_IWOTH if is_group_trusted else stat.S_IWGRP | stat.S_IWOTH
    if status.st_uid in owners and not status.st_mode & others_write:
        return False
    if not status.st_mode & stat.S_ISVTX:
        return not _has_program(directory)  # a user who can replace this program gains nothing from a link
    if not names or status.st_uid not in owners:
        return True
    with contextlib.suppress(FileExistsError):
        (directory / names[0]).mkdir(0o755 if names[1:] else 0o700)  # as `mkdir -p -m 700` would
    return (directory / names[0]).lstat().st_uid not in owners


def _has_acl(directory: Path) -> bool:
    """Whether the directory has an ACL. Its group bits are then the ACL's mask, and may let other users write."""
    with ignoring(errno.EOPNOTSUPP, of=OSError):
        return "system.posix_acl_access" in os.listxattr(directory)
    return False


def _mount(top: Path) -> None:
    libc.call("unshare", _CLONE_NEWNS)
    libc.call("mount", None, b"/", None, _MS_REC | _MS_SLAVE, None)  # keep the guard from propagating to the host
    libc.call("mount", bytes(top), bytes(top), None, _MS_REC | _MS_BIND, None)
    # Make the mount private. Otherwise a file system that the other user mounts there later would propagate into this
    # namespace, without `nosymfollow`.
    attributes = struct.pack("4Q", _MOUNT_ATTR_NOSYMFOLLOW, 0, _MS_PRIVATE, 0)
    libc.call("syscall", _MOUNT_SETATTR, _AT_FDCWD, bytes(top), _AT_RECURSIVE, attributes, len(attributes))


def _explain_links(top: Path, rest: list[str]) -> None:
    """Raise ClientError if the path or its tree already contains a symbolic link.

    The guard is safe without this check. But a command would treat the link's target as missing, and might silently skip a Raft
    group.
    """
    prefixes = [top.joinpath(*rest[:count]) for count in range(len(rest) + 1)]
    descendants = (
        Path(dirpath, name) for dirpath, directories, files in os.walk(prefixes[-1]) for name in (*directories, *files)
    )
    if link := next(filter(os.path.islink, chain(prefixes, descendants)), None):
        raise ClientError(
            f"{os.fspath(link)!r} is a symbolic link that another user can replace, so root does not follow it. Run the "
            "command as the directory's owner. If you made the link yourself, use a bind mount instead",
            exit_code=ExitCode.USAGE,
        )
