"""The kernel's file handles, and which of them have a backing file.

The kernel requires that all open handles of an inode use the same backing file, or that none has one. An open that breaks this
rule fails with EIO. This table lists a handle from before the reply to its open until its RELEASE, which covers the handle's
whole lifetime in the kernel.
"""

from __future__ import annotations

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

    def add(self, ino: int, fh: int, backing: int) -> None:
        self._records.opened(fh, ino, backing)
        self._backings.setdefault(ino, {})[fh] = backing

    def remove(self, ino: int, fh: int) -> None:
        handles = self._backings.get(ino, {})
        if handles.pop(fh, None) is not None:
            self._records.closed(fh)
            if not handles:
                del self._backings[ino]
