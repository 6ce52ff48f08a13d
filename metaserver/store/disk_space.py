"""Limits the disk space that long reads and copies of the state may take."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Final

from keelfs.metaserver.store.errors import StoreFull

#: A copy must leave this much of the disk free. A long read may always use up to this much space.
MARGIN_BYTES: Final = 128 << 20


def fills_disk(path: Path, cost_bytes: int) -> bool:
    """Whether a long read, which has used `cost_bytes` of disk space, must be stopped. Raises OSError.

    That is the case if it has used more than MARGIN_BYTES, and more than the space that is still free.
    """
    return cost_bytes > MARGIN_BYTES and cost_bytes > shutil.disk_usage(path).free


def require_for_copy(path: Path, size: int, copied_bytes: int) -> None:
    """Raise StoreFull unless the rest of a copy of `size` bytes fits on the disk. Small copies always pass. Raises OSError.

    Call it for each piece. If two concurrent copies do not both fit, the one with more left to write then fails.
    """
    needed, free = size - copied_bytes + MARGIN_BYTES, shutil.disk_usage(path).free
    if size > MARGIN_BYTES and needed > free:
        raise StoreFull(
            f"{path}: a copy of the state needs {(needed >> 20) + 1} MiB, but {free >> 20} are free; add space, or wait "
            "until this node has sent its other copy"
        )
