"""Names, directories and link counts: I2 to I9.

The entries are read once, in the order of their directories. The names of each inode are counted, and at the end the counts are
compared with the inodes. A directory's part counts only the names of inodes that have it as their parent, so no two parts write
one cell. The other names are sorted, and counted afterwards.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from itertools import groupby

from keelfs.core import codec, keys
from keelfs.core.invariants.inode_table import DIRECTORY, NOWHERE
from keelfs.core.invariants.sorting import Sorted
from keelfs.core.invariants.state import InodeRange, State, Violation
from keelfs.core.model import FIRST_COOKIE

_HIGH = 64


class _Names:
    """The names of each inode, by row; for inodes with several names, also the directories of these."""

    def __init__(self, state: State) -> None:
        self.count, self.subdirs = (state.workspace.column("I", len(state.inodes)) for _ in range(2))
        self.links = Sorted(state.workspace, 16)
        self.misplaced = Sorted(state.workspace, 8)  # rows of inodes that have another parent


def check(state: State) -> Iterator[Violation]:
    names = _Names(state)
    yield from state.check("checking entries", partial(_entries, state, names), state.ranges(keys.DENTRY))
    for record in names.links:
        names.count[state.inodes.find(record >> _HIGH)] += 1
    for row in names.misplaced:
        names.count[row] += 1
    for clone in state.clones:
        if (row := state.inodes.find(clone.first)) != NOWHERE and state.inodes.mode[row] >> 12 != DIRECTORY:
            names.count[row] += 1  # its key serves as its name
    yield from _listings(state)
    yield from state.check("checking link counts", partial(_files, state, names), state.parts)
    yield from _directories(state, names)
    yield from _links(state, names)
    yield from _orphans(state)


def _entries(state: State, names: _Names, directories: range) -> Iterator[Violation]:
    table = state.inodes
    with names.links.adding() as add_link, names.misplaced.adding() as add_misplaced:
        for parent, entries in state.directories(directories):
            above = table.find(parent)
            is_living = table.is_living_directory(above)
            for key, value in entries:
                name, (ino, kind, cookie) = key[9:], codec.decode_dentry(value)
                row = table.find(ino)
                if not is_living:
                    yield Violation(2, f"entry {name!r} is in {parent}, which is no living directory", ino=parent)
                elif row == NOWHERE:
                    yield Violation(2, f"entry {name!r} of {parent} names inode {ino}, which is missing", ino=parent)
                elif table.mode[row] >> 12 != kind or table.volume[row] != table.volume[above]:
                    yield Violation(2, f"entry {name!r} of {parent} differs from inode {ino} in type or volume", ino=ino)
                if state.get(keys.listing(parent, cookie)) != codec.encode_listing(ino, kind, name):
                    yield Violation(5, f"entry {name!r} of {parent} is not listed under cookie {cookie}", ino=parent)
                if above != NOWHERE:
                    if not FIRST_COOKIE <= cookie < table.next_cookie[above]:
                        text = f"directory {parent} has cookie {cookie} and would give {table.next_cookie[above]} next"
                        yield Violation(9, text, ino=parent)
                    if kind == DIRECTORY:
                        names.subdirs[above] += 1
                if row == NOWHERE:
                    continue
                if table.nlink[row] > 1 and table.mode[row] >> 12 != DIRECTORY:
                    add_link(ino << _HIGH | parent)
                elif table.parent[row] == parent:
                    names.count[row] += 1
                else:
                    add_misplaced(row)
                    number = 6 if table.mode[row] >> 12 == DIRECTORY else 7
                    yield Violation(number, f"inode {ino} is {name!r} in {parent} and has parent {table.parent[row]}", ino=ino)


def _listings(state: State) -> Iterator[Violation]:
    """Report listing keys without an entry. Every entry was found in the listing, so equal counts mean that there are none."""
    if state.count[keys.LISTING] == state.count[keys.DENTRY]:
        return
    for key, value in state.pairs(keys.LISTING):
        parent, cookie = keys.number_at(key), keys.number_at(key, 9)
        ino, kind, name = codec.decode_listing(value)
        entry = state.get(keys.dentry(parent, name))
        if entry is None or codec.decode_dentry(entry) != (ino, kind, cookie):
            yield Violation(5, f"cookie {cookie} of {parent} lists {name!r}, which is no entry", ino=parent)


def _files(state: State, names: _Names, part: InodeRange) -> Iterator[Violation]:
    table = state.inodes
    columns = (table.number, table.mode, table.nlink, table.parent, names.count)
    for ino, mode, nlink, parent, count in zip(*[column[part.rows] for column in columns], strict=True):
        if mode >> 12 != DIRECTORY:
            if nlink != count:
                yield Violation(3, f"inode {ino} has nlink {nlink} and {count} names", ino=ino)
            if nlink > 1 and parent:
                yield Violation(7, f"inode {ino} has {nlink} names and parent {parent}", ino=ino)
        if (nlink == 0) != (ino in state.orphans):
            yield Violation(8, f"inode {ino} has nlink {nlink} and is {'an' if ino in state.orphans else 'no'} orphan", ino=ino)
        if not nlink and parent:
            yield Violation(8, f"orphan {ino} has parent {parent}", ino=ino)


def _directories(state: State, names: _Names) -> Iterator[Violation]:
    table = state.inodes
    roots = state.unnamed_tops
    reached = state.workspace.column("B", len(table))
    for row in table.rows_of(DIRECTORY):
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


def _way_up(state: State, row: int, reached: memoryview) -> str | None:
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
