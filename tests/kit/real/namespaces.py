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

from keelfs.fuseclient.kernel.negotiation import linux_version
from tests.kit.forks import Fork
from tests.kit.needs import require
from tests.kit.real.users import User, become, outcome

NEW_USER: Final = 0x10000000
_PR_SET_DUMPABLE: Final = 4
HAS_ID_MAPS: Final = linux_version(os.uname().release) >= (6, 12)
ROOT = User(0, 0)
_OPEN_TREE, _MOVE_MOUNT, _MOUNT_SETATTR = 428, 429, 442
_AT_FDCWD, _AT_EMPTY_PATH, _CLONE, _FROM_FD, _IDMAP, _NEW_MOUNTS, _ALL_PRIVATE = -100, 0x1000, 1, 4, 0x100000, 0x20000, 0x44000
_libc = ctypes.CDLL(None, use_errno=True)


def forked(act: Callable[[], Any]) -> Any:
    """What `act` gives in a child, or its errno's name. In a new process namespace the child is the first that is in it."""
    return Fork(lambda: outcome(act)).result()


def apart(namespaces: int, act: Callable[[], Any]) -> Callable[[], Any]:
    """`act` as root of a user namespace, and in other new namespaces."""

    def inside() -> Any:
        try:
            enter(namespaces)
        except OSError as failure:
            raise AssertionError("no new namespace") from failure  # not what is asked for
        return forked(act)

    return inside


def enter(namespaces: int) -> None:
    uid, gid = os.getuid(), os.getgid()
    _libc.prctl(_PR_SET_DUMPABLE, 1, 0, 0, 0)  # else the files in /proc of a process that has changed its uid are root's
    if _libc.unshare(namespaces):
        raise OSError(ctypes.get_errno(), "unshare")
    if namespaces & NEW_USER:
        for name, text in (("setgroups", "deny"), ("uid_map", f"0 {uid} 1"), ("gid_map", f"0 {gid} 1")):
            with open(f"/proc/self/{name}", "w") as file:
                file.write(text)


@contextlib.contextmanager
def running_pod() -> Iterator[int]:
    """A process whose user namespace has the IDs from 300000 on."""
    require("namespaces")
    with subprocess.Popen(["unshare", "-U", "sh", "-c", "echo; cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        for name in ("uid_map", "gid_map"):
            Path(f"/proc/{process.pid}/{name}").write_text("0 300000 65536")
        yield process.pid


def contained(pod: int, root: Path, user: User, act: Callable[[], Any], *, joins: bool = True) -> Any:
    """The outcome of `act` for a user of the pod, whose root directory is an ID-mapped mount of `root`. Unless it `joins`
    the user namespace of the pod, it has only that mount."""

    def inside() -> Any:
        users = os.open(f"/proc/{pod}/ns/user", os.O_RDONLY)
        assert not _libc.unshare(_NEW_MOUNTS)
        assert not _libc.mount(None, b"/", None, ctypes.c_ulong(_ALL_PRIVATE), None)
        tree, wanted = _libc.syscall(_OPEN_TREE, _AT_FDCWD, bytes(root), _CLONE), struct.pack("4Q", _IDMAP, 0, 0, users)
        assert not _libc.syscall(_MOUNT_SETATTR, tree, b"", _AT_EMPTY_PATH, wanted, ctypes.c_size_t(len(wanted)))
        assert not _libc.syscall(_MOVE_MOUNT, tree, b"", _AT_FDCWD, b"/mnt", _FROM_FD)
        assert not (joins and _libc.setns(users, NEW_USER))
        os.chroot("/mnt")
        os.chdir("/")
        become(ROOT)  # only a change from root drops the capabilities
        become(user)
        return act()

    return forked(inside)
