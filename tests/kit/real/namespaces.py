"""Runs a function in new namespaces."""

from __future__ import annotations

import contextlib
import ctypes
import os
import struct
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

from tests.kit.forks import Fork
from tests.kit.needs import require
from tests.kit.real.users import User, become, outcome

NEW_USER: Final = 0x10000000
_PR_SET_DUMPABLE: Final = 4
ROOT = User(0, 0)
_OPEN_TREE, _MOVE_MOUNT, _MOUNT_SETATTR = 428, 429, 442
_AT_FDCWD, _AT_EMPTY_PATH, _CLONE, _FROM_FD, _IDMAP, _NEW_MOUNTS, _ALL_PRIVATE = -100, 0x1000, 1, 4, 0x100000, 0x20000, 0x44000
_libc = ctypes.CDLL(None, use_errno=True)


def forked(act: Callable[[], Any]) -> Any:
    """Run `act` in a child, and return its result or its errno's name. After unsharing a PID namespace, the child is PID 1."""
    return Fork(lambda: outcome(act)).result()


def in_new_namespaces(namespaces: int, act: Callable[[], Any]) -> Callable[[], Any]:
    """Wrap `act` so that it runs in new namespaces (flags of unshare(2)). In a new user namespace, it runs as root."""

    def inside() -> Any:
        try:
            enter(namespaces)
        except OSError as failure:
            raise AssertionError("no new namespace") from failure  # an OSError would be mistaken for the outcome of `act`
        return forked(act)

    return inside


def enter(namespaces: int) -> None:
    uid, gid = os.getuid(), os.getgid()
    _libc.prctl(_PR_SET_DUMPABLE, 1, 0, 0, 0)  # otherwise root owns the /proc files of a process that has changed its uid
    if _libc.unshare(namespaces):
        raise OSError(ctypes.get_errno(), "unshare")
    if namespaces & NEW_USER:
        for name, text in (("setgroups", "deny"), ("uid_map", f"0 {uid} 1"), ("gid_map", f"0 {gid} 1")):
            with open(f"/proc/self/{name}", "w") as file:
                file.write(text)


@contextlib.contextmanager
def running_pod() -> Iterator[int]:
    """Yield the PID of a process whose user namespace maps to the host's IDs from 300000 on."""
    require("namespaces")
    with subprocess.Popen(["unshare", "-U", "sh", "-c", "echo; cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        for name in ("uid_map", "gid_map"):
            Path(f"/proc/{process.pid}/{name}").write_text("0 300000 65536")
        yield process.pid


def contained(pod: int, root: Path, user: User, act: Callable[[], Any], *, joins: bool = True) -> Any:
    """Run `act` as a user of the pod, chrooted into an ID-mapped mount of `root`, and return its outcome.

    If `joins` is False, the process uses that mount but stays outside the pod's user namespace.
    """

    def inside() -> Any:
        user_namespace = os.open(f"/proc/{pod}/ns/user", os.O_RDONLY)
        assert not _libc.unshare(_NEW_MOUNTS)
        assert not _libc.mount(None, b"/", None, ctypes.c_ulong(_ALL_PRIVATE), None)
        tree = _libc.syscall(_OPEN_TREE, _AT_FDCWD, bytes(root), _CLONE)
        mount_attr = struct.pack("4Q", _IDMAP, 0, 0, user_namespace)
        assert not _libc.syscall(_MOUNT_SETATTR, tree, b"", _AT_EMPTY_PATH, mount_attr, ctypes.c_size_t(len(mount_attr)))
        assert not _libc.syscall(_MOVE_MOUNT, tree, b"", _AT_FDCWD, b"/mnt", _FROM_FD)
        assert not (joins and _libc.setns(user_namespace, NEW_USER))
        os.chroot("/mnt")
        os.chdir("/")
        become(ROOT)  # only a change from root drops the capabilities
        become(user)
        return act()

    return forked(inside)
