"""The base file: the membership in force before the log begins, and the state image being installed.

The file `base` is checksummed and replaced atomically. Exactly the directories that were founded as a cluster or prepared to
join one have it. Rules:
- `membership` is the one in force at the entry before the log's first, or a newer one: it is saved here before the log loses
  the entry that sets it.
- `pending` is written before an image replaces the state, and removed when the log continues after the image. In between,
  state and log do not match, and only this record shows that this is not damage. `membership` does not change until then: if
  the state was not replaced, the old one is valid.

matching.py decides what follows at a start.
"""

from __future__ import annotations

import errno
import os
import struct
from dataclasses import dataclass

from crc32c import crc32c

from keelfs.raft import membership as members
from keelfs.raft.errors import LogCorrupt, Refused, Stopped
from keelfs.raft.log.atomic_file import load
from keelfs.raft.log.disk import Disk
from keelfs.raft.log.reserve import NO_SPACE, Reserve
from keelfs.raft.membership import Membership

FILE_NAME = "base"

_SIZE_MAX = 64 << 10
_MAGIC = b"KEELBAS1"
# magic with version; index and length of the membership; pending state image (or zeros): index, term, and the same two
_FIELDS = struct.Struct("<8sQIQQQI")
_CRC = struct.Struct("<I")
_NO_MEMBERS = Membership()


@dataclass(frozen=True, slots=True)
class Installation:
    """A state image that is to replace the state: taken after entry `index` of `term`, with `membership` in force there."""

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
            # As with the hard state, what was read may be only in the page cache, and entries are trimmed because it is here.
            reserve.settle(FILE_NAME, data)

    def save(self, value: LogBase) -> None:
        """Save the value durably. Refused(ENOSPC): probably unchanged, and the next save decides. Stopped: no more saves."""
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


def is_of_node(disk: Disk, directory: str) -> bool:
    """Whether the directory has a base file that is not a single server's. Changes nothing. Raises LogCorrupt, OSError."""
    data = load(disk, directory, FILE_NAME, _SIZE_MAX)
    return data is not None and not _decode(data, os.path.join(directory, FILE_NAME)).membership.is_single


def _encode(value: LogBase) -> bytes:
    membership = members.encode(value.membership)
    pending, index, term, its_index, its_membership = value.pending, 0, 0, 0, b""
    if pending is not None:
        index, term, its_index = pending.index, pending.term, pending.membership.index
        its_membership = members.encode(pending.membership)
    fields = _FIELDS.pack(_MAGIC, value.membership.index, len(membership), index, term, its_index, len(its_membership))
    body = fields + membership + its_membership
    if len(body) + _CRC.size > _SIZE_MAX:
        raise ValueError(f"a membership of {len(body)} bytes is too large")
    return body + _CRC.pack(crc32c(body))


def _decode(data: bytes, path: str) -> LogBase:
    body = data[: -_CRC.size]
    if len(body) >= _FIELDS.size and _CRC.unpack(data[-_CRC.size :])[0] == crc32c(body):
        magic, set_at, length, index, term, its_set_at, its_length = _FIELDS.unpack_from(body)
        middle = _FIELDS.size + length
        if magic == _MAGIC and middle + its_length == len(body):
            try:
                membership = members.decode(body[_FIELDS.size : middle], set_at)
                pending = Installation(index, term, members.decode(body[middle:], its_set_at)) if index else None
            except ValueError as error:
                raise LogCorrupt(f"{path}: {error}; {_ADVICE}") from error
            return LogBase(membership, pending)
    raise LogCorrupt(f"{path}: the cluster's members cannot be read; {_ADVICE}")


_ADVICE = (
    "remove this node from the cluster, and add it again with an empty directory. If there is no other node, use "
    "`keelfs backup restore`"
)
