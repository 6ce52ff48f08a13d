"""Recreates missing inodes that are still referred to, and gives names to inodes without any.

A missing inode is recreated if it has a name, contents or entries. Its attributes are unknown, so it belongs to root and only
root has access. An inode without a name goes to `lost+found` in its volume's root, named `#` and its number. Nothing intact is
deleted.
"""

from __future__ import annotations

from collections.abc import Set
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.cluster.forks import RESTART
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
_RECREATABLE: Final = (DIRECTORY, REGULAR, SYMLINK, _FIFO, _SOCKET)
#: New inodes get numbers this far beyond the counter, so that clients do not reach them before the repair is applied. It
#: also avoids the numbers of lost files, if the state comes from an old disk and has not skipped them yet.
AHEAD: Final = RESTART
_NAMES_MAX: Final = 100


def recreate(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    """Recreate missing inodes, and correct the types of existing ones."""
    _retype(planned, state, notes)
    missing = _missing_inodes(state)  # number -> type, volume
    sizes = _sizes(state)
    default_volume = _volume_missing_inodes(state)
    listed_volumes = _listed_volumes(state, sizes.keys() - missing.keys())
    for ino in sizes:
        _, volume = missing.get(ino, (REGULAR, listed_volumes.get(ino, default_volume)))
        if volume:
            missing[ino] = (REGULAR, volume)  # it has contents, so it is a regular file, whatever type its entry has
    for ino, (kind, volume) in sorted(missing.items()):
        target = planned.get(keys.symlink(ino))
        if target is not None:
            kind = SYMLINK
        size = len(target or b"") if kind == SYMLINK else sizes.get(ino, 0)
        planned.store(blank(planned, ino, kind, volume, size))
        notes.remark(f"inode {ino} was created again; it belongs to root, so check its owner and mode")


def _retype(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    """Correct the file types of inodes from their contents.

    An inode with directory entries becomes a directory. An inode with chunks, but with neither entries nor a symlink target,
    becomes a regular file.
    """
    table = state.inodes
    with_entries = {keys.number_at(key) for key, _ in state.pairs(keys.DENTRY)}
    with_chunks = {keys.number_at(key) for key, _ in state.pairs(keys.CHUNK)} - with_entries
    for ino, mode in zip(table.number, table.mode, strict=True):
        kind = mode >> 12
        if ino in with_entries:
            kind = DIRECTORY
        elif ino in with_chunks and planned.get(keys.symlink(ino)) is None:
            kind = REGULAR
        inode = planned.inode(ino) if kind != mode >> 12 else None
        if inode is None:
            continue
        inode = inode._replace(mode=kind << 12 | mode & 0o7777, rdev=0, next_cookie=0)
        if kind == DIRECTORY:
            cookies = [keys.number_at(key, 9) for key, _ in planned.scan(keys.listings(ino))]
            next_cookie = max(cookies, default=FIRST_COOKIE) + 1
            inode = inode._replace(size=DIRECTORY_SIZE, next_cookie=next_cookie, allocated=0)
        planned.store(inode)
        notes.remark(f"inode {ino} had the type {mode >> 12:o}, but the contents of type {kind:o}")


def _volume_missing_inodes(state: State) -> int:
    """Guess which volume has lost inodes: the one with fewer inodes than its usage records. Return 0 if that is ambiguous."""
    if len(state.volumes) == 1:
        return next(iter(state.volumes))
    inode_counts = volume_inodes(state)
    candidates = []
    for number in state.volumes:
        value = state.get(keys.ledger(number))
        if value is not None and codec.decode_ledger(value).usage.inodes > inode_counts[number]:
            candidates.append(number)
    return candidates[0] if len(candidates) == 1 else 0


def _missing_inodes(state: State) -> dict[int, tuple[int, int]]:
    """Return (type, volume) for each missing inode that an entry refers to, and for each missing directory that has entries."""
    children: dict[int, tuple[int, int]] = {}
    parents: dict[int, tuple[int, int]] = {}
    for key, value in state.pairs(keys.DENTRY):
        parent = keys.number_at(key)
        ino, kind, _ = codec.decode_dentry(value)
        parent_row, row = state.inodes.find(parent), state.inodes.find(ino)
        if parent_row != NOWHERE and row == NOWHERE and kind in _RECREATABLE and _is_listed(state, key, value):
            children.setdefault(ino, (kind, state.inodes.volume[parent_row]))
        if parent_row == NOWHERE and row != NOWHERE:
            parents.setdefault(parent, (DIRECTORY, state.inodes.volume[row]))
    return children | parents


def _listed_volumes(state: State, inodes: Set[int]) -> dict[int, int]:
    """Map each of `inodes` that has a listing key to the volume of the directory that lists it."""
    volumes: dict[int, int] = {}
    for key, value in state.pairs(keys.LISTING) if inodes else ():
        ino, parent_row = codec.decode_listing(value)[0], state.inodes.find(keys.number_at(key))
        if ino in inodes and parent_row != NOWHERE:
            volumes[ino] = state.inodes.volume[parent_row]
    return volumes


def _is_listed(state: State, key: bytes, value: bytes) -> bool:
    """Whether the entry's listing key, if it has one, agrees with its lookup key. If not, entries.py decides which is wrong."""
    ino, kind, cookie = codec.decode_dentry(value)
    listing = state.get(keys.listing(keys.number_at(key), cookie))
    return listing is None or listing == codec.encode_listing(ino, kind, key[9:])


def _sizes(state: State) -> dict[int, int]:
    """Return a size for each file that has chunks but no inode. The size is the end of the file's last data."""
    sizes: dict[int, int] = {}
    for key, value in state.pairs(keys.CHUNK):
        ino = keys.number_at(key)
        if state.inodes.find(ino) == NOWHERE:
            start = keys.short_at(key, 9) * CHUNK_BYTES
            ends = [start + extent.pos + extent.length for extent in extents.decode(value) if extent.slice != ZEROS]
            sizes[ino] = max(sizes.get(ino, 0), *ends, 0)
    return sizes


def blank(planned: PlannedChanges, ino: int, kind: int, volume: int, size: int) -> Inode:
    """Return a replacement for a lost inode. It belongs to root, and only root has access."""
    value = planned.get(keys.TIME)
    now = 0 if value is None else codec.decode_counter(value)
    permissions = 0o700 if kind == DIRECTORY else 0o777 if kind == SYMLINK else 0o600
    return new_inode(ino, kind << 12 | permissions, 0, 0, volume, 0, now, 0, size=size)


def reconnect(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    """Link each inode that has lost its name into lost+found."""
    table = state.inodes
    has_name = state.workspace.column("B", len(table))
    for _, value in state.pairs(keys.DENTRY):
        row = table.find(codec.decode_dentry(value).ino)
        if row != NOWHERE:
            has_name[row] = 1
    roots = state.unnamed_roots
    for row, ino in enumerate(table.number):
        if has_name[row] or is_removed(state, row) or ino in roots:
            continue
        inode = planned.inode(ino)
        volume = _volume_of(state, row)
        dir_name, target = _lost_and_found(planned, state, volume) if volume else (NAME, None)
        if inode is None or target is None:
            continue
        inode = inode._replace(volume=volume)
        name = b"#%d" % ino
        if planned.get(keys.dentry(target.ino, name)) is None:
            _add_entry(planned, target, name, inode)
            notes.remark(f"inode {ino} had no name; it is {(dir_name + b'/' + name).decode()} of volume {inode.volume} now")


def _volume_of(state: State, row: int) -> int:
    """Return the volume of an inode without a name, or 0 if it is unknown.

    If the inode's own `volume` is invalid, the volume is inferred from its parent, or from the usage of the volumes.
    """
    table = state.inodes
    parent_row = table.find(table.parent[row])
    for number in (table.volume[row], table.volume[parent_row] if parent_row != NOWHERE else 0):
        if number in state.volumes:
            return number
    return _volume_missing_inodes(state)


def _lost_and_found(planned: PlannedChanges, state: State, volume: int) -> tuple[bytes, Inode | None]:
    """Return the name and inode of a volume's lost+found, which is created if it is missing.

    If the name is taken by anything but a directory that is private to root, a numbered name is used instead, because a lost
    file may have been protected only by the permissions of its directory.
    """
    root = planned.inode(state.volumes[volume].root)
    if root is None or not root.is_dir:
        return NAME, None
    for name in (NAME, *(NAME + b".%d" % number for number in range(1, _NAMES_MAX))):
        entry = directory.find(planned, root.ino, name)
        if entry is None:
            ino = next_free(planned, keys.NEXT_INO, start=counter(planned, keys.NEXT_INO) + AHEAD)
            planned.put(keys.NEXT_INO, codec.encode_counter(ino + 1))
            _add_entry(planned, root, name, blank(planned, ino, DIRECTORY, volume, 0))
            return name, planned.inode(ino)
        target = planned.inode(entry.ino)
        if target is not None and target.is_dir and target.nlink and not target.uid and not target.mode & 0o077:
            return name, target
    return NAME, None


def _add_entry(planned: PlannedChanges, parent: Inode, name: bytes, inode: Inode) -> None:
    """Create an entry for an inode that has none."""
    directory.put_entry(planned, parent.ino, name, inode.ino, inode.mode >> 12, parent.next_cookie)
    planned.store(parent._replace(next_cookie=parent.next_cookie + 1, nlink=parent.nlink + inode.is_dir))
    planned.delete(keys.orphan(inode.ino))
    planned.store(inode._replace(parent=parent.ino, nlink=max(inode.nlink, 2) if inode.is_dir else 1))
