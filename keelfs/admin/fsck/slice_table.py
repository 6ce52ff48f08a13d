"""The slices of one volume that are in objects: 16 bytes each, found by number. Filled in ascending order."""

from __future__ import annotations

from array import array
from bisect import bisect_left
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

    from keelfs.objects.layout import ObjectNames


class SliceTable:
    def __init__(self, names: ObjectNames, block_bytes: int) -> None:
        self.names = names
        self.block_bytes = block_bytes
        self.number = array("Q")
        self.size = array("I")
        self.seen = array("I")  # blocks that the store has
        self.doomed: set[int] = set()  # slices in the delete queue
        self.references: dict[int, int] = {}  # row -> one of its blocks whose object has the length of a reference

    def __len__(self) -> int:
        return len(self.number)

    def add(self, number: int, size: int) -> None:
        self.number.append(number)
        self.size.append(size)
        self.seen.append(0)

    def find(self, number: int) -> int:
        """The slice's row; -1 if no file contains the slice."""
        row = bisect_left(self.number, number)
        return row if row < len(self.number) and self.number[row] == number else -1

    def blocks(self, row: int) -> int:
        return -(-self.size[row] // self.block_bytes)

    def objects(self, row: int) -> Iterator[tuple[str, int]]:
        """Name and payload size of each block."""
        for index in range(self.blocks(row)):
            size = min(self.block_bytes, self.size[row] - index * self.block_bytes)
            yield self.names.key(self.number[row], index, size), size

    def expects(self, number: int, index: int, size: int) -> int:
        """The row of the slice that has this block with this payload size; -1 if there is none."""
        row = self.find(number)
        if row < 0 or not 0 <= index < self.blocks(row):
            return -1
        return row if size == min(self.block_bytes, self.size[row] - index * self.block_bytes) else -1
