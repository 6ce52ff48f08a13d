"""Identifies callers on a mount with the option `idmap` (docs/reference/filesystem.md#id-mapped-mounts).

With ALLOW_IDMAP, the kernel sends a uid and a gid only in requests that create an inode, even through a mount without a map. No
request tells through which mount it came. So the IDs come from /proc, on the assumption that a container's mounts have the map
of its user namespace. That guess must give nobody a right, so it is used only in requests that the kernel has checked already.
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
#: The event loop reads a container's table for each change, and its user can put 100,000 mounts into it.
_TABLE_BYTES_MAX: Final = 128 << 10
_WARNING_PAUSE_S: Final = 60.0

_log = get_logger(__name__)
_next_warning_s = 0.0


def identify(opcode: int, sent: Caller) -> Caller:
    """The caller with its IDs in the volume, or UNKNOWN_ID. IDs that the kernel has sent stay as they are."""
    unknown, has_ids = sent._replace(id_map=_NO_IDS), sent.uid != UNKNOWN_ID
    if shares_user_namespace(sent.pid):
        id_map = _SAME_IDS
    elif has_ids or opcode in _CHECKED_BY_KERNEL:
        id_map = _container_map(sent.pid)
    else:
        return unknown
    if (ids := ids_of(sent.pid)) is None:
        return unknown
    uid, gid = ids[0] - id_map.first_uid, ids[1] - id_map.first_gid
    if not (0 <= uid < id_map.size and 0 <= gid < id_map.size) or (has_ids and (uid, gid) != (sent.uid, sent.gid)):
        return unknown
    return Caller(uid, gid, sent.pid, id_map=id_map)


def _container_map(pid: int) -> IdMap:
    """The map of a process's user namespace, if that is one range from 0 on and the process has only ID-mapped KeelFS mounts.
    A range of one ID does not count: every user can make such a namespace."""
    uids, gids = id_ranges(pid, "uid_map"), id_ranges(pid, "gid_map")
    if uids is None or gids is None:
        return _NO_IDS
    if len(uids) != 1 or len(gids) != 1 or uids[0].inside or gids[0].inside or (size := min(uids[0].size, gids[0].size)) == 1:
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
