"""Usage of directories, users and groups: I27 to I29, by a recount.

A directory's sum is the cost of its own entries plus the sums of its subdirectories. So directories are processed from the
leaves up, each once.
"""

from __future__ import annotations

import operator
from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import groupby
from typing import NamedTuple

from keelfs.core import codec, keys
from keelfs.core.codec import KeptAccount
from keelfs.core.inode import usage
from keelfs.core.invariants.inode_table import DIRECTORY, NOWHERE
from keelfs.core.invariants.sorting import Sorted
from keelfs.core.invariants.state import InodeRange, State, Violation


def check(state: State) -> Iterator[Violation]:
    limited: set[bytes] = set()
    yield from _trees(state, limited)
    yield from _owners(state)
    yield from _links(state)
    kept = {key for key, _ in state.pairs(keys.LIMITED)}
    for key in sorted(limited ^ kept):
        there = "has limits and is not listed" if key in limited else "is listed and has no limits"
        yield Violation(
            29, f"directory {keys.number_at(key, 5)} of volume {keys.short_at(key, 1)} {there}", ino=keys.number_at(key, 5)
        )


class SubtreeSums(NamedTuple):
    """The usage below each directory, by row."""

    bytes: memoryview
    files: memoryview
    dirs: memoryview
    height: memoryview  # the true one

    def of(self, row: int) -> usage.Cost:
        return usage.Cost(self.bytes[row], self.files[row], self.dirs[row])


def below(state: State) -> SubtreeSums:
    """Recount all directories. Those that are their own ancestors have only a partial sum."""
    table = state.inodes
    column, rows = state.workspace.column, len(table)
    sums = SubtreeSums(column("Q", rows), column("Q", rows), column("Q", rows), column("I", rows))
    linked = Sorted(state.workspace, 16)
    state.run("counting usage", partial(_count_entries, state, sums, linked), state.ranges(keys.DENTRY))
    for record, _ in groupby(linked):  # the bytes of a file with several names in a directory count once
        above, row = divmod(record, 1 << 64)
        sums.bytes[above] += due(state, row, table.number[above])
    waits = column("I", rows)  # for each subdirectory, and for its own turn
    for row in table.rows_of(DIRECTORY):
        waits[row] += 1
        if (parent := table.find(account_parent(state, row))) != NOWHERE:
            waits[parent] += 1
    for start in table.rows_of(DIRECTORY):
        row = start
        waits[row] -= 1
        while not waits[row] and (parent := table.find(account_parent(state, row))) != NOWHERE:
            for total in (sums.bytes, sums.files, sums.dirs):
                total[parent] += total[row]
            sums.height[parent] = max(sums.height[parent], sums.height[row] + 1)
            waits[parent] -= 1
            if table.type(parent) != DIRECTORY:
                break
            row = parent
    return sums


def account_parent(state: State, row: int) -> int:
    """The directory that is charged for the contents of this one. None is charged for those of `.trash`."""
    table = state.inodes
    if table.number[row] in table.of_trash:
        volume = state.volumes.get(table.volume[row])
        if volume is not None and volume.root == table.parent[row]:
            return 0
    return table.parent[row]


def _count_entries(state: State, sums: SubtreeSums, linked: Sorted, directories: range) -> None:
    """Write the cost of each directory's entries, without the bytes of files with several names: those go to `linked`."""
    table = state.inodes
    with linked.adding() as add:
        for parent, entries in state.directories(directories):
            if (above := table.find(parent)) == NOWHERE:
                continue
            size = files = dirs = 0
            for _, value in entries:
                if (row := table.find(codec.entry_ino(value))) == NOWHERE:
                    continue
                is_dir = table.mode[row] >> 12 == DIRECTORY
                dirs, files = dirs + is_dir, files + 1 - is_dir
                if is_dir or table.nlink[row] < 2:
                    size += table.charged[row]
                else:
                    add(above << 64 | row)
            sums.bytes[above], sums.files[above], sums.dirs[above] = size, files, dirs


def due(state: State, row: int, parent: int) -> int:
    """The bytes that a directory must be charged for a file with several names: as recorded, while the file has a backlog."""
    ino = state.inodes.number[row]
    value = state.get(keys.link(ino, parent)) if state.count[keys.BACKLOG] and state.get(keys.backlog(ino)) else None
    return state.inodes.charged[row] if value is None else codec.decode_names(value).bytes


def mischarged(state: State) -> Iterator[tuple[bytes, int]]:
    """The link keys that record other bytes than are due, each with those that are."""
    for key, value in state.pairs(keys.LINK):
        row = state.inodes.find(keys.number_at(key))
        if row != NOWHERE and (size := due(state, row, keys.number_at(key, 9))) != codec.decode_names(value).bytes:
            yield key, size


def stray_backlogs(state: State) -> Iterator[bytes]:
    """The backlogs that belong to no file with several names."""
    table = state.inodes
    for key, _ in state.pairs(keys.BACKLOG):
        row = table.find(keys.number_at(key))
        if row == NOWHERE or table.nlink[row] < 2 or table.type(row) == DIRECTORY:
            yield key


