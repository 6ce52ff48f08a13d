"""Checks unfinished clones, which have no name yet: I38. Their inodes are checked like all others."""

from __future__ import annotations

from collections.abc import Iterator

from keelfs.core import codec, keys
from keelfs.core.invariants.inode_table import NOWHERE
from keelfs.core.invariants.state import State, Violation


def check(state: State) -> Iterator[Violation]:
    table, end = state.inodes, 0
    next_ino = state.get(keys.NEXT_INO)
    for volume, first, numbers, used in sorted(state.clones, key=lambda clone: clone.first):
        row = table.find(first)
        if row == NOWHERE or table.parent[row] or not table.nlink[row] or table.volume[row] != volume:
            yield Violation(38, f"inode {first} is not a valid root of a clone in volume {volume}", volume=volume)
        if volume not in state.volumes:
            yield Violation(38, f"the clone with root {first} is in volume {volume}, which does not exist", volume=volume)
        next_row = table.first_from(first + used)
        if used > numbers or (next_row < len(table) and table.number[next_row] < first + numbers):
            yield Violation(38, f"more than {used} of a clone's numbers {first}..{first + numbers - 1} are in use")
        if first < end or next_ino is None or codec.decode_counter(next_ino) < first + numbers:
            yield Violation(38, f"the numbers {first}..{first + numbers - 1} are not reserved for a single clone")
        end = first + numbers
