"""Stores the use map: the day on which each file was last read (docs/internals/last-use.md).

A page has the days of 256 consecutive inode numbers of one volume. Days count from 1970 in UTC, and 0 means never. Only
inodes that exist have a day, and a page without a day is deleted (invariant I62).
"""

from __future__ import annotations

import struct
from typing import Final

from keelfs.core import keys
from keelfs.core.errors import CorruptState
from keelfs.core.txn import ReadTxn, WriteTxn

DAY_NS: Final = 86_400 * 10**9
PAGE_INODES: Final = 256
#: The day of a file whose page was damaged. It is later than any other, so the file counts as in use.
UNKNOWN_DAY: Final = 0xFFFF

_VERSION: Final = b"\x01"
_DAYS: Final = struct.Struct(f"<{PAGE_INODES}H")
_EMPTY: Final = _VERSION + bytes(_DAYS.size)


def day_at(wall_ns: int) -> int:
    """Return the day to record for a time of day, clamped to the valid range in case the clock is wrong."""
    return max(1, min(wall_ns // DAY_NS, UNKNOWN_DAY - 1))


def day_of(txn: ReadTxn, volume: int, ino: int) -> int:
    """Return the day of an inode's last read, or 0 if there is none. Raises CorruptState."""
    page = txn.get(keys.use_page(volume, ino // PAGE_INODES))
    offset = 1 + 2 * (ino % PAGE_INODES)
    return 0 if page is None else int.from_bytes(_checked(page)[offset : offset + 2], "little")


def set_day(txn: WriteTxn, volume: int, ino: int, day: int) -> None:
    """Replace the day of an inode. Raises CorruptState."""
    key = keys.use_page(volume, ino // PAGE_INODES)
    offset = 1 + 2 * (ino % PAGE_INODES)
    stored = txn.get(key)
    if stored is None and not day:
        return
    old = _EMPTY if stored is None else _checked(stored)
    new = old[:offset] + day.to_bytes(2, "little") + old[offset + 2 :]
    if new == _EMPTY:
        txn.delete(key)
    elif new != old:
        txn.put(key, new)


def encode(days: list[int]) -> bytes:
    return _VERSION + _DAYS.pack(*days)


def decode(page: bytes) -> list[int]:
    """Decode the days of a page. Raises CorruptState."""
    return list(_DAYS.unpack_from(_checked(page), 1))


def _checked(page: bytes) -> bytes:
    if len(page) != len(_EMPTY) or page[:1] != _VERSION or page == _EMPTY:
        raise CorruptState(f"a page of the use map is not valid ({len(page)} bytes)")
    return page
