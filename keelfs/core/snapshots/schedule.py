"""The record of a directory's schedule. The leader executes it, and removes it after the directory and its snapshots."""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from keelfs.core import codec, keys
from keelfs.core.errors import CorruptState
from keelfs.core.txn import ReadTxn

#: The sum of all periods. A directory then has room for the next snapshots, and for a few others.
KEPT_MAX: Final = 1000
#: The period of the undo snapshots of a restore, and how their names begin. They expire, and clients may create them.
UNDO: Final = "before-restore"

_VALUE: Final = struct.Struct(">BHHHQ")


class Schedule(NamedTuple):
    """How many snapshots of each period are kept. All 0: there is no schedule."""

    hourly: int = 0
    daily: int = 0
    weekly: int = 0


def encode(one: Schedule, creator: int) -> bytes:
    return _VALUE.pack(codec.VERSION, *one, creator)


def decode(value: bytes) -> Schedule:
    return Schedule._make(_fields(value)[1:-1])


def creator(value: bytes) -> int:
    """Who has set the schedule (catalog.creator_of). Its snapshots count as theirs."""
    return _fields(value)[-1]


def _fields(value: bytes) -> tuple[int, ...]:
    if len(value) != _VALUE.size or value[0] != codec.VERSION:
        raise CorruptState("not a schedule of snapshots")
    return _VALUE.unpack(value)


def of_directory(txn: ReadTxn, volume: int, directory: int) -> Schedule:
    value = txn.get(keys.schedule(volume, directory))
    return Schedule() if value is None else decode(value)
