"""Repairs directory entries: both keys of each agree again and refer to valid inodes (I2, I5, I6, I9).

An entry with only one key left is restored if the inode lacks a name; otherwise that key is stale and deleted. An entry that is
invalid where it is is removed. If its inode has no other name, `lost.name_again` gives it one.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from keelfs.core import codec, keys
from keelfs.core.invariants import State
from keelfs.core.invariants.inode_table import DIRECTORY, NOWHERE
from keelfs.core.model import FIRST_COOKIE
from keelfs.core.repair.planned_changes import PlannedChanges, RepairNotes
from keelfs.core.tree import directory


def repair(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    _settle_volumes(planned, state)
    _restore(planned, state, notes)
    _correct(planned, state, notes)
    _cut_circles(planned, state, notes)


def _restore(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    """Restore entries of which only the listing key is left."""
    table = state.inodes
    stray = []
    for key, value in state.pairs(keys.LISTING):
        parent, cookie = keys.number_at(key), keys.number_at(key, 9)
        ino, kind, name = codec.decode_listing(value)
        entry = directory.find(planned, parent, name)
        if entry != (ino, kind, cookie):
            stray.append((key, ino, kind, name, entry is None or table.find(entry.ino) == NOWHERE))
    if not stray:
        return
    asked = {ino for _, ino, _, _, _ in stray}
    names = Counter(ino for _, value in state.pairs(keys.DENTRY) if (ino := codec.decode_dentry(value).ino) in asked)
    for key, ino, kind, name, free in stray:
        row = table.find(ino)
        parent, cookie = keys.number_at(key), keys.number_at(key, 9)
        most = 0 if row == NOWHERE or is_removed(state, row) else 1
        if most and table.mode[row] >> 12 != DIRECTORY:
            most = max(table.nlink[row], 1)
        if free and names[ino] < most and name and cookie >= FIRST_COOKIE:
            names[ino] += 1
            directory.put_entry(planned, parent, name, ino, kind, cookie)
            notes.made(f"the entry {name!r} of directory {parent} was listed but could not be looked up; now it can")
        else:
            planned.delete(key)  # also if the entry has another cookie: it is listed again under that one


def _correct(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    table = state.inodes
    named: set[int] = set()  # directories that already have their name
    for key, value in planned.scan(keys.DENTRY):
        parent, name = keys.number_at(key), key[9:]
        ino, kind, cookie = codec.decode_dentry(value)
        above, row = table.find(parent), table.find(ino)
        if row == NOWHERE or above == NOWHERE or table.mode[above] >> 12 != DIRECTORY:
            _drop(planned, parent, name, cookie)
            if row == NOWHERE:
                notes.lost(f"the entry {name!r} of directory {parent} named inode {ino}, which is lost")
            continue
        if not table.nlink[above]:  # a directory with entries was not removed
            _revive(planned, parent)
        is_dir = table.mode[row] >> 12 == DIRECTORY
        if is_dir and (ino in named or (table.parent[row] != parent and _is_entry(planned, table.parent[row], ino))):
            _drop(planned, parent, name, cookie)  # a directory has one name, in its `parent`
            continue
        if is_dir:
            named.add(ino)
        kind = table.mode[row] >> 12
        listed = codec.encode_listing(ino, kind, name)
        there = planned.get(keys.listing(parent, cookie))
        if cookie < FIRST_COOKIE or (there is not None and there != listed and _is_taken(planned, parent, cookie, there)):
            holder = planned.inode(parent)
            assert holder is not None
            cookie = max(holder.next_cookie, FIRST_COOKIE)
            planned.store(holder._replace(next_cookie=cookie + 1))
        directory.put_entry(planned, parent, name, ino, kind, cookie)
        next_cookie = table.next_cookie[above]
        if cookie >= next_cookie:
            holder = planned.inode(parent)
            if holder is not None and holder.next_cookie <= cookie:
                planned.store(holder._replace(next_cookie=cookie + 1))


def _revive(planned: PlannedChanges, ino: int) -> None:
    holder = planned.inode(ino)
    assert holder is not None
    planned.delete(keys.orphan(ino))
    planned.store(holder._replace(nlink=max(holder.nlink, 2)))


def is_removed(state: State, row: int) -> bool:
    """Whether the inode lost its last name by an operation: it is marked as an orphan, or both of its fields say so."""
    table = state.inodes
    return not table.nlink[row] and (table.number[row] in state.orphans or not table.parent[row])


def _settle_volumes(planned: PlannedChanges, state: State) -> None:
    """Correct each entry whose directory belongs to another volume. Change the directory if nothing else around it is of its
    volume, otherwise the inode in it. Objects are named by their volume, so the choice matters."""
    table = state.inodes
    pairs = [(table.find(keys.number_at(key)), table.find(codec.decode_dentry(value).ino)) for key, value in _foreign(state)]
    asked = {row for pair in pairs for row in pair}
    around: dict[int, Counter[int]] = {row: Counter() for row in asked}
    for key, value in state.pairs(keys.DENTRY) if asked else ():
        above, row = table.find(keys.number_at(key)), table.find(codec.decode_dentry(value).ino)
        if NOWHERE not in (above, row):
            if above in around:
                around[above][table.volume[row]] += 1
            if row in around and table.mode[row] >> 12 == DIRECTORY:
                around[row][table.volume[above]] += 1
    roots = state.unnamed_tops
    wrong = {row for row in asked if table.number[row] not in roots and not around[row][table.volume[row]]}
    for above, row in pairs:
        one, other = (above, row) if above in wrong and row not in wrong else (row, above)
        volume = table.volume[other]
        if other in wrong:  # both are wrong: their surroundings say more
            volume = next((number for number, _ in around[other].most_common() if number in state.volumes), volume)
        inode = planned.inode(table.number[one])
        if inode is not None and volume in state.volumes:
            planned.store(inode._replace(volume=volume))


def _foreign(state: State) -> Iterator[tuple[bytes, bytes]]:
    """Entries whose inode belongs to another volume."""
    table = state.inodes
    for key, value in state.pairs(keys.DENTRY):
        above, row = table.find(keys.number_at(key)), table.find(codec.decode_dentry(value).ino)
        if NOWHERE not in (above, row) and table.volume[above] != table.volume[row]:
            yield key, value


def _drop(planned: PlannedChanges, parent: int, name: bytes, cookie: int) -> None:
    """Delete both keys of an entry, the second only if it belongs to the entry."""
    planned.delete(keys.dentry(parent, name))
    listed = planned.get(keys.listing(parent, cookie))
    if listed is not None and codec.decode_listing(listed)[2] == name:
        planned.delete(keys.listing(parent, cookie))


def _is_entry(planned: PlannedChanges, parent: int, ino: int) -> bool:
    """Whether the directory lists the inode."""
    return any(codec.decode_listing(value)[0] == ino for _, value in planned.scan(keys.listings(parent))) if parent else False


def _is_taken(planned: PlannedChanges, parent: int, cookie: int, listed: bytes) -> bool:
    """Whether the cookie belongs to another entry."""
    ino, kind, name = codec.decode_listing(listed)
    return directory.find(planned, parent, name) == (ino, kind, cookie)


def _cut_circles(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    """Remove the name of each directory that is its own ancestor. Later it is handled as one without a name."""
    table = state.inodes
    seen = state.workspace.column("B", len(table))  # 1: on the current path, 2: done
    for start, mode in enumerate(table.mode):
        row, way = start, []
        while mode >> 12 == DIRECTORY and row != NOWHERE and not seen[row]:
            seen[row] = 1
            way.append(row)
            row = table.find(table.parent[row]) if table.parent[row] else NOWHERE
        if row != NOWHERE and seen[row] == 1:
            ino, parent = table.number[row], table.parent[row]
            for key, value in planned.scan(keys.listings(parent)):
                if codec.decode_listing(value)[0] == ino:
                    _drop(planned, parent, codec.decode_listing(value)[2], keys.number_at(key, 9))
                    notes.made(f"directory {ino} was its own ancestor")
        for one in way:
            seen[one] = 2
