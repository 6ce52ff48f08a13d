"""Reserved disk space in a node's directory, so that a vote can be saved on a full disk.

Replacing a small file means writing a new one beside it, which needs free space. But a cluster whose disks are full must still
be able to elect a leader, or no client can delete anything. So a placeholder file occupies a few blocks. When a replacement
runs out of space, the placeholder is deleted, and afterwards recreated in the space that the replaced file has freed.
"""

from __future__ import annotations

import errno
import os

from keelfs.base.log import get_logger
from keelfs.raft.log.atomic_file import replace
from keelfs.raft.log.disk import Disk

FILE_NAME = "reserve"
BLOCK = 4096
SIZE = 4 * BLOCK  # each file that is first created on a full disk uses up one block
NO_SPACE = frozenset((errno.ENOSPC, errno.EDQUOT))

log = get_logger(__name__)


class Reserve:
    """Owns the file of one directory, which the caller has locked."""

    def __init__(self, disk: Disk, directory: str) -> None:
        """Allocate the reserve. Raises nothing: without space, there is simply no reserve."""
        self._disk = disk
        self._directory = directory
        self._path = os.path.join(directory, FILE_NAME)
        self._is_allocated = False  # whether the reserve has its full size
        self._fill()

    def replace(self, name: str, data: bytes) -> None:
        """Like atomic_file.replace, with the same errors, but also works on a full disk."""
        try:
            replace(self._disk, self._directory, name, data)
        except OSError as error:
            if error.errno not in NO_SPACE or FILE_NAME not in self._disk.list(self._directory):
                raise
            self._is_allocated = False
            self._disk.remove(self._path)
            self._disk.sync_directory(self._directory)
            replace(self._disk, self._directory, name, data)
        if not self._is_allocated:
            self._fill()

    def make_durable(self, name: str, data: bytes) -> None:
        """Make a file durable. `data` is its content, which was just read and may be only in the page cache.

        The content was synced before the file was renamed into place. So if the disk is too full to rewrite the file, it is
        enough to sync the directory.
        """
        try:
            self.replace(name, data)
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            self._disk.sync_directory(self._directory)

    def _fill(self) -> None:
        try:
            fd = self._disk.open(self._path, create=True)
            try:
                for offset in range(self._disk.size(fd) // BLOCK * BLOCK, SIZE, BLOCK):
                    self._disk.write_durable(fd, bytes(BLOCK), offset)
                self._is_allocated = True
            finally:
                self._disk.close(fd)
        except OSError as error:
            log.warning("not all the space for the next vote could be set aside: %s", error)
