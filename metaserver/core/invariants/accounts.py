"""Usage of directories, users and groups: I27 to I29, by a recount.

A directory's sum is the cost of its own entries plus the sums of its subdirectories. So directories are processed from the
leaves up, each once.
"""

from __future__ import annotations

from array import array
from typing import TYPE_CHECKING, NamedTuple

from metaserver.core import codec, keys
from metaserver.core.invariants.inode_table import DIRECTORY, NOWHERE
from metaserver.core.invariants.state import Violation
from metaserver.core.space import usage

if TYPE_CHECKING:
    from collections.abc import Iterator

    from metaserver.core.codec import KeptAccount
    from metaserver.core.invariants.state import State


def check(state: State) -> Iterator[Violation]:
    limited: set[bytes] = set()
    yield from _trees(state, limited)
    yield from _owners(state)
    kept = {key for key, _ in state.pairs(keys.LIMITED)}
    for key in sorted(limited ^ kept):
        there = "has limits and is not listed" if key in limited else "is listed and has no limits"
        yield Violation(
            29, f"directory {keys.number_at(key, 5)} of volume {keys.short_at(key, 1)} {there}", ino=keys.number_at(key, 5)
        )


class Sums(NamedTuple):
    """The usage below each directory, by row."""

    bytes: array[int]
    files: array[int]
    dirs: array[int]

    def of(self, row: int) -> usage.Cost:
        return usage.Cost(self.bytes[row], self.files[row], self.dirs[row])


def below(state: State) -> Sums:
    """Recount all directories. Those that are their own ancestors have only a partial sum."""
    table = state.inodes
    rows = len(table)
    sums = Sums(array("Q", bytes(8 * rows)), array("Q", bytes(8 * rows)), array("Q", bytes(8 * rows)))
    inside = array("I", bytes(4 * rows))  # unfinished subdirectories of each
    above = array("q", [NOWHERE]) * rows
    _count_entries(state, sums)
    for row, mode in enumerate(table.mode):
        if mode >> 12 == DIRECTORY and (found := table.find(account_parent(state, row))) != NOWHERE:
            above[row] = found
            inside[found] += 1
    ready = [row for row, mode in enumerate(table.mode) if mode >> 12 == DIRECTORY and not inside[row]]
    while ready:
        row = ready.pop()
        parent = above[row]
        if parent != NOWHERE:
            for column in sums:
                column[parent] += column[row]
            inside[parent] -= 1
            if not inside[parent]:
                ready.append(parent)
    return sums


def account_parent(state: State, row: int) -> int:
    """The directory that is charged for the contents of this one. None is charged for those of `.trash`."""
    table = state.inodes
    if table.number[row] in table.of_trash:
        volume = state.volumes.get(table.volume[row])
        if volume is not None and volume.root == table.parent[row]:
            return 0
    return table.parent[row]


def _count_entries(state: State, sums: Sums) -> None:
    """Add the cost of each directory's entries. A file with several names in a directory counts once."""
    table = state.inodes
    directory, above = -1, NOWHERE
    seen: set[int] = set()
    for key, value in state.pairs(keys.DENTRY):
        parent = keys.number_at(key)
        if parent != directory:
            directory, above = parent, table.find(parent)
            seen.clear()
        row = table.find(codec.decode_dentry(value).ino)
        if row == NOWHERE or above == NOWHERE:
            continue
        if table.mode[row] >> 12 == DIRECTORY:
            sums.dirs[above] += 1
            sums.bytes[above] += table.charged[row]
            continue
        if table.nlink[row] > 1:
            if row in seen:
                continue
            seen.add(row)
        sums.files[above] += 1
        sums.bytes[above] += table.charged[row]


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
            yield Violation(27, f"inode {ino} has the account of a directory, and is a file", ino=ino)
            continue
        found += 1
        counted = sums.of(row)
        if (held.parent, held.bytes, held.files, held.dirs) != (account_parent(state, row), *counted):
            yield Violation(27, f"directory {ino} in {table.parent[row]} holds {counted}, its account says {held}", ino=ino)
        yield from _grace(f"directory {ino}", held)
    living = [row for row, mode in enumerate(table.mode) if mode >> 12 == DIRECTORY and table.nlink[row]]
    if found != len(living):
        for ino in (table.number[row] for row in living):
            if state.get(keys.tree(ino)) is None:
                yield Violation(27, f"directory {ino} has no account", ino=ino)


def owners(state: State) -> dict[bytes, usage.Cost]:
    """The recounted usage of each user and group, by the key of the account."""
    table = state.inodes
    counted: dict[tuple[int, bytes, int], list[int]] = {}
    unowned = table.of_trash | table.trashed
    columns = (table.number, table.volume, table.uid, table.gid, table.mode, table.charged)
    for ino, volume, uid, gid, mode, charged in zip(*columns, strict=True):
        if ino in unowned:
            continue
        for who in ((volume, keys.USER, uid), (volume, keys.GROUP, gid)):
            held = counted.get(who)
            if held is None:
                held = counted[who] = [0, 0, 0]
            held[0] += charged
            held[2 if mode >> 12 == DIRECTORY else 1] += 1
    return {keys.owner(*who): usage.Cost(*held) for who, held in counted.items()}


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
