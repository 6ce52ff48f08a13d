"""The kernel's file handles, and which of them have a backing file.

The kernel keeps an inode in one mode while it is open: all its handles use the same backing file, or none has one. An open that
breaks this rule fails with EIO. A handle counts here from before the reply until its RELEASE, so for longer than in the kernel.
"""

from __future__ import annotations

import os

from keelfs.client.files.open_files import flags_of
from keelfs.fuseclient.passthrough.records import PassthroughNotes


class KernelHandles:
    """The backing file of each open handle, including the handles that earlier workers have opened."""

    def __init__(self, records: PassthroughNotes) -> None:
        self._records = records
        self._backings: dict[int, dict[int, int]] = {}  # by inode and handle; 0 = none
        for fh, ino, backing in records.handles():
            self._backings.setdefault(ino, {})[fh] = backing

    def is_open(self, ino: int) -> bool:
        return ino in self._backings

    def backing(self, ino: int) -> int:
        """The backing file that the next open must name; 0 if no handle has one."""
        handles = self._backings.get(ino)
        return next(iter(handles.values())) if handles else 0

    def has_writers(self, ino: int) -> bool:
        return any(flags_of(fh) & os.O_ACCMODE for fh in self._backings.get(ino, ()))

    def add(self, ino: int, fh: int, backing: int) -> None:
        self._records.opened(fh, ino, backing)
        self._backings.setdefault(ino, {})[fh] = backing

    def remove(self, ino: int, fh: int) -> None:
        handles = self._backings.get(ino, {})
        if handles.pop(fh, None) is not None:
            self._records.closed(fh)
            if not handles:
                del self._backings[ino]
