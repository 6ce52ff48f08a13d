"""Checks the usage of directories, users and groups by recounting it: I27 to I29.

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
from keelfs.core.cluster import formats
from keelfs.core.codec import AccountRecord
from keelfs.core.inode import usage
from keelfs.core.invariants.counts import Counts
from keelfs.core.invariants.inode_table import DIRECTORY, NOWHERE
from keelfs.core.invariants.sorting import Sorted
from keelfs.core.invariants.state import InodeRange, State, Violation
from keelfs.core.space.accounts import is_void, used


def check(state: State) -> Iterator[Violation]:
    limited: set[bytes] = set()
    counts = Counts(state)
    yield from _trees(state, counts, limited)
    yield from _owners(state, counts)
    for key, value in counts.wrong.items():
        ino = keys.number_at(key, 9 if key[:1] == keys.LINKED_BELOW else 1)
        yield Violation(27, f"the count {key.hex()} of inode {ino} is {state.get(key)!r}, a recount gives {value!r}", ino=ino)
    yield from _links(state)
    indexed = {key for key, _ in state.pairs(keys.LIMITED)}
    for key in sorted(limited ^ indexed):
        problem = "has limits and is not listed" if key in limited else "is listed and has no limits"
        yield Violation(
            29, f"directory {keys.number_at(key, 5)} of volume {keys.short_at(key, 1)} {problem}", ino=keys.number_at(key, 5)
        )


class SubtreeSums(NamedTuple):
    """The usage below each directory, indexed by its row in the inode table."""

    bytes: memoryview
    files: memoryview
    dirs: memoryview
    height: memoryview  # the exact height, whereas accounts store an upper bound

    def of(self, row: int) -> usage.Cost:
        return usage.Cost(self.bytes[row], self.files[row], self.dirs[row])


def subtree_sums(state: State) -> SubtreeSums:
    """Recount the usage below every directory. Directories in a cycle get only a partial sum."""
    table = state.inodes
    column, rows = state.workspace.column, len(table)
    sums = SubtreeSums(column("Q", rows), column("Q", rows), column("Q", rows), column("I", rows))
    linked = Sorted(state.workspace, 16)
    state.run("counting usage", partial(_count_entries, state, sums, linked), state.ranges(keys.DENTRY))
    for record, _ in groupby(linked):  # the bytes of a file with several names in a directory count once
        parent_row, row = divmod(record, 1 << 64)
        sums.bytes[parent_row] += expected_charge(state, row, table.number[parent_row])
    # For each directory, count what its sum still waits for: each of its subdirectories, and its own turn in the second loop.
    # The sum is complete when the count reaches 0.
    pending = column("I", rows)
    for row in table.rows_of(DIRECTORY):
        pending[row] += 1
        if (parent := table.find(account_parent(state, row))) != NOWHERE:
            pending[parent] += 1
    for start in table.rows_of(DIRECTORY):
        row = start
        pending[row] -= 1
        while not pending[row] and (parent := table.find(account_parent(state, row))) != NOWHERE:
            for total in (sums.bytes, sums.files, sums.dirs):
                total[parent] += total[row]
            sums.height[parent] = max(sums.height[parent], sums.height[row] + 1)
            pending[parent] -= 1
            if table.type(parent) != DIRECTORY:
                break
            row = parent
    return sums


def account_parent(state: State, row: int) -> int:
    """Return the directory that is also charged for this directory's contents: its parent, or 0 for `.trash`."""
    table = state.inodes
    if table.number[row] in table.of_trash:
        volume = state.volumes.get(table.volume[row])
        if volume is not None and volume.root == table.parent[row]:
            return 0
    return table.parent[row]


def _count_entries(state: State, sums: SubtreeSums, linked: Sorted, directories: range) -> None:
    """Store the cost of each directory's entries in `sums`. The bytes of hard-linked files are deferred to `linked`."""
    table = state.inodes
    with linked.adding() as add:
        for parent, entries in state.directories(directories):
            if (parent_row := table.find(parent)) == NOWHERE:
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
                    add(parent_row << 64 | row)
            sums.bytes[parent_row], sums.files[parent_row], sums.dirs[parent_row] = size, files, dirs


def expected_charge(state: State, row: int, parent: int) -> int:
    """Return the bytes that a directory should be charged for a hard-linked file.

    This is the file's current charge or, while the file has a backlog, the amount recorded in its link key.
    """
    ino = state.inodes.number[row]
    value = state.get(keys.link(ino, parent)) if state.count[keys.BACKLOG] and state.get(keys.backlog(ino)) else None
    return state.inodes.charged[row] if value is None else codec.decode_names(value).bytes


def mischarged(state: State) -> Iterator[tuple[bytes, int]]:
    """Yield (key, correct bytes) for each link key that records a wrong charge."""
    for key, value in state.pairs(keys.LINK):
        row = state.inodes.find(keys.number_at(key))
        if row != NOWHERE and (size := expected_charge(state, row, keys.number_at(key, 9))) != codec.decode_names(value).bytes:
            yield key, size


def stray_backlogs(state: State) -> Iterator[bytes]:
    """Yield the keys of backlogs that belong neither to a hard-linked file nor to a directory."""
    table = state.inodes
    for key, _ in state.pairs(keys.BACKLOG):
        row = table.find(keys.number_at(key))
        if row == NOWHERE or table.nlink[row] < 2 or (table.type(row) == DIRECTORY and not formats.has_0_6(state.txn)):
            yield key


