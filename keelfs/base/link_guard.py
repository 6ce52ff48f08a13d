"""Makes the kernel refuse the symbolic links that another user could plant on a path while root uses it.

The guard is a bind mount with `nosymfollow`, in a mount namespace of its own. It covers the first directory on the path that
another user can change. Only root can rename or replace that directory, so nobody can lead the path around the guard.

The guard applies to the calling thread, and to the threads and processes that it starts later, until they end.

A command whose mounts must appear on the machine cannot use that namespace. It calls `require_unexposed` instead.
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
    """A user, and possibly a group, whose directories count as root's."""

    uid: int
    gid: int | None = None


_ONLY_ROOT: Final = _Trusted(0)


def guard(path: Path, *, with_subdirectories: bool) -> Path:
    """Guard a directory, which need not exist, if another user can change it or the way to it. Return its absolute path with
    root's links resolved. `with_subdirectories`: guard it also if they can change one of those. Raises ClientError and
    OSError."""
    top, rest = _first_exposed(path)
    if rest is None:
        if not (with_subdirectories and _is_exposed_inside(top)):
            return top
        rest = []
    if os.pardir in rest:  # it could lead out of the guard
        raise ClientError(f"another user can change where {path} leads; give a path without '..'", exit_code=ExitCode.USAGE)
    if _has_program(top):
        raise ClientError(
            f"another user can create symbolic links in {top}, and root cannot turn them off, because KeelFS "
            "is installed there. Run the command as the directory's owner",
            exit_code=ExitCode.USAGE,
        )
    here = Path(os.readlink("/proc/thread-self/cwd"))  # unlike getcwd, this works if it was removed
    try:
        _mount(top)
    except OSError as error:
        raise ClientError(
            f"another user can create symbolic links in {top}, and root cannot turn them off: {error.strerror}. That needs "
            "Linux 5.14 and CAP_SYS_ADMIN. Run the command as the directory's owner, or let only root write to it",
            exit_code=ExitCode.USAGE,
        ) from error
    _guarded.add(top)
    if here.is_relative_to(top):
        os.chdir(here)  # the old working directory is under the new mount
    _explain_links(top, rest)
    return top.joinpath(*rest)


def require_unexposed(path: Path) -> None:
    """Raise ClientError if root runs this, and another user can change the directory or the way to it. The user who has called
    sudo does not count. It creates the missing parents, because root's umask might let other users change them."""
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
    """The user who has called sudo, with their group if it is theirs alone."""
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
    ups = len(list(takewhile(os.pardir.__eq__, path.parts)))  # the working directory's path has no links, so these are safe
    start = Path(os.path.abspath(Path(*path.parts[:ups])), *path.parts[ups:]) if ups else path.absolute()
    at, names, links = Path("/"), list(start.parts[1:]), 0
    while names:
        if _is_exposed(at, names, trusted):
            return at, names
        at = Path(os.path.normpath(at / names.pop(0)))
        if os.path.islink(at):
            if (links := links + 1) > _LINKS_MAX:
                raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))
            at, names = Path("/"), [*(at.parent / at.readlink()).parts[1:], *names]
    return at, [] if _is_exposed(at, [], trusted) else None


def _is_exposed_inside(directory: Path) -> bool:
    """Whether another user can create a name in the directory, or in a subdirectory within their reach."""
    for above, below, _ in os.walk(directory):
        with contextlib.suppress(FileNotFoundError):  # a running server has removed it
            if _is_exposed(Path(above), [], _ONLY_ROOT):
                return True
            if not os.stat(above).st_mode & (stat.S_IXGRP | stat.S_IXOTH):
                below.clear()
    return False


def _has_program(directory: Path) -> bool:
    """Whether KeelFS or Python is installed below the directory. Checkouts and virtual environments need their links."""
    return any(Path(one).is_relative_to(directory) for one in (sys.prefix, sys.base_prefix, __file__))


def _is_exposed(directory: Path, names: list[str], trusted: _Trusted) -> bool:
    """Whether another user can replace the first of these names in the directory, or without names create any.

    In a sticky directory such as /tmp, a name belongs to the first who takes it. So this creates a missing directory there."""
    if not os.path.isdir(directory):  # the command creates it, or reports it
        return False
    found = directory.stat()
    owners = (0, os.stat("/").st_uid, trusted.uid)  # in a user namespace, the machine's root has another ID
    is_group_trusted = found.st_gid == trusted.gid and not _has_acl(directory)
    others_write = stat.S_IWOTH if is_group_trusted else stat.S_IWGRP | stat.S_IWOTH
    if found.st_uid in owners and not found.st_mode & others_write:
        return False
    if not found.st_mode & stat.S_ISVTX:
        return not _has_program(directory)  # a user who can replace this program needs no link
    if not names or found.st_uid not in owners:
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
    libc.call("mount", None, b"/", None, _MS_REC | _MS_SLAVE, None)  # or the guard would appear on the whole machine
    libc.call("mount", bytes(top), bytes(top), None, _MS_REC | _MS_BIND, None)
    # Private, because a file system that the user mounts there later would arrive without the flag.
    attributes = struct.pack("4Q", _MOUNT_ATTR_NOSYMFOLLOW, 0, _MS_PRIVATE, 0)
    libc.call("syscall", _MOUNT_SETATTR, _AT_FDCWD, bytes(top), _AT_RECURSIVE, attributes, len(attributes))


def _explain_links(top: Path, rest: list[str]) -> None:
    """Raise ClientError for a link that exists already. Safety does not depend on this: a command would take what is behind
    the link for missing, and might skip a Raft group without a word."""
    way = [top.joinpath(*rest[:count]) for count in range(len(rest) + 1)]
    inside = (Path(above, name) for above, directories, files in os.walk(way[-1]) for name in (*directories, *files))
    if link := next(filter(os.path.islink, chain(way, inside)), None):
        raise ClientError(
            f"{os.fspath(link)!r} is a symbolic link that another user can replace, so root does not follow it. Run the "
            "command as the directory's owner. If you made the link yourself, use a bind mount instead",
            exit_code=ExitCode.USAGE,
        )
