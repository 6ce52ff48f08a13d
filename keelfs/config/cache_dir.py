"""The default directory of the block cache. It is never in a home directory, which is often on a network and has a quota."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from keelfs.base.errors import ClientError
from keelfs.base.mount_table import mount_holding
from keelfs.base.user_namespace import own_user
from keelfs.config.runtime_dir import private_dir

ROOT_CACHE_DIR: Final = Path("/var/cache/keelfs")
#: Not tmpfs, whose pages count against a job's memory.
_LOCAL_DISKS: Final = frozenset(("ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "bcachefs", "overlay"))


def default_cache_dir(shared: Sequence[str] = ("/var/tmp", "/tmp")) -> Path | None:
    """Root's directory, or else a private one in the first of `shared` and $TMPDIR that is on a local disk, if any."""
    if not (user := own_user()[0]):
        return ROOT_CACHE_DIR
    for name in filter(None, (*shared, os.environ.get("TMPDIR"))):
        with contextlib.suppress(ClientError, OSError):  # it is read-only, or another user has taken the name
            above = Path(os.path.realpath(name))
            mount = mount_holding(above)
            if mount is not None and mount.fstype in _LOCAL_DISKS:
                return private_dir(above / f"keelfs-cache-{user}")
    return None
