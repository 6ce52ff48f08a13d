"""Keeps a node from starting after its state was found to differ from the majority's.

The file `diverged` marks the data directory, and holds the reason. Without that file, the node would serve the wrong state
again after a restart, until the difference is detected once more.
"""

from __future__ import annotations

import os
from typing import Final

from keelfs.base import pods
from keelfs.base.log import get_logger
from keelfs.raft.errors import LogCorrupt
from keelfs.raft.log import atomic_file
from keelfs.raft.log.disk import Disk

FILE_NAME: Final = "diverged"
_SIZE_MAX: Final = 4096
_ADVICE: Final = pods.replace_node()

log = get_logger(__name__)


def mark(disk: Disk, directory: str, reason: str) -> None:
    """Prevent nodes from starting here. A disk error is only logged: the node stops in any case."""
    try:
        atomic_file.replace(disk, directory, FILE_NAME, reason.encode()[:_SIZE_MAX])
    except OSError as error:
        log.warning("%s could not be marked as wrong: %s", directory, error)


def require_unmarked(disk: Disk, directory: str) -> None:
    """Raise LogCorrupt if the directory is marked as diverged, and OSError if the mark cannot be read."""
    reason = atomic_file.load(disk, directory, FILE_NAME, _SIZE_MAX)
    if reason is not None:
        text = reason.decode("utf-8", "replace")
        raise LogCorrupt(f"{os.path.join(directory, FILE_NAME)} says: {text}. The data on this disk is wrong; {_ADVICE}")
