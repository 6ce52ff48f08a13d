"""Lets one thread act as another user, while the other lanes go on as root."""

from __future__ import annotations

import contextlib
import ctypes
import os
from collections.abc import Iterator, Sequence
from typing import Final

from jepsen.pods import COLLEAGUE, TEAM
from tests.kit.real.users import User

_LIBC: Final = ctypes.CDLL(None)
#: These are called by number, because the C library would apply them to all threads.
_SETGROUPS, _SETRESUID, _SETRESGID = {"x86_64": (116, 117, 119), "aarch64": (159, 147, 149)}[os.uname().machine]


@contextlib.contextmanager
def acting_as(user: int) -> Iterator[None]:
    """Perform this thread's file operations as `user`, without root's capabilities."""
    groups = os.getgroups()
    _set_groups([TEAM] if user == COLLEAGUE else groups)
    _LIBC.setfsgid(user)
    _LIBC.setfsuid(user)
    try:
        yield
    finally:
        _LIBC.setfsuid(os.geteuid())
        _LIBC.setfsgid(os.getegid())
        _set_groups(groups)


@contextlib.contextmanager
def being(user: User) -> Iterator[None]:
    """Give this thread the real and effective IDs of `user`, and only its groups. A plain user has no capability at all."""
    uid, gid, groups = os.getuid(), os.getgid(), os.getgroups()
    _set_groups(user.groups)
    _set_ids(_SETRESGID, user.gid)
    _set_ids(_SETRESUID, user.uid)
    try:
        yield
    finally:
        _set_ids(_SETRESUID, uid)
        _set_ids(_SETRESGID, gid)
        _set_groups(groups)


def _set_ids(call: int, number: int) -> None:
    assert _LIBC.syscall(call, number, number, -1) == 0


def _set_groups(groups: Sequence[int]) -> None:
    assert _LIBC.syscall(_SETGROUPS, len(groups), (ctypes.c_uint * len(groups))(*groups)) == 0
