"""A columnar table of all inodes of a state, which takes about 70 bytes per inode.

An inode's row is its position in the order of inode numbers. The rules read the columns directly. Fields that few inodes use
(attributes, ACLs) are left out; `has_rare` says whether any inode has them.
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
        self._row_offset = 0  # inode number minus row, from the last successful search

    def __len__(self) -> int:
        return self._rows

    def write(self, row: int, inodes: Sequence[Inode]) -> None:
        """Fill the rows from `row` on."""
        by_field = dict(zip(Inode._fields, zip(*inodes, strict=True), strict=True))
        rare = zip(by_field["xattr_list"], by_field["attribute_bytes"], by_field["acl"], by_field["default_acl"], strict=True)
        for column, values in (
            (self.number, by_field["ino"]),
            *[(getattr(self, name), by_field[name]) for name in _COPIED],
            (self.charged, map(bytes_of, inodes)),
            (self._type, [mode >> 12 for mode in by_field["mode"]]),
            (self._is_rare, map(any, rare)),
            (
                self._marks,
                [_OF_TRASH if flags & TRASH else _JUNCTION if flags & JUNCTION else 0 for flags in by_field["flags"]],
            ),
            (self.is_trashed, [bool(flags & TRASHED) for flags in by_field["flags"]]),
        ):
            column[row : row + len(inodes)] = array(column.format, values)

    def finish(self) -> None:
        self.of_trash = {self.number[row] for row in rows_with(self._marks, _OF_TRASH)}
        self.junctions = [self.number[row] for row in rows_with(self._marks, _JUNCTION)]
        self.has_rare = next(rows_with(self._is_rare, 1), None) is not None

    def rows_of(self, kind: int) -> Iterator[int]:
        """Yield the rows of all inodes of one file type."""
        return rows_with(self._type, kind)

    def find(self, ino: int) -> int:
        """Return the row of an inode, or NOWHERE if it does not exist."""
        # Try the offset from the last search first. It is usually still right, because successive lookups tend to fall into one
        # range of consecutive inode numbers.
        row = ino - self._row_offset
        if 0 <= row < self._rows and self.number[row] == ino:
            return row
        row = bisect_left(self.number, ino)
        if row == self._rows or self.number[row] != ino:
            return NOWHERE
        self._row_offset = ino - row
        return row

    def first_from(self, ino: int) -> int:
        """Return the row of the first inode whose number is at least `ino`, or the table's length if there is none."""
        return bisect_left(self.number, ino)

    def type(self, row: int) -> int:
        """The inode's file type: st_mode >> 12."""
        return self.mode[row] >> 12

    def is_living_directory(self, row: int) -> bool:
        return row >= 0 and self.mode[row] >> 12 == DIRECTORY and self.nlink[row] > 0


def rows_with(column: memoryview, value: int) -> Iterator[int]:
    """Yield the rows in which a column of bytes has this value. Much faster than a loop."""
    return (match.start() for match in re.finditer(re.escape(bytes([value])), column))
