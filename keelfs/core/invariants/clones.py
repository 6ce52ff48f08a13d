"""Copies that have no name yet: I38. Their contents are checked like all others."""

from __future__ import annotations

from collections.abc import Iterator

from keelfs.core import codec, keys
from keelfs.core.invariants.inode_table import NOWHERE
from keelfs.core.invariants.state import State, Violation


def check(state: State) -> Iterator[Violation]:
    table, end = state.inodes, 0
    following = state.get(keys.NEXT_INO)
    for volume, first, numbers, used in sorted(state.clones, key=lambda clone: clone.first):
        row = table.find(first)
        if row == NOWHERE or table.parent[row] or not table.nlink[row] or table.volume[row] != volume:
            yield Violation(38, f"inode {first} is no top of a copy in volume {volume}", volume=volume)
        if volume not in state.volumes:
            yield Violation(38, f"the copy with top {first} is of volume {volume}, which does not exist", volume=volume)
        unused = table.first_from(first + used)
        if used > numbers or (unused < len(table) and table.number[unused] < first + numbers):
            yield Violation(38, f"of the numbers {first}..{first + numbers - 1} more than {used} are in use")
        if first < end or following is None or codec.decode_counter(following) < first + numbers:
            yield Violation(38, f"the numbers {first}..{first + numbers - 1} are not kept for one copy")
        end = first + numbers
