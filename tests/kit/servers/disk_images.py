"""Copies of a data directory on which a server starts."""

from __future__ import annotations

import shutil
from pathlib import Path

from keelfs.metaserver import copy_guard


def clone_disk(data: Path, target: Path) -> None:
    """Copy a data directory so that its server does not notice, as with a snapshot of the disk."""
    shutil.copytree(data, target, ignore=shutil.ignore_patterns(copy_guard.FILE_NAME, "admin"))  # "admin" holds sockets
