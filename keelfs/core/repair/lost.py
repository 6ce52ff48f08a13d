"""Recreates missing inodes that are still referred to, and gives names to inodes without any.

A missing inode is recreated if it has a name, contents or entries. Its attributes are unknown, so it belongs to root and only
root has access. An inode without a name goes to `lost+found` in its volume's root, named `#` and its number. Nothing intact is
deleted.
"""

from __future__ import annotations

from collections.abc import Set
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.data import extents
from keelfs.core.invariants import State
from keelfs.core.invariants.inode_table import DIRECTORY, NOWHERE, REGULAR, SYMLINK
from keelfs.core.invariants.volumes import volume_inodes
from keelfs.core.model import CHUNK_BYTES, DIRECTORY_SIZE, FIRST_COOKIE, ZEROS, Inode
from keelfs.core.numbers import counter, next_free
from keelfs.core.repair.entries import is_removed
from keelfs.core.repair.planned_changes import PlannedChanges, RepairNotes
from keelfs.core.tree import directory
from keelfs.core.tree.inode_creation import new_inode

NAME: Final = b"lost+found"
_FIFO: Final = 0o1
_SOCKET: Final = 0o14
#: Types that can be recreated without further information; a device needs its number.
_REMADE: Final = (DIRECTORY, REGULAR, SYMLINK, _FIFO, _SOCKET)
#: New inodes get numbers this far ahead, so that clients do not reach them before the repair is applied.
AHEAD: Final = 1 << 20
_NAMES_MAX: Final = 100


