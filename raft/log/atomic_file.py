"""Small files that are replaced atomically: after a crash at any moment, the old or the new content is there."""

from __future__ import annotations

import os

from keelfs.raft.log.disk import Disk

DRAFT_SUFFIX = ".new"


def replace(disk: Disk, directory: str, name: str, data: bytes) -> None:
    """Replace the content; durable on return. After OSError either content may survive."""
    path = os.path.join(directory, name)
    draft = path + DRAFT_SUFFIX
    # Remove any draft that an earlier crash has left. `open` does not truncate, so the tail of a longer draft would stay in the
    # new file.
    if name + DRAFT_SUFFIX in disk.list(directory):
        disk.remove(draft)
    fd = disk.open(draft, create=True)
    try:
        disk.write_durable(fd, data, 0)
    finally:
        disk.close(fd)
    # The data is durable before the rename, so a crash cannot leave a partial file under the final name. The directory sync
    # then keeps a power loss from bringing the old file back.
    disk.rename(draft, path)
    disk.sync_directory(directory)


def load(disk: Disk, directory: str, name: str, size_max: int) -> bytes | None:
    """Read up to `size_max` bytes of a file. Returns None if it does not exist."""
    if name not in disk.list(directory):
        return None
    fd = disk.open(os.path.join(directory, name))
    try:
        return disk.read(fd, size_max, 0)
    finally:
        disk.close(fd)
