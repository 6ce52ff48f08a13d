"""A disk in memory that loses power, fills up and fails: keelfs.raft.log.disk.Disk with every fault that the log must survive.

The page cache, which reads see, is separate from the durable data, which survives a power loss. `plan(n, fault)` makes the n-th
change from now fail. After a PowerLoss, `rebooted` returns the disk as it comes up again. Each 512-byte sector of an unfinished
write is then written fully, partly or not at all, and only a prefix of the name changes since the last directory sync survives.
`killed` returns the disk as the next process finds it if only the process has died.
"""

from __future__ import annotations

import errno
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum

SECTOR = 512


class PowerLoss(BaseException):
    """A simulated power loss. It is not an Exception, so that error handlers do not catch it."""


class Fault(Enum):
    POWER = "power"
    NO_SPACE = "no space"  # part of the data is written, then ENOSPC
    SYNC_FAILS = "sync fails"  # EIO; reads see the data, but the cache is marked clean and never writes it


@dataclass
class MemoryFile:
    durable: bytearray = field(default_factory=bytearray)
    cached: bytearray = field(default_factory=bytearray)
    dirty: set[int] = field(default_factory=set)  # cached sectors that may or may not have reached the disk

    def touch(self, data: bytes, offset: int) -> list[int]:
        """Write into the cache, and return the sectors that this changes."""
        if len(self.cached) < offset + len(data):
            self.cached.extend(bytes(offset + len(data) - len(self.cached)))
        self.cached[offset : offset + len(data)] = data
        return list(range(offset // SECTOR, -(-(offset + len(data)) // SECTOR)))

    def land(self, sector: int, size: int = SECTOR) -> None:
        """Make the first `size` bytes of a sector durable."""
        start = sector * SECTOR
        piece = self.cached[start : start + size]
        if len(self.durable) < len(self.cached):
            self.durable.extend(bytes(len(self.cached) - len(self.durable)))
        self.durable[start : start + len(piece)] = piece


class FaultyDisk:
    def __init__(self) -> None:
        self.names: dict[str, MemoryFile] = {}
        self.history: list[dict[str, MemoryFile]] = [{}]  # the durable names, then their state after each later change
        self.writes: list[tuple[str, int, int]] = []  # every completed write: path at opening, offset, size
        self.before_write: Callable[[], None] = lambda: None
        self._handles: dict[int, tuple[str, MemoryFile]] = {}
        self._locks: dict[int, str] = {}
        self._next_fd = 3
        self._countdown = 0
        self._fault: Fault | None = None
        self._part = 0.5
        self._dead = False

    # -- faults --------------------------------------------------------------------------------------------------------------

    def plan(self, changes: int, fault: Fault, part: float = 0.5) -> None:
        """Make the `changes`-th change from now fail. A write that runs out of space stores the fraction `part` of its data."""
        self._countdown, self._fault, self._part = changes, fault, part

    def _change(self) -> Fault | None:
        """Count one change, and return the fault that is planned for it, if any."""
        if self._dead:
            raise PowerLoss
        if self._countdown:
            self._countdown -= 1
            if not self._countdown:
                return self._fault
        return None

    def _change_name(self) -> None:
        fault = self._change()
        if fault is Fault.POWER:
            self._dead = True
            raise PowerLoss
        if fault is not None:
            raise OSError(errno.ENOSPC if fault is Fault.NO_SPACE else errno.EIO, fault.value)

    def rebooted(self, rng: random.Random) -> FaultyDisk:
        disk = FaultyDisk()
        disk.names = dict(rng.choice(self.history))
        disk.history = [dict(disk.names)]
        for file in {id(file): file for file in disk.names.values()}.values():
            for sector in sorted(file.dirty):
                file.land(sector, rng.choice((0, SECTOR, SECTOR, rng.randrange(SECTOR))))
            file.dirty = set()
            file.cached = bytearray(file.durable)
        return disk

    def killed(self) -> FaultyDisk:
        disk = FaultyDisk()
        disk.names, disk.history = dict(self.names), [*map(dict, self.history)]
        return disk

    # -- raft.log.disk.Disk --------------------------------------------------------------------------------------------------

    def make_directory(self, path: str) -> None:
        pass

    def list(self, directory: str) -> list[str]:
        prefix = directory.rstrip("/") + "/"
        return list(dict.fromkeys(path.removeprefix(prefix).split("/")[0] for path in self.names if path.startswith(prefix)))

    def lock(self, directory: str) -> int:
        if directory in self._locks.values():
            raise OSError(errno.EBUSY, "in use by another process", directory)
        self._next_fd += 1
        self._locks[self._next_fd] = directory
        return self._next_fd

    def open(self, path: str, *, create: bool = False) -> int:
        if path not in self.names:
            if not create:
                raise FileNotFoundError(errno.ENOENT, "no such file", path)
            self._change_name()
            self.names[path] = MemoryFile()
            self._record_names()
        self._next_fd += 1
        self._handles[self._next_fd] = (path, self.names[path])
        return self._next_fd

    def close(self, fd: int) -> None:
        if fd not in self._handles and fd not in self._locks:
            raise OSError(errno.EBADF, "closed twice")
        self._handles.pop(fd, None)
        self._locks.pop(fd, None)

    def size(self, fd: int) -> int:
        return len(self._handles[fd][1].cached)

    def allocate(self, fd: int, size: int) -> None:
        self._change_name()
        file = self._handles[fd][1]
        missing = size - len(file.cached)
        if missing > 0:
            file.cached.extend(bytes(missing))

    def read(self, fd: int, count: int, offset: int) -> bytes:
        return bytes(self._handles[fd][1].cached[offset : offset + count])

    def write_durable(self, fd: int, data: bytes, offset: int) -> None:
        self.before_write()
        path, file = self._handles[fd]
        fault = self._change()
        if fault is Fault.NO_SPACE:
            file.dirty.update(file.touch(data[: int(len(data) * self._part)], offset))
            raise OSError(errno.ENOSPC, "no space left on device")
        sectors = file.touch(data, offset)
        if fault is Fault.SYNC_FAILS:
            file.dirty.difference_update(sectors)
            raise OSError(errno.EIO, "input/output error")
        if fault is Fault.POWER:
            file.dirty.update(sectors)
            self._dead = True
            raise PowerLoss
        # As RWF_DSYNC: the pages of this write are durable now; an earlier write elsewhere in the file may still not be.
        for sector in sectors:
            file.land(sector)
        file.dirty.difference_update(sectors)
        self.writes.append((path, offset, len(data)))

    def write_zeros(self, fd: int, count: int, offset: int) -> None:
        self.write_durable(fd, bytes(count), offset)

    def rename(self, source: str, target: str) -> None:
        self._change_name()
        self.names[target] = self.names.pop(source)
        self._record_names()

    def remove(self, path: str) -> None:
        self._change_name()
        del self.names[path]
        self._record_names()

    def sync_directory(self, directory: str) -> None:
        self._change_name()
        self.history = [dict(self.names)]

    def _record_names(self) -> None:
        self.history.append(dict(self.names))


class InlineHousekeeper:
    """Does the housekeeping at once, so that a test decides when it happens."""

    def submit(self, job: Callable[[], None]) -> None:
        job()

    def close(self) -> None:
        pass
