"""The day on which each file was last read."""

from __future__ import annotations

from typing import Final

from keelfs.core import keys
from keelfs.core.txn import ReadTxn

DAY_NS: Final = 86_400 * 10**9


class UseMap:
    """Reads the days of one volume."""

    def __init__(self, txn: ReadTxn, volume: int) -> None:
        self._txn = txn
        self._volume = volume

    def read_ns(self, ino: int) -> int:
        """The end of the day (UTC) on which the file was last read; 0 if it never was."""
        page, at = self._txn.get(keys.use_page(self._volume, ino >> 8)) or b"", 1 + 2 * (ino & 255)
        day = int.from_bytes(page[at : at + 2], "little")
        return day and (day + 1) * DAY_NS