def _links(state: State) -> Iterator[Violation]:
    for key, size in mischarged(state):
        ino = keys.number_at(key)
        yield Violation(27, f"directory {keys.number_at(key, 9)} is not charged the {size} bytes of inode {ino}", ino=ino)
    for ino in map(keys.number_at, stray_backlogs(state)):
        yield Violation(27, f"inode {ino} has a backlog, and is no file with several names", ino=ino)


def low_heights(state: State) -> Iterator[int]:
    """The directories whose height is not greater than that of a subdirectory."""
    for _, value in state.pairs(keys.TREE):
        held = codec.decode_account(value)
        above = state.get(keys.tree(held.parent))
        if above is not None and codec.decode_account(above).height <= held.height:
            yield held.parent


def _trees(state: State, limited: set[bytes]) -> Iterator[Violation]:
    table = state.inodes
    sums = below(state)
    found = 0
    for key, value in state.pairs(keys.TREE):
        ino, held = keys.number_at(key), codec.decode_account(value)
        row = table.find(ino)
        if held.limits is not None and row != NOWHERE:
            limited.add(keys.limited(table.volume[row], ino))
        if not table.is_living_directory(row):
            yield Violation(27, f"inode {ino} has the account of a directory, but is a file, removed or missing", ino=ino)
            continue
        found += 1
        counted = sums.of(row)
        if (held.parent, held.bytes, held.files, held.dirs) != (account_parent(state, row), *counted):
            yield Violation(27, f"directory {ino} in {table.parent[row]} holds {counted}, its account says {held}", ino=ino)
        if held.height > counted.dirs:
            yield Violation(27, f"directory {ino} has {counted.dirs} directories on {held.height} levels below it", ino=ino)
        yield from _grace(f"directory {ino}", held)
    for ino in dict.fromkeys(low_heights(state)):
        yield Violation(27, f"directory {ino} has more levels below it than its account says", ino=ino)
    if found != sum(1 for row in table.rows_of(DIRECTORY) if table.nlink[row]):
        for ino in (table.number[row] for row in table.rows_of(DIRECTORY) if table.nlink[row]):
            if state.get(keys.tree(ino)) is None:
                yield Violation(27, f"directory {ino} has no account", ino=ino)


def owners(state: State) -> dict[bytes, usage.Cost]:
    """The recounted usage of each user and group, by the key of the account."""
    counted: dict[bytes, usage.Cost] = {}
    for (volume, uid, gid), cost in state.workspace.map("counting owners", partial(_owned, state), state.parts):
        for key in (keys.owner(volume, keys.USER, uid), keys.owner(volume, keys.GROUP, gid)):
            counted[key] = usage.Cost(*map(operator.add, counted.get(key, usage.Cost()), cost))
    return counted


def _owned(state: State, part: InodeRange) -> Iterable[tuple[tuple[int, int, int], list[int]]]:
    """The cost of a part's inodes, by volume, user and group."""
    table, of_trash = state.inodes, state.inodes.of_trash
    counted: defaultdict[tuple[int, int, int], list[int]] = defaultdict(lambda: [0, 0, 0])
    columns = (table.number, table.volume, table.uid, table.gid, table.mode, table.charged, table.is_trashed)
    for ino, volume, uid, gid, mode, charged, is_trashed in zip(*[column[part.rows] for column in columns], strict=True):
        if not is_trashed and ino not in of_trash:
            held = counted[volume, uid, gid]
            held[0] += charged
            held[2 if mode >> 12 == DIRECTORY else 1] += 1
    return counted.items()


def _owners(state: State) -> Iterator[Violation]:
    counted = owners(state)
    for key, value in state.pairs(keys.OWNER):
        held, cost = codec.decode_account(value), counted.pop(key, usage.Cost())
        name = owner_name(key)
        if (held.bytes, held.files, held.dirs) != cost:
            yield Violation(28, f"{name} has account {held}, a recount gives {cost}", volume=keys.short_at(key, 1))
        elif not (held.files or held.dirs) and (held.limits is None or held.inherited):
            yield Violation(28, f"{name} holds nothing and has account {held}", volume=keys.short_at(key, 1))
        yield from _grace(name, held)
    for key, cost in counted.items():
        yield Violation(28, f"{owner_name(key)} has no account, a recount gives {cost}", volume=keys.short_at(key, 1))


def owner_name(key: bytes) -> str:
    """The owner of an account, for messages."""
    what = "user" if key[5:6] == keys.USER else "group"
    return f"{what} {keys.short_at(key, 6)} of volume {keys.short_at(key, 1)}"


def _grace(name: str, held: KeptAccount) -> Iterator[Violation]:
    if usage.exceeds_soft(held.limits, held.bytes, held.files + held.dirs) != bool(held.since_ns):
        yield Violation(29, f"{name} exceeds its soft limits since {held.since_ns}: {held}")
