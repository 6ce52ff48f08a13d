"""The durable term and vote of a node.

A small checksummed file, replaced atomically by every `save`. If it cannot be read, the node does not start: a forgotten vote
can be cast twice, so there is no safe default.

Updating two copies in place would be faster, because it needs no rename. But after a failed sync, reading the copies does not
show which of them is really on the disk, so a later power loss could destroy both.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Callable
from typing import NamedTuple

from crc32c import crc32c

from keelfs.base import pods
from keelfs.raft.errors import LogCorrupt, Stopped
from keelfs.raft.log.atomic_file import load
from keelfs.raft.log.disk import Disk
from keelfs.raft.log.reserve import Reserve

FILE_NAME = "hard_state"
VOTE_MAX = 64

_FIELDS = struct.Struct("<8sQB64s")  # magic with version, term, length of the vote, vote
_CRC = struct.Struct("<I")
_MAGIC = b"KEELVOT1"
_ADVICE = (
    f"voting without knowing term and vote could elect two leaders; {pods.replace_node()}. "
    "On a single server, delete only this file instead"
)


class HardState(NamedTuple):
    term: int = 0
    voted_for: str = ""  # a node's name, or "" if this node has not voted in this term


class HardStateFile:
    """Owns the file of one directory, which the caller has locked."""

    def __init__(self, disk: Disk, directory: str, *, must_exist: bool = False, reserve: Reserve | None = None) -> None:
        """Read the file, or create it if it is missing, unless `must_exist`. Raises LogCorrupt, Stopped, OSError."""
        self._directory = directory
        self._reserve = reserve or Reserve(disk, directory)
        self._stopped: str | None = None
        path = os.path.join(directory, FILE_NAME)
        data = load(disk, directory, FILE_NAME, _FIELDS.size + _CRC.size)
        if data is None and must_exist:
            raise LogCorrupt(f"{path}: the file is missing; {_ADVICE}")
        self.state = HardState() if data is None else _decode(data, path)
        # The file just read may be only in the page cache. Make it durable, or a power loss could undo a vote that this node
        # has confirmed in the meantime.
        self._write(self.state, self._reserve.replace if data is None else self._reserve.make_durable)

    def save(self, state: HardState) -> None:
        """Save the state durably. Raises Stopped if the disk fails: the content is unknown until the file is reopened."""
        if self._stopped is not None:
            raise Stopped(self._stopped)
        self._write(state, self._reserve.replace)

    def _write(self, state: HardState, write: Callable[[str, bytes], None]) -> None:
        data = _encode(state)
        try:
            write(FILE_NAME, data)
        except OSError as error:
            self._stopped = f"term and vote could not be saved in {self._directory}: {error}"
            raise Stopped(self._stopped) from error
        self.state = state


def _encode(state: HardState) -> bytes:
    vote = state.voted_for.encode()
    if len(vote) > VOTE_MAX:
        raise ValueError(f"a node id of {len(vote)} bytes is too long, the limit is {VOTE_MAX}")
    fields = _FIELDS.pack(_MAGIC, state.term, len(vote), vote)
    return fields + _CRC.pack(crc32c(fields))


def _decode(data: bytes, path: str) -> HardState:
    fields = data[: _FIELDS.size]
    if len(data) == _FIELDS.size + _CRC.size and _CRC.unpack(data[_FIELDS.size :])[0] == crc32c(fields):
        magic, term, length, vote = _FIELDS.unpack(fields)
        if magic == _MAGIC:
            return HardState(term, vote[:length].decode())
    raise LogCorrupt(f"{path}: the term and the vote cannot be read; {_ADVICE}")
