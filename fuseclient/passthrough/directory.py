"""The directory with the copies of one mount: CACHE_DIR/copies/NAME. No other mount reads it.

The mount locks its directory, and removes it at unmount. Mounts also remove the directories of dead mounts. A directory counts
as dead if it is neither locked nor recently modified. The modification time protects the directory during a takeover, when no
worker holds the lock.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import secrets
import shutil
import threading
from pathlib import Path
from typing import Final

from keelfs.base.local_files import ensure_directory, open_fd
from keelfs.client.blocks.disk.space import shortage

ABANDONED_S: Final = 600.0
_NAME_BYTES: Final = 12


def new_path(cache_dir: Path) -> Path:
    return cache_dir.absolute() / "copies" / secrets.token_hex(_NAME_BYTES)


class CopyDirectory:
    def __init__(self, path: Path) -> None:
        self.path = path
        self._lock = contextlib.ExitStack()
        self._renewing = threading.Lock()

    def renew(self) -> None:
        """Create the directory if it is missing, and touch and lock it to show that the mount is alive. Raises OSError."""
        ensure_directory(self.path)
        os.utime(self.path)
        with self._renewing:
            self._lock.close()
            fd = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
            self._lock.callback(os.close, fd)
            fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)

    def available_bytes(self, free_share: float) -> int:
        """Return how many bytes may be written while the fraction `free_share` of the disk stays free. Raises OSError."""
        if not self.path.exists():  # the cache directory was emptied
            self.renew()
        return -shortage(self.path, free_share).size

    def sweep(self, now_s: float) -> None:
        """Remove the directories of dead mounts. Blocks. `now_s` is the Unix time."""
        # Match only generated names, because "copies" may be an existing directory with the user's own files.
        for other in self.path.parent.glob("[0-9a-f]" * 2 * _NAME_BYTES):
            with contextlib.suppress(OSError), open_fd(other, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW) as fd:
                if os.fstat(fd).st_mtime < now_s - ABANDONED_S:
                    fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    shutil.rmtree(other)

    def remove(self) -> None:
        """Delete the directory and release its lock. Blocks."""
        shutil.rmtree(self.path, ignore_errors=True)
        self._lock.close()
