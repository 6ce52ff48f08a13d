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
#: tmpfs is excluded, because its pages count against a job's memory.
LOCAL_DISKS: Final = frozenset(("ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "bcachefs", "overlay"))


def default_cache_dir(shared: Sequence[str] = ("/var/tmp", "/tmp")) -> Path | None:
    """Return the default cache directory, or None if there is no local disk for it.

    Root uses ROOT_CACHE_DIR. Other users get a private directory in the first of `shared` and $TMPDIR that is on a local disk.
    """
    if not (user := own_user()[0]):
        return ROOT_CACHE_DIR
    for name in filter(None, (*shared, os.environ.get("TMPDIR"))):
        # Try the next directory if this one is read-only, or another user has taken the name.
        with contextlib.suppress(ClientError, OSError):
            parent = Path(os.path.realpath(name))
            mount = mount_holding(parent)
            if mount is not None and mount.fstype in LOCAL_DISKS:
                return private_dir(parent / f"keelfs-cache-{user}")
    return None
