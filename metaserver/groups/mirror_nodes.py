"""Passes the names of a mirror's nodes from its first Raft group to the others, so that those nodes may join them.

Other clusters use the catalog for this, but a mirror's catalog lists the nodes of its source. So the first group's server
writes a file into each group's data directory, with one name per line.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final

from keelfs.raft.log import atomic_file
from keelfs.raft.log.disk import RealDisk

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

_FILE_NAME: Final = "mirror-nodes"
_SIZE_MAX: Final = 16 << 10


def read(directory: Path) -> list[str]:
    """Read the saved node names; empty if the file cannot be read."""
    try:
        with open(directory / _FILE_NAME, encoding="ascii", errors="replace") as file:
            return file.read(_SIZE_MAX).split()
    except OSError:
        return []


def write(directory: Path, names: Sequence[str]) -> None:
    """Save the node names, if they have changed. Raises OSError."""
    if read(directory) != list(names):
        atomic_file.replace(RealDisk(), os.fspath(directory), _FILE_NAME, "".join(f"{name}\n" for name in names).encode())
