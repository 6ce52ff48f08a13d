"""All inodes of a state in columns: about 70 bytes each, found by number.

A row is an inode's position in the order of numbers. Rules read the columns. Data that few inodes have (attributes, ACLs) is
not here, only a flag for it (`rare`).
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from typing import Final

from keelfs.core.inode.inode_flags import TRASH, TRASHED
from keelfs.core.inode.usage import bytes_of
from keelfs.core.model import Inode

NOWHERE: Final = -1
DIRECTORY: Final = 0o4
REGULAR: Final = 0o10
SYMLINK: Final = 0o12

_PAGE_BITS: Final = 6
_IN_PAGE: Final = (1 << _PAGE_BITS) - 1


class InodeTable:
    """Filled by `add` in ascending order of the numbers."""

    def __init__(self) -> None:
        self.number = array("Q")
        self.mode = array("H")
        self.uid = array("I")
        self.gid = array("I")
        self.nlink = array("I")
        self.size = array("Q")
        self.volume = array("I")
        self.parent = array("Q")
        self.allocated = array("Q")
        self.charged = array("Q")  # bytes
        self.next_cookie = array("Q")
        self.rare = False
        self.of_trash: set[int] = set()  # directories of the trash itself
        self.trashed: set[int] = set()  # its entries
        #: The row of the first inode in each block of 64 numbers, which limits a search to one block.
        self._pages: dict[int, int] = {}

    def __len__(self) -> int:
        return len(self.number)

    def add(self, inode: Inode) -> None:
        self._pages.setdefault(inode.ino >> _PAGE_BITS, len(self.number))
        self.number.append(inode.ino)
        self.mode.append(inode.mode)
        self.uid.append(inode.uid)
        self.gid.append(inode.gid)
        self.nlink.append(inode.nlink)
        self.size.append(inode.size)
        self.volume.append(inode.volume)
        self.parent.append(inode.parent)
        self.allocated.append(inode.allocated)
        self.charged.append(bytes_of(inode))
        self.next_cookie.append(inode.next_cookie)
        if inode.xattr_bytes or inode.acl or inode.default_acl:
            self.rare = True
        if inode.flags & TRASH:
            self.of_trash.add(inode.ino)
        if inode.flags & TRASHED:
            self.trashed.add(inode.ino)

    def find(self, ino: int) -> int:
        """The row of an inode; NOWHERE if it does not exist."""
        start = self._pages.get(ino >> _PAGE_BITS)
        if start is None:
            return NOWHERE
        last = min(start + (ino & _IN_PAGE), len(self.number) - 1)
        if self.number[last] == ino:  # no number is missing in this block
            return last
        row = bisect_left(self.number, ino, start, last)
        return row if self.number[row] == ino else NOWHERE

    def first_from(self, ino: int) -> int:
        """The row of the first inode with this number or a higher one; the table's length if there is none."""
        return bisect_left(self.number, ino)

    def type(self, row: int) -> int:
        """st_mode >> 12."""
        return self.mode[row] >> 12

    def is_living_directory(self, row: int) -> bool:
        return row >= 0 and self.mode[row] >> 12 == DIRECTORY and self.nlink[row] > 0
