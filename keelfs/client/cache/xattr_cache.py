"""Remembers which extended attributes an inode does not have.

The kernel asks for `security.capability` before the first write to every file, and `ls -l` asks for every file's label. The
answer is nearly always no. If an inode has no extended attributes at all, its attributes say so (NO_XATTRS); this cache is for
inodes that have others. An entry is valid until a notification or a call on this mount changes the inode.
"""

from __future__ import annotations

from typing import Final

from keelfs.base.bounded import Recent
from keelfs.core.inode import acl

_BITS: Final = {
    b"security.capability": 1,
    acl.ACCESS: 2,
    acl.DEFAULT: 4,
    b"security.selinux": 8,
    b"security.ima": 16,
    b"security.evm": 32,
}
_LIMIT: Final = 100_000


class AbsentXattrs:
    def __init__(self) -> None:
        self._absent: Recent[int, int] = Recent(_LIMIT)

    def is_absent(self, ino: int, name: bytes) -> bool:
        bit = _BITS.get(name)
        return bit is not None and bool((self._absent.get(ino) or 0) & bit)

    def note(self, ino: int, name: bytes) -> None:
        """Record that the inode lacks this attribute. Only frequently requested names are kept."""
        bit = _BITS.get(name)
        if bit is not None:
            self._absent.put(ino, (self._absent.get(ino) or 0) | bit)

    def drop(self, ino: int) -> None:
        self._absent.drop(ino)

    def clear(self) -> None:
        self._absent.clear()
