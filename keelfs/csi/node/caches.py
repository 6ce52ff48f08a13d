"""Block caches on the node's disks. Each mount has its own directory, which the next mount of the same claim reuses."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from keelfs.csi.node.record import NodeMountRecord
    from keelfs.csi.parameters import MountSettings

_KEEP_S: Final = 7 * 24 * 3600
_PATTERN: Final = "mount-" + "[0-9a-f]" * 32


def prepare(settings: MountSettings, record: NodeMountRecord) -> None:
    """Create a mount's cache directory on the node, if it uses a hostPath. Raises OSError."""
    kind, _, location = settings.cache.partition(":")
    if kind == "hostPath":
        path = Path(location, record.cache_name)
        path.mkdir(0o700, exist_ok=True)
        os.chown(path, record.user, record.user)
        os.utime(path)


def expired(cache_dirs: Iterable[str], in_use: Collection[str], now_s: float) -> list[Path]:
    """Return the caches that no mount has used for a week, and update the mtime of the caches named in `in_use`."""
    unused = []
    for path in (path for directory in cache_dirs for path in Path(directory).glob(_PATTERN)):
        with contextlib.suppress(OSError):
            if path.name in in_use:
                os.utime(path, (now_s, now_s))
            elif path.stat().st_mtime < now_s - _KEEP_S:
                unused.append(path)
    return unused
