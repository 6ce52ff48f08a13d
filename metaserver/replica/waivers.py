"""Waivers: log entries whose failing operations the operator allows nodes to refuse.

An entry that fails on cluster-wide metadata stops every node, and stops it again at each start. When the index of the entry is
in the file `waived` in a node's directory, the node applies the operations that succeed and refuses the others with an error.
Nothing acknowledged is lost, because the entry was never applied. Every node needs the same waiver. A node without it stops at
the entry as before, so nodes cannot diverge.
"""

from __future__ import annotations

import errno
import json
import os
from pathlib import Path
from typing import Final

from keelfs.raft.errors import Refused
from keelfs.raft.log import atomic_file
from keelfs.raft.log.disk import RealDisk

FILE_NAME: Final = "waived"
WAIVERS_MAX: Final = 1000
_SIZE_MAX: Final = 32 * WAIVERS_MAX


def load(directory: Path) -> frozenset[int]:
    """Return the indexes of the waived entries. Raises Refused if the file is damaged, and OSError if it cannot be read."""
    if not directory.is_dir():
        return frozenset()
    data = atomic_file.load(RealDisk(), os.fspath(directory), FILE_NAME, _SIZE_MAX)
    if data is None:
        return frozenset()
    try:
        return frozenset([int(index) for index in json.loads(data)])
    except (ValueError, TypeError) as error:
        text = f"{directory / FILE_NAME} is not a list of indexes; remove it, and repeat `keelfs cluster waive`"
        raise Refused(errno.EINVAL, text) from error


def add(directory: Path, index: int) -> None:
    """Waive an entry, durably. Raises Refused and OSError."""
    waived = load(directory) | {index}
    if len(waived) > WAIVERS_MAX:
        raise Refused(errno.ENOSPC, f"{WAIVERS_MAX} entries are waived already; restore a backup")
    atomic_file.replace(RealDisk(), os.fspath(directory), FILE_NAME, json.dumps(sorted(waived)).encode())
