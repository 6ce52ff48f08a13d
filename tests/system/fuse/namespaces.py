"""Runs a function in new namespaces."""

from __future__ import annotations

import ctypes
import os
from collections.abc import Callable
from typing import Any, Final

from tests.kit.forks import Fork
from tests.kit.real.users import outcome

NEW_USER: Final = 0x10000000
_PR_SET_DUMPABLE: Final = 4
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
