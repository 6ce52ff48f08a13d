"""Identifies callers on a mount with the option `idmap` (docs/reference/filesystem.md#id-mapped-mounts).

With ALLOW_IDMAP, the kernel sends a uid and a gid only in requests that create an inode. That holds even for a mount without an
ID map, and a request does not show which mount it came through. So the IDs are read from /proc, on the assumption that a
container's mounts use the ID map of the container's user namespace. This guess must never grant a permission, so it is used
only for requests whose permissions the kernel has already checked.
"""

from __future__ import annotations

import time
from typing import Final

from keelfs.base.log import get_logger
from keelfs.base.user_namespace import id_ranges
from keelfs.client.files.permission import has_only_mounts, ids_of, shares_user_namespace
from keelfs.client.operations import UNKNOWN_ID, Caller, IdMap
from keelfs.fuseclient.kernel.protocol import Opcode

_CHECKED_BY_KERNEL: Final = frozenset(
    Opcode[name] for name in ("SETATTR", "SETXATTR", "REMOVEXATTR", "LINK", "UNLINK", "RMDIR", "RENAME", "RENAME2", "OPEN")
)
_SAME_IDS: Final = IdMap(0, 0, UNKNOWN_ID)
_NO_IDS: Final = IdMap(0, 0, 0)
#: The most bytes of a container's mount table to read. The event loop reads the table for each change, and the container's user
#: can put 100,000 mounts into it.
_TABLE_BYTES_MAX: Final = 128 << 10
_WARNING_PAUSE_S: Final = 60.0

_log = get_logger(__name__)
_next_warning_s = 0.0


def identify(opcode: int, caller: Caller) -> Caller:
    """Return the caller with its uid and gid in the volume, or UNKNOWN_ID. IDs that the kernel has sent are kept."""
    unknown = caller._replace(id_map=_NO_IDS)
    has_ids = caller.uid != UNKNOWN_ID
    if shares_user_namespace(caller.pid):
        id_map = _SAME_IDS
    elif has_ids or opcode in _CHECKED_BY_KERNEL:
        id_map = _container_map(caller.pid)
    else:
        return unknown
    if (ids := ids_of(caller.pid)) is None:
        return unknown
    uid, gid = ids[0] - id_map.first_uid, ids[1] - id_map.first_gid
    if not (0 <= uid < id_map.size and 0 <= gid < id_map.size) or (has_ids and (uid, gid) != (caller.uid, caller.gid)):
        return unknown
    return Caller(uid, gid, caller.pid, id_map=id_map)


def _container_map(pid: int) -> IdMap:
    """Return the ID map to assume for a process in another user namespace.

    This is the namespace's own map if that is a single range starting at 0, and all KeelFS mounts of the process are ID-mapped.
    A range of one ID does not count, because any user can create such a namespace.
    """
    uids, gids = id_ranges(pid, "uid_map"), id_ranges(pid, "gid_map")
    if uids is None or gids is None:
        return _NO_IDS
    if len(uids) != 1 or len(gids) != 1 or uids[0].inside or gids[0].inside:
        return _SAME_IDS
    size = min(uids[0].size, gids[0].size)
    if size == 1:
        return _SAME_IDS
    is_mapped = has_only_mounts(pid, id_mapped=True, bytes_max=_TABLE_BYTES_MAX)
    if is_mapped is None:
        _warn_of_long_table(pid)
    return IdMap(uids[0].outside, gids[0].outside, size) if is_mapped else _SAME_IDS


def _warn_of_long_table(pid: int) -> None:
    global _next_warning_s
    if (now_s := time.monotonic()) >= _next_warning_s:
        _next_warning_s = now_s + _WARNING_PAUSE_S
        _log.warning(
            "a container has too many mounts for the option idmap, so calls such as chmod fail in it; unmount some",
            pid=pid,
            mountinfo_bytes_max=_TABLE_BYTES_MAX,
        )
