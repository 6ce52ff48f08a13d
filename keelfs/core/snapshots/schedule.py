"""The record of a directory's snapshot schedule.

The leader executes the schedule, and removes it once the directory and its snapshots are gone.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from keelfs.core import codec, keys
from keelfs.core.errors import CorruptState
from keelfs.core.txn import ReadTxn

#: The most snapshots that a schedule may keep over all periods. This leaves the directory room for the next scheduled snapshots
#: and a few others.
KEPT_MAX: Final = 1000
#: Undo snapshots have this string as their `period`, and as the prefix of their names. They expire. This is the only period
#: that a client may give to a snapshot.
UNDO: Final = "before-restore"

_VALUE: Final = struct.Struct(">BHHHQ")


class Schedule(NamedTuple):
    """How many snapshots of each period are kept. All zeros means no schedule."""

    hourly: int = 0
    daily: int = 0
    weekly: int = 0


def encode(schedule: Schedule, creator: int) -> bytes:
    return _VALUE.pack(codec.VERSION, *schedule, creator)


def decode(value: bytes) -> Schedule:
    return Schedule._make(_fields(value)[1:-1])


def creator(value: bytes) -> int:
    """Return the identity that set an encoded schedule, as hashed by catalog.creator_of.

    The scheduled snapshots count against that identity's share.
    """
    return _fields(value)[-1]


def _fields(value: bytes) -> tuple[int, ...]:
    if len(value) != _VALUE.size or value[0] != codec.VERSION:
        raise CorruptState("not a schedule of snapshots")
    return _VALUE.unpack(value)


def of_directory(txn: ReadTxn, volume: int, directory: int) -> Schedule:
    value = txn.get(keys.schedule(volume, directory))
    return Schedule() if value is None else decode(value)
