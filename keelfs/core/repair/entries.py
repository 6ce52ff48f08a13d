"""Repairs directory entries (I2, I5, I6, I9).

Each entry has two keys: a lookup key by name, and a listing key by cookie. After the repair, the two agree and refer to a valid
inode. If only the listing key is left, the entry is restored if its inode lacks a name, and otherwise the key is deleted as
stale. An invalid entry is removed. If that leaves an inode without a name, `lost.reconnect` gives it one.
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
    _correct_volumes(planned, state)
    _restore(planned, state, notes)
    _correct(planned, state, notes)
    _break_cycles(planned, state, notes)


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
    stray_inodes = {ino for _, ino, _, _, _ in stray}
    name_counts = Counter(
        ino for _, value in state.pairs(keys.DENTRY) if (ino := codec.decode_dentry(value).ino) in stray_inodes
    )
    for key, ino, kind, name, is_name_free in stray:
        row = table.find(ino)
        parent, cookie = keys.number_at(key), keys.number_at(key, 9)
        names_max = 0 if row == NOWHERE or is_removed(state, row) else 1
        if names_max and table.mode[row] >> 12 != DIRECTORY:
            names_max = max(table.nlink[row], 1)
        if is_name_free and name_counts[ino] < names_max and name and cookie >= FIRST_COOKIE:
            name_counts[ino] += 1
            directory.put_entry(planned, parent, name, ino, kind, cookie)
            notes.remark(f"the entry {name!r} of directory {parent} was listed but could not be looked up; now it can")
        else:
            planned.delete(key)  # if the entry has another cookie, `_correct` lists it again under that cookie


def _correct(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    """Drop invalid entries, and rewrite both keys of the others with the inode's type and a unique cookie."""
    table = state.inodes
    named_dirs: set[int] = set()  # directories that already have their name
    for key, value in planned.scan(keys.DENTRY):
        parent, name = keys.number_at(key), key[9:]
        ino, kind, cookie = codec.decode_dentry(value)
        parent_row, row = table.find(parent), table.find(ino)
        if row == NOWHERE or parent_row == NOWHERE or table.mode[parent_row] >> 12 != DIRECTORY:
            _drop(planned, parent, name, cookie)
            if row == NOWHERE:
                notes.lost(f"the entry {name!r} of directory {parent} named inode {ino}, which is lost")
            continue
        if not table.nlink[parent_row]:  # a directory that has entries cannot have been removed
            _revive(planned, parent)
        is_dir = table.mode[row] >> 12 == DIRECTORY
        if is_dir and (ino in named_dirs or (table.parent[row] != parent and _is_entry(planned, table.parent[row], ino))):
            _drop(planned, parent, name, cookie)  # a directory has one name, in its `parent`
            continue
        if is_dir:
            named_dirs.add(ino)
        kind = table.mode[row] >> 12
        listing = codec.encode_listing(ino, kind, name)
        existing = planned.get(keys.listing(parent, cookie))
        if cookie < FIRST_COOKIE or (
            existing is not None and existing != listing and _is_taken(planned, parent, cookie, existing)
        ):
            parent_inode = planned.inode(parent)
            assert parent_inode is not None
            cookie = max(parent_inode.next_cookie, FIRST_COOKIE)
            planned.store(parent_inode._replace(next_cookie=cookie + 1))
        directory.put_entry(planned, parent, name, ino, kind, cookie)
        next_cookie = table.next_cookie[parent_row]
        if cookie >= next_cookie:
            parent_inode = planned.inode(parent)
            if parent_inode is not None and parent_inode.next_cookie <= cookie:
                planned.store(parent_inode._replace(next_cookie=cookie + 1))


def _revive(planned: PlannedChanges, ino: int) -> None:
    inode = planned.inode(ino)
    assert inode is not None
    planned.delete(keys.orphan(ino))
    planned.store(inode._replace(nlink=max(inode.nlink, 2)))


def is_removed(state: State, row: int) -> bool:
    """Whether the inode was properly removed: its nlink is 0, and it is marked as an orphan or has no parent."""
    table = state.inodes
    return not table.nlink[row] and (table.number[row] in state.orphans or not table.parent[row])


