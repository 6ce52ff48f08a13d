"""Remembers which owner and group the kernel has for each inode.

Only the kernel knows a caller's groups and capabilities. But before chmod, chown and the like, it compares them with its cached
owner and group, however old those are. Its verdict stands if the inode still has them (keelfs/client/files/permission.py).
"""

from __future__ import annotations

import functools
import struct
from collections.abc import Iterable
from typing import Final

from keelfs.client.operations import UNKNOWN_OWNER

_unpack: Final = struct.Struct("<Q60xII").unpack_from  # the inode, the owner and the group (protos/attr_layout.py)


@functools.lru_cache(1024)
def _shared(uid: int, gid: int) -> tuple[int, int]:
    """Return one tuple for the many inodes of an owner."""
    return uid, gid


class KernelOwners:
    def __init__(self) -> None:
        self._owners: dict[int, tuple[int, int]] = {}

    def of(self, ino: int) -> tuple[int, int]:
        """Return the kernel's owner and group of an inode, or UNKNOWN_OWNER."""
        return self._owners.get(ino, UNKNOWN_OWNER)

    def note_sent(self, raw: bytes) -> None:
        """Record the encoded attributes of a reply. The kernel may ignore them, so after two owners it may have either."""
        ino, uid, gid = _unpack(raw)
        owner = _shared(uid, gid)
        if self._owners.setdefault(ino, owner) != owner:
            self._owners[ino] = UNKNOWN_OWNER

    def note_inherited(self, ino: int) -> None:
        """Record that the kernel got an inode from an earlier worker."""
        self._owners[ino] = UNKNOWN_OWNER

    def forget(self, inodes: Iterable[int]) -> None:
        """Record that the kernel has evicted these inodes, or is certain to accept the next reply about them."""
        for ino in inodes:
            self._owners.pop(ino, None)
