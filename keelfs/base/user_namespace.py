"""Reads the ID maps of user namespaces (user_namespaces(7)), and finds the real user of a rootless namespace."""

from __future__ import annotations

import contextlib
import os
import re
from functools import lru_cache
from pathlib import Path
from typing import Literal, NamedTuple


class IdRange(NamedTuple):
    """One line of a uid_map or gid_map."""

    inside: int
    outside: int
    size: int


def id_ranges(pid: int | Literal["self"], table: str) -> list[IdRange] | None:
    """Return a process's "uid_map" or "gid_map", or None if the process is invisible or user namespaces are unsupported."""
    try:
        lines = Path(f"/proc/{pid}/{table}").read_bytes().splitlines()
    except OSError:
        return None
    return [IdRange(*map(int, line.split())) for line in lines]


def has_host_ids() -> bool:
    """Whether uid 0 of this process's user namespace is also uid 0 outside it."""
    ranges = id_ranges("self", "uid_map")
    return ranges is None or (bool(ranges) and ranges[0].inside == ranges[0].outside == 0)


def outer_user() -> tuple[int, int] | None:
    """Return this process's uid and gid outside its rootless namespace, or None if it is not in one.

    A namespace counts as rootless if it maps this process's uid to a plain user with a range of size 1, as `unshare -Ur` does.
    A namespace with a larger range, such as a pod's, is treated as a machine with its own users.
    """
    uid, gid = _outer_id("uid_map", os.geteuid()), _outer_id("gid_map", os.getegid())
    return (uid, gid) if uid and gid is not None else None


def own_user() -> tuple[int, int]:
    """The uid and gid that own the files which this process creates."""
    return outer_user() or (os.geteuid(), os.getegid())


def own_groups() -> list[int]:
    """Return the supplementary groups of `own_user`. The list is empty in a rootless namespace, which hides their IDs."""
    return [] if outer_user() else os.getgroups()


def subordinate_owner(uid: int, table: Path) -> bytes | None:
    """The user who may act as this ID according to a subuid(5) file, if any."""
    with contextlib.suppress(OSError):
        return next((name for name, ids in _subordinate_ranges(table, table.stat().st_ctime_ns) if uid in ids), None)
    return None


@lru_cache(1)
def _subordinate_ranges(table: Path, _changed_ns: int) -> list[tuple[bytes, range]]:
    lines = re.findall(rb"^([^#:\n]+):(\d+):(\d+)", table.read_bytes(), re.MULTILINE)
    return [(name, range(int(first), int(first) + int(count))) for name, first, count in lines]


def _outer_id(table: str, number: int) -> int | None:
    """Return the ID in the parent namespace to which `number` maps, or None unless it is mapped individually."""
    return next(
        (id_range.outside for id_range in id_ranges("self", table) or () if (id_range.inside, id_range.size) == (number, 1)),
        None,
    )