def _correct_volumes(planned: PlannedChanges, state: State) -> None:
    """Repair entries whose directory and inode are in different volumes.

    If neither the directory's parent nor any of its children is in the directory's volume, the directory is corrected.
    Otherwise the inode is. The choice matters, because the names of objects depend on the volume.
    """
    table = state.inodes
    pairs = [(table.find(keys.number_at(key)), table.find(codec.decode_dentry(value).ino)) for key, value in _foreign(state)]
    suspects = {row for pair in pairs for row in pair}
    neighbor_volumes: dict[int, Counter[int]] = {row: Counter() for row in suspects}
    for key, value in state.pairs(keys.DENTRY) if suspects else ():
        parent_row, row = table.find(keys.number_at(key)), table.find(codec.decode_dentry(value).ino)
        if NOWHERE not in (parent_row, row):
            if parent_row in neighbor_volumes:
                neighbor_volumes[parent_row][table.volume[row]] += 1
            if row in neighbor_volumes and table.mode[row] >> 12 == DIRECTORY:
                neighbor_volumes[row][table.volume[parent_row]] += 1
    roots = state.unnamed_roots
    outliers = {row for row in suspects if table.number[row] not in roots and not neighbor_volumes[row][table.volume[row]]}
    for parent_row, row in pairs:
        wrong_row, other_row = (parent_row, row) if parent_row in outliers and row not in outliers else (row, parent_row)
        volume = table.volume[other_row]
        if other_row in outliers:  # neither can be trusted, so use the most common volume among the neighbors
            volume = next(
                (number for number, _ in neighbor_volumes[other_row].most_common() if number in state.volumes), volume
            )
        inode = planned.inode(table.number[wrong_row])
        if inode is not None and volume in state.volumes:
            planned.store(inode._replace(volume=volume))


def _foreign(state: State) -> Iterator[tuple[bytes, bytes]]:
    """Entries whose inode belongs to another volume."""
    table = state.inodes
    for key, value in state.pairs(keys.DENTRY):
        parent_row, row = table.find(keys.number_at(key)), table.find(codec.decode_dentry(value).ino)
        if NOWHERE not in (parent_row, row) and table.volume[parent_row] != table.volume[row]:
            yield key, value


def _drop(planned: PlannedChanges, parent: int, name: bytes, cookie: int) -> None:
    """Delete an entry's lookup key, and its listing key unless that belongs to another name."""
    planned.delete(keys.dentry(parent, name))
    listing = planned.get(keys.listing(parent, cookie))
    if listing is not None and codec.decode_listing(listing)[2] == name:
        planned.delete(keys.listing(parent, cookie))


def _is_entry(planned: PlannedChanges, parent: int, ino: int) -> bool:
    """Whether the directory lists the inode."""
    return any(codec.decode_listing(value)[0] == ino for _, value in planned.scan(keys.listings(parent))) if parent else False


def _is_taken(planned: PlannedChanges, parent: int, cookie: int, listing: bytes) -> bool:
    """Whether the cookie belongs to another entry."""
    ino, kind, name = codec.decode_listing(listing)
    return directory.find(planned, parent, name) == (ino, kind, cookie)


def _break_cycles(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    """Break each cycle of directories by removing one directory's entry. A later stage moves that directory to lost+found."""
    table = state.inodes
    seen = state.workspace.column("B", len(table))  # 1: on the current path, 2: done
    for start, mode in enumerate(table.mode):
        row, path = start, []
        while mode >> 12 == DIRECTORY and row != NOWHERE and not seen[row]:
            seen[row] = 1
            path.append(row)
            row = table.find(table.parent[row]) if table.parent[row] else NOWHERE
        if row != NOWHERE and seen[row] == 1:
            ino, parent = table.number[row], table.parent[row]
            for key, value in planned.scan(keys.listings(parent)):
                if codec.decode_listing(value)[0] == ino:
                    _drop(planned, parent, codec.decode_listing(value)[2], keys.number_at(key, 9))
                    notes.remark(f"directory {ino} was its own ancestor")
        for visited_row in path:
            seen[visited_row] = 2
