"""All inodes of a state in columns: about 70 bytes each, found by number.

A row is an inode's position in the order of numbers. Rules read the columns. Data that few inodes have (attributes, ACLs) is
not here, only a flag for it (`has_rare`).
"""

from __future__ import annotations

import re
from array import array
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from typing import Final

from keelfs.core.inode.inode_flags import JUNCTION, TRASH, TRASHED
from keelfs.core.inode.usage import bytes_of
from keelfs.core.invariants.workspace import Workspace
from keelfs.core.model import Inode

NOWHERE: Final = -1
DIRECTORY: Final = 0o4
REGULAR: Final = 0o10
SYMLINK: Final = 0o12

_OF_TRASH, _JUNCTION = 1, 2
_COPIED: Final = ("mode", "uid", "gid", "nlink", "size", "volume", "parent", "allocated", "next_cookie")


class InodeTable:
    """All inodes of a state, in columns in the workspace. Call `write` for all rows, then `finish`."""

    def __init__(self, workspace: Workspace, rows: int) -> None:
        self.number, self.size, self.parent, self.allocated, self.next_cookie = (workspace.column("Q", rows) for _ in range(5))
        self.charged = workspace.column("Q", rows)  # bytes
        self.uid, self.gid, self.nlink, self.volume = (workspace.column("I", rows) for _ in range(4))
        self.mode = workspace.column("H", rows)
        self._type, self._is_rare, self._marks = (workspace.column("B", rows) for _ in range(3))
        self.is_trashed = workspace.column("B", rows)  # an entry of the trash
        self.of_trash: set[int] = set()  # directories of the trash itself
        self.junctions: list[int] = []
        self.has_rare = False
        self._rows = rows
        self._missing = 0  # numbers below the last one that was found

    def __len__(self) -> int:
        return self._rows

    def write(self, row: int, inodes: Sequence[Inode]) -> None:
        """Fill the rows from `row` on."""
        of = dict(zip(Inode._fields, zip(*inodes, strict=True), strict=True))
        rare = zip(of["xattr_list"], of["attribute_bytes"], of["acl"], of["default_acl"], strict=True)
        for column, values in (
            (self.number, of["ino"]),
            *[(getattr(self, name), of[name]) for name in _COPIED],
            (self.charged, map(bytes_of, inodes)),
            (self._type, [mode >> 12 for mode in of["mode"]]),
            (self._is_rare, map(any, rare)),
            (self._marks, [_OF_TRASH if flags & TRASH else _JUNCTION if flags & JUNCTION else 0 for flags in of["flags"]]),
            (self.is_trashed, [bool(flags & TRASHED) for flags in of["flags"]]),
        ):
            column[row : row + len(inodes)] = array(column.format, values)

    def finish(self) -> None:
        self.of_trash = {self.number[row] for row in rows_with(self._marks, _OF_TRASH)}
        self.junctions = [self.number[row] for row in rows_with(self._marks, _JUNCTION)]
        self.has_rare = next(rows_with(self._is_rare, 1), None) is not None

    def rows_of(self, kind: int) -> Iterator[int]:
        """The rows of one type."""
        return rows_with(self._type, kind)

    def find(self, ino: int) -> int:
        """The row of an inode; NOWHERE if it does not exist."""
        row = ino - self._missing  # inodes that are looked up in turn mostly have no gap between them
        if 0 <= row < self._rows and self.number[row] == ino:
            return row
        row = bisect_left(self.number, ino)
        if row == self._rows or self.number[row] != ino:
            return NOWHERE
        self._missing = ino - row
        return row

    def first_from(self, ino: int) -> int:
        """The row of the first inode with this number or a higher one; the table's length if there is none."""
        return bisect_left(self.number, ino)

    def type(self, row: int) -> int:
        """The inode's file type: st_mode >> 12."""
        return self.mode[row] >> 12

    def is_living_directory(self, row: int) -> bool:
        return row >= 0 and self.mode[row] >> 12 == DIRECTORY and self.nlink[row] > 0


def rows_with(column: memoryview, value: int) -> Iterator[int]:
    """The rows in which a column of bytes has this value. Much faster than a loop."""
    return (found.start() for found in re.finditer(re.escape(bytes([value])), column))
