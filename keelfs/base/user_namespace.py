"""Finds the user behind a process in a user namespace of that user's own, as `unshare -Ur` and rootless containers make."""

from __future__ import annotations

import os
from pathlib import Path


def outer_user() -> tuple[int, int] | None:
    """The uid and gid that this process has outside such a namespace. None if it is in none.

    A namespace that maps a whole range onto this process, such as a pod's, is a machine with users of its own."""
    uid, gid = _single("uid_map", os.geteuid()), _single("gid_map", os.getegid())
    return (uid, gid) if uid and gid is not None else None


def own_user() -> tuple[int, int]:
    """The uid and gid that own the files which this process creates."""
    return outer_user() or (os.geteuid(), os.getegid())


def _single(table: str, number: int) -> int | None:
    """The outer ID of one that has a line to itself (user_namespaces(7))."""
    try:
        rows = [line.split() for line in Path("/proc/self", table).read_text().splitlines()]
    except OSError:
        return None
    return next((int(outer) for inner, outer, count in rows if (int(inner), int(count)) == (number, 1)), None)
