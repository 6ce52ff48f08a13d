"""The base file: the membership in effect before the log begins, and the state image that is being installed.

The file `base` is checksummed and replaced atomically. A directory has it if and only if it was founded as a cluster or
prepared to join one. Rules:

- `membership` is the one in effect just before the log's first entry, or a newer one. It is saved here before the entry that
  set it is trimmed.
- `pending` is written before an image replaces the state, and cleared once the log continues after the image. In between, the
  state and the log do not match, and only this record distinguishes that from damage. `membership` stays unchanged meanwhile,
  because the old membership still applies if the state was not replaced.

At startup, matching.py decides how to recover from an interrupted installation.
"""

from __future__ import annotations

import errno
import os
import struct
from dataclasses import dataclass

from crc32c import crc32c

from keelfs.base import pods
from keelfs.raft import membership as members
from keelfs.raft.errors import LogCorrupt, Refused, Stopped
from keelfs.raft.log.atomic_file import load
from keelfs.raft.log.disk import Disk
from keelfs.raft.log.reserve import NO_SPACE, Reserve
from keelfs.raft.membership import Membership

FILE_NAME = "base"

_SIZE_MAX = 64 << 10
_MAGIC = b"KEELBAS1"
# The fields are: magic with version; index and length of the membership; index and term of the pending state image; index and
# length of that image's membership. The last four are zero if no image is pending.
_FIELDS = struct.Struct("<8sQIQQQI")
_CRC = struct.Struct("<I")
_NO_MEMBERS = Membership()


@dataclass(frozen=True, slots=True)
class Installation:
    """A state image that is about to replace the state.

    `index` and `term` identify the image's last entry, and `membership` is the membership in effect at that entry.
    """

    index: int
    term: int
    membership: Membership


@dataclass(frozen=True, slots=True)
class LogBase:
    membership: Membership = _NO_MEMBERS
    pending: Installation | None = None


class BaseFile:
    """Owns the file of one directory, which the caller has locked."""

    def __init__(self, disk: Disk, directory: str, reserve: Reserve) -> None:
        """Read the file, but never create it. Raises LogCorrupt, OSError."""
        self._directory = directory
        self._reserve = reserve
        self._stopped: str | None = None
        data = load(disk, directory, FILE_NAME, _SIZE_MAX)
        self.exists = data is not None
        self.value = LogBase()
        if data is not None:
            self.value = _decode(data, os.path.join(directory, FILE_NAME))
            # The file just read may be only in the page cache. Make it durable now, because `RaftLog.trim` assumes that this
            # membership is on disk when it removes the entry that set it.
            reserve.make_durable(FILE_NAME, data)

    def save(self, value: LogBase) -> None:
        """Save the value durably.

        After Refused(ENOSPC), the file is probably unchanged, and the save may be retried. After Stopped, all later saves fail.
        """
        if self._stopped is not None:
            raise Stopped(self._stopped)
        try:
            self._reserve.replace(FILE_NAME, _encode(value))
        except OSError as error:
            reason = f"the members could not be saved in {self._directory}: {error}"
            if error.errno in NO_SPACE:
                raise Refused(errno.ENOSPC, reason) from error
            self._stopped = reason
            raise Stopped(reason) from error
        self.value, self.exists = value, True


def is_cluster_node(disk: Disk, directory: str) -> bool:
    """Whether the directory's base file belongs to a cluster node, not a single server. Raises LogCorrupt, OSError."""
    data = load(disk, directory, FILE_NAME, _SIZE_MAX)
    return data is not None and not _decode(data, os.path.join(directory, FILE_NAME)).membership.is_single


def _encode(value: LogBase) -> bytes:
    membership = members.encode(value.membership)
    pending = value.pending
    index = term = pending_set_at = 0
    pending_membership = b""
    if pending is not None:
        index, term, pending_set_at = pending.index, pending.term, pending.membership.index
        pending_membership = members.encode(pending.membership)
    fields = _FIELDS.pack(_MAGIC, value.membership.index, len(membership), index, term, pending_set_at, len(pending_membership))
    body = fields + membership + pending_membership
    if len(body) + _CRC.size > _SIZE_MAX:
        raise ValueError(f"a membership of {len(body)} bytes is too large")
    return body + _CRC.pack(crc32c(body))


def _decode(data: bytes, path: str) -> LogBase:
    body = data[: -_CRC.size]
    if len(body) >= _FIELDS.size and _CRC.unpack(data[-_CRC.size :])[0] == crc32c(body):
        magic, set_at, length, index, term, pending_set_at, pending_length = _FIELDS.unpack_from(body)
        middle = _FIELDS.size + length
        if magic == _MAGIC and middle + pending_length == len(body):
            try:
                membership = members.decode(body[_FIELDS.size : middle], set_at)
                pending = Installation(index, term, members.decode(body[middle:], pending_set_at)) if index else None
            except ValueError as error:
                raise LogCorrupt(f"{path}: {error}; {_ADVICE}") from error
            return LogBase(membership, pending)
    raise LogCorrupt(f"{path}: the cluster's members cannot be read; {_ADVICE}")


_ADVICE = f"{pods.replace_node()}. If there is no other node, use `keelfs backup restore`"
