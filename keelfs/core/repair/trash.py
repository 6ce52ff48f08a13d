"""Repairs the trash and removed trees (I33 to I35): names, flags and references."""

from __future__ import annotations

import re
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.inode.inode_flags import IMMUTABLE, TRASH, TRASHED
from keelfs.core.invariants import State, removals
from keelfs.core.invariants.trash import is_leaving
from keelfs.core.model import NAME_MAX, Volume
from keelfs.core.repair.planned_changes import PlannedChanges, RepairNotes
from keelfs.core.tree import directory
from keelfs.core.tree.trash import NAME, hour_name

_HOUR: Final = re.compile(rb"\d{4,}-\d\d-\d\d-\d\d")


def repair(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    own: set[int] = set()
    for number, volume in state.volumes.items():
        if not volume.destroyed:
            _repair_volume(planned, number, volume, own, notes)
    for ino in state.inodes.of_trash - own:
        inode = planned.inode(ino)
        if inode is not None and not is_leaving(state, ino):
            planned.store(inode._replace(flags=inode.flags & ~(TRASH | IMMUTABLE)))


def recount(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    """Repair I48. An entry whose record is lost is charged to its owner again, and stays until its hour expires."""
    found = removals.differences(state)
    for ino in found.flagged:
        if (inode := planned.inode(ino)) is not None:
            planned.store(inode._replace(flags=inode.flags & ~TRASHED))
    for key, value in found.values.items():
        if value is None:
            planned.delete(key)
        else:
            planned.put(key, value)


def unlist(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    """Remove entries from the list of removed trees that are not removed trees. Later stages rely on that list."""
    for ino in state.detached:
        inode = planned.inode(ino)
        if inode is None or not inode.is_dir or not inode.nlink or inode.parent:
            for number in state.volumes:
                planned.delete(keys.detached(number, ino))


def _repair_volume(planned: PlannedChanges, number: int, volume: Volume, own: set[int], notes: RepairNotes) -> None:
    """Take the days from the settings, and the trash from the name `.trash` if that is valid."""
    value = planned.get(keys.ledger(number))
    if value is None:
        return
    ledger, key = codec.decode_ledger(value), keys.trash(number)
    kept = planned.get(key)
    entry = directory.find(planned, volume.root, NAME)
    top = None if entry is None else planned.inode(entry.ino)
    known = codec.decode_trash(kept).ino if kept is not None else 0
    # A user may own a directory of that name. It is the trash only if its flag or the volume's record says so.
    if top is None or not top.is_dir or not (top.flags & TRASH or top.ino == known):
        planned.delete(key)
        if ledger.settings.trash_days:
            off = ledger._replace(settings=ledger.settings._replace(trash_days=0))
            planned.put(keys.ledger(number), codec.encode_ledger(off))
            notes.made(f"volume {volume.name!r} lost its trash; turn it on with: keelfs volume set --trash-days")
        return
    days = ledger.settings.trash_days or (codec.decode_trash(kept).days if kept is not None else 1)
    planned.put(key, codec.encode_trash(top.ino, days))
    _own(planned, top.ino, IMMUTABLE | TRASH, own)
    # The trash has three levels: hours, owners, removed inodes. Expiry and restoring parse their names, so each must be valid.
    for hour, name in _entries(planned, top.ino):
        _own(planned, hour, IMMUTABLE | TRASH, own)
        if not _HOUR.fullmatch(name):
            _rename(planned, top.ino, name, hour_name(codec.decode_counter(planned.get(keys.TIME) or codec.encode_counter(0))))
        for owner, uid in _entries(planned, hour):
            _own(planned, owner, TRASH, own)
            found = planned.inode(owner)
            if found is not None and uid != b"%d" % found.uid:
                _rename(planned, hour, uid, b"%d" % found.uid)
            for ino, label in _entries(planned, owner):
                if not re.fullmatch(rb"\d+-%d-.+" % ino, label, re.DOTALL):
                    _rename(planned, owner, label, (b"%d-%d-" % (volume.root, ino) + label)[:NAME_MAX])


def _entries(planned: PlannedChanges, parent: int) -> list[tuple[int, bytes]]:
    return [(codec.decode_dentry(value).ino, key[9:]) for key, value in planned.scan(keys.dentries(parent))]


def _own(planned: PlannedChanges, ino: int, flags: int, own: set[int]) -> None:
    inode = planned.inode(ino)
    if inode is not None and inode.is_dir:
        own.add(ino)
        planned.store(inode._replace(flags=flags))


def _rename(planned: PlannedChanges, parent: int, old: bytes, new: bytes) -> None:
    """Rename an entry unless the new name is in use."""
    entry = directory.find(planned, parent, old)
    if entry is not None and directory.find(planned, parent, new) is None:
        directory.delete_entry(planned, parent, old, entry.cookie)
        directory.put_entry(planned, parent, new, entry.ino, entry.type, entry.cookie)
