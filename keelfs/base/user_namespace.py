"""Reads the ID maps of user namespaces (user_namespaces(7)), and finds the user behind a rootless one."""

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
    """A process's "uid_map" or "gid_map". None if the process is not visible, or the kernel has no user namespaces."""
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
    """The uid and gid that this process has outside its rootless namespace. None if it is in none.

    A rootless namespace, as `unshare -Ur` makes, maps this process's ID alone to a plain user. One that maps it as part of a
    range, such as a pod's, counts as a machine with users of its own."""
    uid, gid = _outer_id("uid_map", os.geteuid()), _outer_id("gid_map", os.getegid())
    return (uid, gid) if uid and gid is not None else None


def own_user() -> tuple[int, int]:
    """The uid and gid that own the files which this process creates."""
    return outer_user() or (os.geteuid(), os.getegid())


def own_groups() -> list[int]:
    """The supplementary groups that go with `own_user`. A rootless namespace hides their numbers, so it has none."""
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
    """What an ID of this process is outside, if it is mapped alone."""
    return next((one.outside for one in id_ranges("self", table) or () if (one.inside, one.size) == (number, 1)), None)