def remake(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    """Recreate missing inodes, and correct the types of existing ones."""
    _retype(planned, state, notes)
    wanted = _named(state)  # number -> type, volume
    sizes = _sizes(state)
    sole = _lacking(state)
    listed = _listed_volumes(state, sizes.keys() - wanted.keys())
    for ino in sizes:
        _, volume = wanted.get(ino, (REGULAR, listed.get(ino, sole)))
        if volume:
            wanted[ino] = (REGULAR, volume)  # whatever type the entry has: it has contents
    for ino, (kind, volume) in sorted(wanted.items()):
        target = planned.get(keys.symlink(ino))
        if target is not None:
            kind = SYMLINK
        size = len(target or b"") if kind == SYMLINK else sizes.get(ino, 0)
        planned.store(blank(planned, ino, kind, volume, size))
        notes.made(f"inode {ino} was created again; it belongs to root, so check its owner and mode")


def _retype(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    """Correct types: an inode with entries is a directory; one with contents that is neither a directory nor a link is a
    file."""
    table = state.inodes
    holders = {keys.number_at(key) for key, _ in state.pairs(keys.DENTRY)}
    filled = {keys.number_at(key) for key, _ in state.pairs(keys.CHUNK)} - holders
    for ino, mode in zip(table.number, table.mode, strict=True):
        kind = mode >> 12
        if ino in holders:
            kind = DIRECTORY
        elif ino in filled and planned.get(keys.symlink(ino)) is None:
            kind = REGULAR
        inode = planned.inode(ino) if kind != mode >> 12 else None
        if inode is None:
            continue
        inode = inode._replace(mode=kind << 12 | mode & 0o7777, rdev=0, next_cookie=0)
        if kind == DIRECTORY:
            cookies = [keys.number_at(key, 9) for key, _ in planned.scan(keys.listings(ino))]
            following = max(cookies, default=FIRST_COOKIE) + 1
            inode = inode._replace(size=DIRECTORY_SIZE, next_cookie=following, allocated=0)
        planned.store(inode)
        notes.made(f"inode {ino} had the type {mode >> 12:o}, and holds what one of type {kind:o} does")


def _lacking(state: State) -> int:
    """The only volume with fewer inodes than were charged to it; 0 if that is ambiguous."""
    if len(state.volumes) == 1:
        return next(iter(state.volumes))
    counted = volume_inodes(state)
    short = []
    for number in state.volumes:
        value = state.get(keys.ledger(number))
        if value is not None and codec.decode_ledger(value).usage.inodes > counted[number]:
            short.append(number)
    return short[0] if len(short) == 1 else 0


def _named(state: State) -> dict[int, tuple[int, int]]:
    """Missing inodes that entries refer to, and missing directories that have entries: type and volume of each."""
    found: dict[int, tuple[int, int]] = {}
    holding: dict[int, tuple[int, int]] = {}
    for key, value in state.pairs(keys.DENTRY):
        parent, (ino, kind, _) = keys.number_at(key), codec.decode_dentry(value)
        above, row = state.inodes.find(parent), state.inodes.find(ino)
        if above != NOWHERE and row == NOWHERE and kind in _REMADE and _is_listed(state, key, value):
            found.setdefault(ino, (kind, state.inodes.volume[above]))
        if above == NOWHERE and row != NOWHERE:
            holding.setdefault(parent, (DIRECTORY, state.inodes.volume[row]))
    return found | holding


def _listed_volumes(state: State, asked: Set[int]) -> dict[int, int]:
    """The volume of the listing directory, for each of these inodes that has a listing key but no lookup key."""
    found: dict[int, int] = {}
    for key, value in state.pairs(keys.LISTING) if asked else ():
        ino, above = codec.decode_listing(value)[0], state.inodes.find(keys.number_at(key))
        if ino in asked and above != NOWHERE:
            found[ino] = state.inodes.volume[above]
    return found


def _is_listed(state: State, key: bytes, value: bytes) -> bool:
    """Whether both keys of the entry refer to the inode. If not, one of them is wrong, and entries.py decides which."""
    ino, kind, cookie = codec.decode_dentry(value)
    listed = state.get(keys.listing(keys.number_at(key), cookie))
    return listed is None or listed == codec.encode_listing(ino, kind, key[9:])


def _sizes(state: State) -> dict[int, int]:
    """Files that have contents but no inode, with the end of their last extent that has data."""
    sizes: dict[int, int] = {}
    for key, value in state.pairs(keys.CHUNK):
        ino = keys.number_at(key)
        if state.inodes.find(ino) == NOWHERE:
            start = keys.short_at(key, 9) * CHUNK_BYTES
            ends = [start + one.pos + one.length for one in extents.decode(value) if one.slice != ZEROS]
            sizes[ino] = max(sizes.get(ino, 0), *ends, 0)
    return sizes


def blank(planned: PlannedChanges, ino: int, kind: int, volume: int, size: int) -> Inode:
    """A recreated inode of which only these fields are known."""
    value = planned.get(keys.TIME)
    now = 0 if value is None else codec.decode_counter(value)
    permissions = 0o700 if kind == DIRECTORY else 0o777 if kind == SYMLINK else 0o600
    return new_inode(ino, kind << 12 | permissions, 0, 0, volume, 0, now, 0, size=size)


def name_again(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    """Give inodes without a name one in lost+found."""
    table = state.inodes
    named = state.workspace.column("B", len(table))
    for _, value in state.pairs(keys.DENTRY):
        row = table.find(codec.decode_dentry(value).ino)
        if row != NOWHERE:
            named[row] = 1
    roots = state.unnamed_tops
    for row, ino in enumerate(table.number):
        if named[row] or is_removed(state, row) or ino in roots:
            continue
        found, volume = planned.inode(ino), _volume_of(state, row)
        place, target = _lost_and_found(planned, state, volume) if volume else (NAME, None)
        if found is None or target is None:
            continue
        found = found._replace(volume=volume)
        name = b"#%d" % ino
        if planned.get(keys.dentry(target.ino, name)) is None:
            _enter(planned, target, name, found)
            notes.made(f"inode {ino} had no name; it is {(place + b'/' + name).decode()} of volume {found.volume} now")


def _volume_of(state: State, row: int) -> int:
    """The volume of an inode without a name, even if its own field has one that does not exist; 0 if it cannot be
    determined."""
    table = state.inodes
    above = table.find(table.parent[row])
    for number in (table.volume[row], table.volume[above] if above != NOWHERE else 0):
        if number in state.volumes:
            return number
    return _lacking(state)


def _lost_and_found(planned: PlannedChanges, state: State, volume: int) -> tuple[bytes, Inode | None]:
    """The name and inode of lost+found, created if missing. If the name is in use by something else, or by a directory that is
    not private to root, another one is used: a lost file may have been protected only by its directory."""
    root = planned.inode(state.volumes[volume].root)
    if root is None or not root.is_dir:
        return NAME, None
    for name in (NAME, *(NAME + b".%d" % number for number in range(1, _NAMES_MAX))):
        entry = directory.find(planned, root.ino, name)
        if entry is None:
            ino = next_free(planned, keys.NEXT_INO, start=counter(planned, keys.NEXT_INO) + AHEAD)
            planned.put(keys.NEXT_INO, codec.encode_counter(ino + 1))
            _enter(planned, root, name, blank(planned, ino, DIRECTORY, volume, 0))
            return name, planned.inode(ino)
        target = planned.inode(entry.ino)
        if target is not None and target.is_dir and target.nlink and not target.uid and not target.mode & 0o077:
            return name, target
    return NAME, None


def _enter(planned: PlannedChanges, parent: Inode, name: bytes, inode: Inode) -> None:
    """Create an entry for an inode that has none."""
    directory.put_entry(planned, parent.ino, name, inode.ino, inode.mode >> 12, parent.next_cookie)
    planned.store(parent._replace(next_cookie=parent.next_cookie + 1, nlink=parent.nlink + inode.is_dir))
    planned.delete(keys.orphan(inode.ino))
    planned.store(inode._replace(parent=parent.ino, nlink=max(inode.nlink, 2) if inode.is_dir else 1))
