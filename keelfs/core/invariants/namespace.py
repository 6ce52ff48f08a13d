"""Checks names, directories and link counts: I2 to I9.

The entries are read once, in the order of their directories. The names of each inode are counted, and at the end the counts are
compared with the inodes. Ranges of directories are processed in parallel. A name is counted at once only if it is in its
inode's `parent`, so that no two ranges update the same counter. All other names are collected, sorted, and counted afterwards.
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
    """The recounted names and subdirectories of each inode, by row, and the directories of hard-linked files."""

    def __init__(self, state: State) -> None:
        self.count, self.subdirs = (state.workspace.column("I", len(state.inodes)) for _ in range(2))
        self.links = Sorted(state.workspace, 16)
        self.misplaced = Sorted(state.workspace, 8)  # rows of inodes whose `parent` is not the directory of their name


def check(state: State) -> Iterator[Violation]:
    names = _Names(state)
    yield from state.check("checking entries", partial(_entries, state, names), state.ranges(keys.DENTRY))
    for record in names.links:
        names.count[state.inodes.find(record >> _HIGH)] += 1
    for row in names.misplaced:
        names.count[row] += 1
    for clone in state.clones:
        if (row := state.inodes.find(clone.first)) != NOWHERE and state.inodes.mode[row] >> 12 != DIRECTORY:
            names.count[row] += 1  # the CLONE key counts as the name of an unfinished clone
    yield from _listings(state)
    yield from state.check("checking link counts", partial(_files, state, names), state.parts)
    yield from _directories(state, names)
    yield from _links(state, names)
    yield from _orphans(state)


def _entries(state: State, names: _Names, directories: range) -> Iterator[Violation]:
    table = state.inodes
    with names.links.adding() as add_link, names.misplaced.adding() as add_misplaced:
        for parent, entries in state.directories(directories):
            parent_row = table.find(parent)
            is_living = table.is_living_directory(parent_row)
            for key, value in entries:
                name, (ino, kind, cookie) = key[9:], codec.decode_dentry(value)
                row = table.find(ino)
                if not is_living:
                    yield Violation(2, f"entry {name!r} is in {parent}, which is not an existing directory", ino=parent)
                elif row == NOWHERE:
                    yield Violation(2, f"entry {name!r} of {parent} names inode {ino}, which is missing", ino=parent)
                elif table.mode[row] >> 12 != kind or table.volume[row] != table.volume[parent_row]:
                    yield Violation(2, f"entry {name!r} of {parent} differs from inode {ino} in type or volume", ino=ino)
                if state.get(keys.listing(parent, cookie)) != codec.encode_listing(ino, kind, name):
                    yield Violation(5, f"entry {name!r} of {parent} is not listed under cookie {cookie}", ino=parent)
                if parent_row != NOWHERE:
                    if not FIRST_COOKIE <= cookie < table.next_cookie[parent_row]:
                        text = f"directory {parent} has cookie {cookie} but its next cookie is {table.next_cookie[parent_row]}"
                        yield Violation(9, text, ino=parent)
                    if kind == DIRECTORY:
                        names.subdirs[parent_row] += 1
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
    """Report LISTING keys that have no matching DENTRY key.

    `_entries` has checked that every DENTRY key has a LISTING key, so the scan is skipped if their counts are equal.
    """
    if state.count[keys.LISTING] == state.count[keys.DENTRY]:
        return
    for key, value in state.pairs(keys.LISTING):
        parent, cookie = keys.number_at(key), keys.number_at(key, 9)
        ino, kind, name = codec.decode_listing(value)
        entry = state.get(keys.dentry(parent, name))
        if entry is None or codec.decode_dentry(entry) != (ino, kind, cookie):
            yield Violation(5, f"cookie {cookie} of {parent} lists {name!r}, which has no matching entry", ino=parent)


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
            status = "an orphan" if ino in state.orphans else "not an orphan"
            yield Violation(8, f"inode {ino} has nlink {nlink} and is {status}", ino=ino)
        if not nlink and parent:
            yield Violation(8, f"orphan {ino} has parent {parent}", ino=ino)


def _directories(state: State, names: _Names) -> Iterator[Violation]:
    table = state.inodes
    roots = state.unnamed_roots
    visited = state.workspace.column("B", len(table))
    for row in table.rows_of(DIRECTORY):
        ino, count, subdirs, parent = table.number[row], names.count[row], names.subdirs[row], table.parent[row]
        is_removed = ino in state.orphans
        if table.nlink[row] != (0 if is_removed else 2 + subdirs):
            yield Violation(4, f"directory {ino} has nlink {table.nlink[row]} and {subdirs} subdirectories", ino=ino)
        needs_name = ino not in roots and not is_removed
        if count != int(needs_name):
            yield Violation(6, f"directory {ino} has {count} names", ino=ino)
        if bool(parent) != needs_name:
            yield Violation(6, f"directory {ino} has parent {parent}", ino=ino)
        if (text := _ancestor_error(state, row, visited)) is not None:
            yield Violation(6, text)


def _ancestor_error(state: State, row: int, visited: memoryview) -> str | None:
    """Walk up from a directory, and describe a cycle or an invalid parent if there is one.

    `visited` marks the directories that were already checked, so that each error is reported once.
    """
    table = state.inodes
    path = []
    while not visited[row]:
        visited[row] = 1
        path.append(row)
        parent = table.parent[row]
        if not parent:
            return None
        parent_row = table.find(parent)
        if parent_row == NOWHERE or table.mode[parent_row] >> 12 != DIRECTORY:
            return f"directory {table.number[row]} is in {parent}, which is not a directory"
        row = parent_row
    if row in path:
        return f"directory {table.number[row]} is its own ancestor"
    return None


def _links(state: State, names: _Names) -> Iterator[Violation]:
    """Compare the link keys of hard-linked files with the recounted names, by merging the two sorted sequences."""
    link_pairs = state.pairs(keys.LINK)
    pair = next(link_pairs, None)
    for record, group in groupby(names.links):
        key = keys.link(record >> _HIGH, record & (1 << _HIGH) - 1)
        while pair is not None and pair[0] < key:
            yield _stray(pair[0])
            pair = next(link_pairs, None)
        recount, recorded = sum(1 for _ in group), 0
        if pair is not None and pair[0] == key:
            recorded, pair = codec.decode_names(pair[1]).number, next(link_pairs, None)
        if recorded != recount:
            ino, parent = keys.number_at(key), keys.number_at(key, 9)
            yield Violation(7, f"inode {ino} has {recount} names in {parent}, but {recorded} are recorded", ino=ino)
    while pair is not None:
        yield _stray(pair[0])
        pair = next(link_pairs, None)


def _stray(key: bytes) -> Violation:
    return Violation(
        7,
        f"inode {keys.number_at(key)} has a stray link record for directory {keys.number_at(key, 9)}",
        ino=keys.number_at(key),
    )


def _orphans(state: State) -> Iterator[Violation]:
    table = state.inodes
    for ino in sorted(state.orphans):
        if table.find(ino) == NOWHERE:
            yield Violation(8, f"orphan {ino} is missing", ino=ino)
