"""A file that reserves disk space, so that a node with a full disk can still start, delete files and revoke grants.

A deletion needs a log entry, and the log is trimmed only after a checkpoint. Both need space before they free any. The file is
shrunk piece by piece as space is needed. If it were released at once, whatever has filled the disk would soon take that too.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import threading
from dataclasses import dataclass
from pathlib import Path
from typing import Final

SIZE_BYTES: Final = 8 << 20
#: Checkpoints may shrink the file down to _FOR_LOG_BYTES, and the log may shrink it further, down to _FOR_EMERGENCIES_BYTES.
_FOR_LOG_BYTES: Final = 4 << 20
_FOR_EMERGENCIES_BYTES: Final = 2 << 20
#: Enough for a small segment of the log, and a few small files.
_EMERGENCY_BYTES: Final = 384 << 10

_resizing: Final = threading.Lock()


@dataclass(frozen=True, slots=True)
class Ballast:
    """The ballast of a data directory. Implements the log's DiskRoom. Thread-safe; a failure to resize the file is ignored."""

    data_dir: Path
    reserve_bytes: int

    @property
    def path(self) -> Path:
        return self.data_dir / "state" / "ballast"

    def refill(self) -> None:
        """Grow the file to its full size, if the disk has at least twice the missing bytes free."""
        with contextlib.suppress(OSError):
            # Check the size first, because opening the file for writing would block if the disk hangs.
            if self.path.stat().st_size >= SIZE_BYTES:
                return
        with _resizing, contextlib.suppress(OSError), open(self.path, "ab", opener=_private) as file:
            if 0 < 2 * (SIZE_BYTES - file.tell()) <= shutil.disk_usage(self.data_dir).free:
                os.posix_fallocate(file.fileno(), 0, SIZE_BYTES)

    def can_spare(self, size: int) -> bool:
        return shutil.disk_usage(self.data_dir).free >= size + 2 * self.reserve_bytes

    def is_disk_full(self) -> bool:
        """Whether the disk may be too full even to log a revocation. Raises OSError."""
        return shutil.disk_usage(self.data_dir).free < _EMERGENCY_BYTES

    def release_for_checkpoint(self) -> None:
        self._release(SIZE_BYTES // 8, _FOR_LOG_BYTES)

    def release_for_log(self, size: int) -> None:
        self._release(size, _FOR_EMERGENCIES_BYTES)

    def release_for_emergency(self) -> None:
        """Make room for the log entry of a start or a revocation."""
        self._release(_EMERGENCY_BYTES, 0)

    def _release(self, size: int, min_bytes: int) -> None:
        with _resizing, contextlib.suppress(OSError), open(self.path, "r+b") as file:
            if (file_bytes := file.seek(0, os.SEEK_END)) > min_bytes:
                file.truncate(max(file_bytes - size, min_bytes))
                os.fsync(file.fileno())  # a journaling file system reuses the freed blocks only after a sync


def _private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)