def _links(state: State) -> Iterator[Violation]:
    for key, size in mischarged(state):
        ino = keys.number_at(key)
        yield Violation(27, f"directory {keys.number_at(key, 9)} is not charged the {size} bytes of inode {ino}", ino=ino)
    for ino in map(keys.number_at, stray_backlogs(state)):
        yield Violation(27, f"inode {ino} has a backlog, but is neither a hard-linked file nor a directory", ino=ino)


def low_heights(state: State) -> Iterator[int]:
    """Yield each directory whose recorded height is too low, because it does not exceed a subdirectory's height."""
    for _, value in state.pairs(keys.TREE):
        account = codec.decode_account(value)
        parent_value = state.get(keys.tree(account.parent))
        if parent_value is not None and codec.decode_account(parent_value).height <= account.height:
            yield account.parent


def _trees(state: State, counts: Counts, limited: set[bytes]) -> Iterator[Violation]:
    table = state.inodes
    sums = subtree_sums(state)
    account_count = 0
    for key, value in state.pairs(keys.TREE):
        ino, account = keys.number_at(key), codec.decode_account(value)
        row = table.find(ino)
        if account.limits is not None and row != NOWHERE:
            limited.add(keys.limited(table.volume[row], ino))
        if not table.is_living_directory(row):
            yield Violation(27, f"inode {ino} has the account of a directory, but is a file, removed or missing", ino=ino)
            continue
        account_count += 1
        recount = sums.of(row)
        if (account.parent, account.bytes, account.files, account.dirs) != (account_parent(state, row), *recount):
            yield Violation(27, f"directory {ino} in {table.parent[row]} holds {recount}, its account says {account}", ino=ino)
        if (account.repeated, account.unnamed) != (extra := (counts.repeated(row), counts.unnamed(key))):
            yield Violation(27, f"directory {ino} has {extra} twice and without names, its account says {account}", ino=ino)
        if account.height > recount.dirs:
            yield Violation(27, f"directory {ino} has {recount.dirs} directories on {account.height} levels below it", ino=ino)
        yield from _grace(f"directory {ino}", account)
    for ino in dict.fromkeys(low_heights(state)):
        yield Violation(27, f"directory {ino} has more levels below it than its account says", ino=ino)
    if account_count != sum(1 for row in table.rows_of(DIRECTORY) if table.nlink[row]):
        for ino in (table.number[row] for row in table.rows_of(DIRECTORY) if table.nlink[row]):
            if state.get(keys.tree(ino)) is None:
                yield Violation(27, f"directory {ino} has no account", ino=ino)


def owners(state: State, counts: Counts) -> dict[bytes, usage.Cost]:
    """Recount the usage of each user and group, and return it by account key."""
    recount = dict.fromkeys(counts.owners(), usage.Cost())
    for (volume, uid, gid), cost in state.workspace.map("counting owners", partial(_owned, state), state.parts):
        for key in (keys.owner(volume, keys.USER, uid), keys.owner(volume, keys.GROUP, gid)):
            recount[key] = usage.Cost(*map(operator.add, recount.get(key, usage.Cost()), cost, strict=True))
    return recount


def _owned(state: State, part: InodeRange) -> Iterable[tuple[tuple[int, int, int], list[int]]]:
    """Sum the cost of the inodes in `part` by volume, user and group."""
    table, of_trash = state.inodes, state.inodes.of_trash
    recount: defaultdict[tuple[int, int, int], list[int]] = defaultdict(lambda: [0, 0, 0])
    columns = (table.number, table.volume, table.uid, table.gid, table.mode, table.charged, table.is_trashed)
    for ino, volume, uid, gid, mode, charged, is_trashed in zip(*[column[part.rows] for column in columns], strict=True):
        if not is_trashed and ino not in of_trash:
            totals = recount[volume, uid, gid]
            totals[0] += charged
            totals[2 if mode >> 12 == DIRECTORY else 1] += 1
    return recount.items()


def _owners(state: State, counts: Counts) -> Iterator[Violation]:
    recount = owners(state, counts)
    for key, value in state.pairs(keys.OWNER):
        account, cost = codec.decode_account(value), recount.pop(key, usage.Cost())
        name = owner_name(key)
        if (account.bytes, account.files, account.dirs) != cost or account.unnamed != counts.unnamed(key):
            yield Violation(28, f"{name} has account {account}, a recount gives {cost}", volume=keys.short_at(key, 1))
        elif is_void(account):
            yield Violation(28, f"{name} holds nothing and has account {account}", volume=keys.short_at(key, 1))
        yield from _grace(name, account)
    for key, cost in recount.items():
        yield Violation(28, f"{owner_name(key)} has no account, a recount gives {cost}", volume=keys.short_at(key, 1))


def owner_name(key: bytes) -> str:
    """Describe the user or group of an account key, for messages."""
    kind = "user" if key[5:6] == keys.USER else "group"
    return f"{kind} {keys.short_at(key, 6)} of volume {keys.short_at(key, 1)}"


def _grace(name: str, account: AccountRecord) -> Iterator[Violation]:
    if usage.exceeds_soft(account.limits, *used(account)) != bool(account.since_ns):
        yield Violation(29, f"{name} exceeds its soft limits since {account.since_ns}: {account}")
