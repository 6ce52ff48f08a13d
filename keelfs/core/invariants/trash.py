"""Checks the trash and the trees that are being removed: I33 to I35."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.invariants.inode_table import DIRECTORY, NOWHERE
from keelfs.core.invariants.state import State, Violation

_HOUR: Final = re.compile(rb"\d{4,}-\d\d-\d\d-\d\d")
_REMOVED: Final = re.compile(rb"\d+-(\d+)-.+", re.DOTALL)


def check(state: State) -> Iterator[Violation]:
    trashes = {
        keys.short_at(key, 1): codec.decode_trash(value) for key, value in state.pairs(keys.TRASH) if not keys.number_at(key, 5)
    }
    for key, value in state.pairs(keys.LEDGER):
        days, trash = codec.decode_ledger(value).settings.trash_days, trashes.get(keys.short_at(key, 1))
        if days and (trash is None or trash.days != days):
            yield Violation(
                33,
                f"volume {keys.short_at(key, 1)} keeps removed files for {days} days, its trash is {trash}",
                volume=keys.short_at(key, 1),
            )
    trash_dirs: set[int] = set()
    for number, trash in trashes.items():
        if number not in state.volumes or not state.volumes[number].destroyed:
            yield from _trash(state, number, trash.ino, trash_dirs)
    for ino in sorted(trash_dirs - state.inodes.of_trash):
        yield Violation(33, f"inode {ino} is a directory of the trash itself and lacks its flag", ino=ino)
    for ino in sorted(state.inodes.of_trash - trash_dirs):
        if not is_leaving(state, ino):
            yield Violation(33, f"inode {ino} is not a directory of the trash itself but has its flag", ino=ino)
    yield from _detached(state)


def is_leaving(state: State, ino: int) -> bool:
    """Whether a directory was removed, or is in a tree that is being removed."""
    table = state.inodes
    row, steps = table.find(ino), 0
    while row != NOWHERE and table.parent[row] and steps < len(table):
        row, steps = table.find(table.parent[row]), steps + 1
    top = 0 if row == NOWHERE else table.number[row]
    return top in state.orphans or top in state.detached


def _trash(state: State, volume: int, top: int, trash_dirs: set[int]) -> Iterator[Violation]:
    root = state.volumes[volume].root if volume in state.volumes else 0
    entry = state.get(keys.dentry(root, b".trash"))
    if entry is None or codec.decode_dentry(entry).ino != top:
        yield Violation(33, f"the trash of volume {volume} is inode {top}, which is not .trash in root {root}", volume=volume)
    trash_dirs.add(top)
    for hour, name in _entries(state, top):
        trash_dirs.add(hour)
        if not _HOUR.fullmatch(name):
            yield Violation(33, f"{name!r} in the trash of volume {volume} is not named after an hour", volume=volume)
        for owner, uid in _entries(state, hour):
            trash_dirs.add(owner)
            row = state.inodes.find(owner)
            if row == NOWHERE or uid != b"%d" % state.inodes.uid[row]:
                yield Violation(
                    33, f"{uid!r} in hour {name!r} of the trash of volume {volume} is not its owner's uid", volume=volume
                )
            for ino, label in _entries(state, owner):
                match = _REMOVED.fullmatch(label)
                if match is None or int(match[1]) != ino:
                    yield Violation(34, f"inode {ino} is in the trash as {label!r}", ino=ino)


def _entries(state: State, directory: int) -> Iterator[tuple[int, bytes]]:
    for key, value in state.pairs(keys.dentries(directory)):
        yield codec.decode_dentry(value).ino, key[9:]


def _detached(state: State) -> Iterator[Violation]:
    table = state.inodes
    listed = state.detached
    unnamed = {table.number[row] for row in table.rows_of(DIRECTORY) if table.nlink[row] and not table.parent[row]}
    for ino in sorted(listed - unnamed):
        yield Violation(35, f"inode {ino} is listed as a tree under removal, and is not one", ino=ino)
    for ino in sorted(unnamed - state.unnamed_roots):
        yield Violation(35, f"directory {ino} has no name, and is not listed as a tree that is being removed", ino=ino)
