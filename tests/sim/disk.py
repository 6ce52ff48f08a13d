"""The disk of a simulated node: a faulty_disk.FaultyDisk that can also be temporarily full and have bits flipped."""

from __future__ import annotations

import errno
import random

from tests.kit.servers.faulty_disk import Fault, FaultyDisk


class SimDisk(FaultyDisk):
    def __init__(self) -> None:
        super().__init__()
        self.full = False

    def allocate(self, fd: int, size: int) -> None:
        self._refuse_if_full()
        super().allocate(fd, size)

    def open(self, path: str, *, create: bool = False) -> int:
        if create and path not in self.names:
            self._refuse_if_full()
        return super().open(path, create=create)

    def write_durable(self, fd: int, data: bytes, offset: int) -> None:
        """Write and sync. On a full disk, a write that would extend the file fails with ENOSPC."""
        if self.full and offset + len(data) > self.size(fd):
            raise OSError(errno.ENOSPC, "no space left on device")
        super().write_durable(fd, data, offset)

    def flip_bit(self, rng: random.Random, path: str, start: int, stop: int) -> None:
        """Flip one random bit in the byte range [start, stop) of a file, both on disk and in the page cache."""
        file = self.names[path]
        offset, bit = rng.randrange(start, stop), 1 << rng.randrange(8)
        for data in (file.cached, file.durable):
            if offset < len(data):
                data[offset] ^= bit

    def copy(self) -> SimDisk:
        """Return an independent copy of the disk. Processes must not be running on it."""
        disk = SimDisk()
        disk._take(self.killed())
        for path, file in disk.names.items():
            disk.names[path] = copy = type(file)(bytearray(file.durable), bytearray(file.cached), set(file.dirty))
            assert copy is not file
        disk.history = [dict(disk.names)]
        return disk

    def after_power_loss(self, rng: random.Random) -> SimDisk:
        return self._next(self.rebooted(rng))

    def after_kill(self) -> SimDisk:
        return self._next(self.killed())

    def _next(self, disk: FaultyDisk) -> SimDisk:
        successor = SimDisk()
        successor._take(disk)
        successor.full = self.full
        return successor

    def _take(self, disk: FaultyDisk) -> None:
        self.names, self.history = disk.names, disk.history

    def _refuse_if_full(self) -> None:
        if self.full:
            raise OSError(errno.ENOSPC, "no space left on device")


__all__ = ["Fault", "SimDisk"]
