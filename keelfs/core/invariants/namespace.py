"""Names, directories and link counts: I2 to I9.

The entries are read once, in the order of their directories. The names of each inode are counted, and at the end the counts are
compared with the inodes.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator
from itertools import groupby

from keelfs.core import codec, keys
from keelfs.core.invariants.inode_table import DIRECTORY, NOWHERE
from keelfs.core.invariants.sorting import Sorted
from keelfs.core.invariants.state import State, Violation
from keelfs.core.model import FIRST_COOKIE

_HIGH = 64


class _Names:
    """The names of each inode, by row; for inodes with several names, also the directories of these."""

    def __init__(self, state: State) -> None:
        rows = len(state.inodes)
        self.count = array("I", bytes(4 * rows))
        self.subdirs = array("I", bytes(4 * rows))
        self.links = Sorted(16)


def check(state: State) -> Iterator[Violation]:
    names = _Names(state)
    yield from _entries(state, names)
    for clone in state.clones:
        if (row := state.inodes.find(clone.first)) != NOWHERE and state.inodes.mode[row] >> 12 != DIRECTORY:
            names.count[row] += 1  # its key serves as its name
    yield from _listings(state)
    yield from _files(state, names)
    yield from _directories(state, names)
    yield from _links(state, names)
    yield from _orphans(state)


def _entries(state: State, names: _Names) -> Iterator[Violation]:
    table = state.inodes
    directory, above = -1, NOWHERE
    for key, value in state.pairs(keys.DENTRY):
        parent, name = keys.number_at(key), key[9:]
        ino, kind, cookie = codec.decode_dentry(value)
        if parent != directory:
            directory, above = parent, table.find(parent)
        row = table.find(ino)
        if not table.is_living_directory(above):
            yield Violation(2, f"entry {name!r} is in {parent}, which is no living directory", ino=parent)
        elif row == NOWHERE:
            yield Violation(2, f"entry {name!r} of {parent} names inode {ino}, which is missing", ino=parent)
        elif table.mode[row] >> 12 != kind or table.volume[row] != table.volume[above]:
            yield Violation(2, f"entry {name!r} of {parent} differs from inode {ino} in type or volume", ino=ino)
        if state.get(keys.listing(parent, cookie)) != codec.encode_listing(ino, kind, name):
            yield Violation(5, f"entry {name!r} of {parent} is not listed under cookie {cookie}", ino=parent)
        if above != NOWHERE:
            if not FIRST_COOKIE <= cookie < table.next_cookie[above]:
                following = table.next_cookie[above]
                yield Violation(9, f"directory {parent} has cookie {cookie} and would give {following} next", ino=parent)
            names.subdirs[above] += kind == DIRECTORY
        if row != NOWHERE:
            names.count[row] += 1
            if table.mode[row] >> 12 != DIRECTORY and table.nlink[row] > 1:
                names.links.add(ino << _HIGH | parent)
            elif table.parent[row] != parent:
                number = 6 if table.mode[row] >> 12 == DIRECTORY else 7
                yield Violation(number, f"inode {ino} is {name!r} in {parent} and has parent {table.parent[row]}", ino=ino)


def _listings(state: State) -> Iterator[Violation]:
    """Every entry was already found in the listing. If the numbers of both are equal, the listing has no others."""
    if state.count[keys.LISTING] == state.count[keys.DENTRY]:
        return
    for key, value in state.pairs(keys.LISTING):
        parent, cookie = keys.number_at(key), keys.number_at(key, 9)
        ino, kind, name = codec.decode_listing(value)
        entry = state.get(keys.dentry(parent, name))
        if entry is None or codec.decode_dentry(entry) != (ino, kind, cookie):
            yield Violation(5, f"cookie {cookie} of {parent} lists {name!r}, which is no entry", ino=parent)


def _files(state: State, names: _Names) -> Iterator[Violation]:
    table = state.inodes
    for row, (ino, mode, nlink, parent, count) in enumerate(
        zip(table.number, table.mode, table.nlink, table.parent, names.count, strict=True)
    ):
        if mode >> 12 != DIRECTORY:
            if nlink != count:
                yield Violation(3, f"inode {ino} has nlink {nlink} and {names.count[row]} names", ino=ino)
            if nlink > 1 and parent:
                yield Violation(7, f"inode {ino} has {nlink} names and parent {parent}", ino=ino)


def _directories(state: State, names: _Names) -> Iterator[Violation]:
    table = state.inodes
    roots = state.unnamed_tops
    reached = bytearray(len(table))
    for row, mode in enumerate(table.mode):
        if mode >> 12 != DIRECTORY:
            continue
        ino, count, subdirs, parent = table.number[row], names.count[row], names.subdirs[row], table.parent[row]
        removed = ino in state.orphans
        if table.nlink[row] != (0 if removed else 2 + subdirs):
            yield Violation(4, f"directory {ino} has nlink {table.nlink[row]} and {subdirs} subdirectories", ino=ino)
        named = ino not in roots and not removed
        if count != int(named):
            yield Violation(6, f"directory {ino} has {count} names", ino=ino)
        if bool(parent) != named:
            yield Violation(6, f"directory {ino} has parent {parent}", ino=ino)
        if (text := _way_up(state, row, reached)) is not None:
            yield Violation(6, text)


def _way_up(state: State, row: int, reached: bytearray) -> str | None:
    """An error in the ancestors of a directory that was not reported yet. `reached` marks the directories already checked."""
    table = state.inodes
    way = []
    while not reached[row]:
        reached[row] = 1
        way.append(row)
        parent = table.parent[row]
        if not parent:
            return None
        above = table.find(parent)
        if above == NOWHERE or table.mode[above] >> 12 != DIRECTORY:
            return f"directory {table.number[row]} is in {parent}, which is no directory"
        row = above
    if row in way:
        return f"directory {table.number[row]} is its own ancestor"
    return None


def _links(state: State, names: _Names) -> Iterator[Violation]:
    """Check the counts by directory of files with several names. Both are in order."""
    kept = state.pairs(keys.LINK)
    held = next(kept, None)
    for record, group in groupby(names.links):
        key = keys.link(record >> _HIGH, record & (1 << _HIGH) - 1)
        while held is not None and held[0] < key:
            yield _stray(held[0])
            held = next(kept, None)
        counted, there = sum(1 for _ in group), 0
        if held is not None and held[0] == key:
            there, held = codec.decode_names(held[1]).number, next(kept, None)
        if there != counted:
            ino, parent = keys.number_at(key), keys.number_at(key, 9)
            yield Violation(7, f"inode {ino} has {counted} names in {parent}, {there} are kept", ino=ino)
    while held is not None:
        yield _stray(held[0])
        held = next(kept, None)


def _stray(key: bytes) -> Violation:
    return Violation(
        7,
        f"names of inode {keys.number_at(key)} in {keys.number_at(key, 9)} are kept and there is no need",
        ino=keys.number_at(key),
    )


def _orphans(state: State) -> Iterator[Violation]:
    table = state.inodes
    for ino in sorted(state.orphans):
        if table.find(ino) == NOWHERE:
            yield Violation(8, f"orphan {ino} is missing", ino=ino)
    for ino, nlink, parent in zip(table.number, table.nlink, table.parent, strict=True):
        if (nlink == 0) != (ino in state.orphans):
            yield Violation(8, f"inode {ino} has nlink {nlink} and is {'an' if ino in state.orphans else 'no'} orphan", ino=ino)
        if not nlink and parent:
            yield Violation(8, f"orphan {ino} has parent {parent}", ino=ino)
