"""Guards a cache directory in a shared location such as /var/tmp.

A cleanup job may remove the directory, and another user may then create one with the same name.
"""

from __future__ import annotations

import contextlib
import errno
import os
import weakref
from pathlib import Path

from keelfs.base.local_files import open_fd


class PrivateDirectory:
    """Keeps a directory open. `path` resolves to the directory that `reopen` last checked, even if another now has its name."""

    def __init__(self, name: Path) -> None:
        self._name = name
        self._fd = os.open(os.devnull, os.O_PATH)
        # Close the descriptor only at garbage collection, because a hung thread may still use the path.
        weakref.finalize(self, os.close, self._fd).atexit = False
        self.path = Path(f"/proc/self/fd/{self._fd}")

    def reopen(self) -> None:
        """Open the directory, and create it if it is missing. Raises OSError, also if it is not private."""
        with contextlib.suppress(FileExistsError):
            self._name.mkdir(mode=0o700)
        with open_fd(self._name, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW) as fd:
            if (info := os.fstat(fd)).st_uid != os.geteuid() or info.st_mode & 0o077:
                raise PermissionError(errno.EACCES, "another user has access to the directory")
            os.dup2(fd, self._fd, inheritable=False)
