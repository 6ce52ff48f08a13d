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
    trash_dirs: set[int] = set()
    for number, volume in state.volumes.items():
        if not volume.destroyed:
            _repair_volume(planned, number, volume, trash_dirs, notes)
    for ino in state.inodes.of_trash - trash_dirs:
        inode = planned.inode(ino)
        if inode is not None and not is_leaving(state, ino):
            planned.store(inode._replace(flags=inode.flags & ~(TRASH | IMMUTABLE)))


def recount(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    """Repair removal records and budgets (I48).

    A trash entry whose record is lost is charged to its owner again, and stays in the trash until it expires.
    """
    differences = removals.differences(state)
    for ino in differences.flagged:
        if (inode := planned.inode(ino)) is not None:
            planned.store(inode._replace(flags=inode.flags & ~TRASHED))
    for key, value in differences.values.items():
        if value is None:
            planned.delete(key)
        else:
            planned.put(key, value)


def unlist(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    """Drop invalid entries from the list of removed trees. This runs early, because later stages rely on that list."""
    for ino in state.detached:
        inode = planned.inode(ino)
        if inode is None or not inode.is_dir or not inode.nlink or inode.parent:
            for number in state.volumes:
                planned.delete(keys.detached(number, ino))


def _repair_volume(planned: PlannedChanges, number: int, volume: Volume, trash_dirs: set[int], notes: RepairNotes) -> None:
    """Rebuild a volume's trash record from its settings and its `.trash` directory, and repair the names and flags inside."""
    value = planned.get(keys.ledger(number))
    if value is None:
        return
    ledger, key = codec.decode_ledger(value), keys.trash(number)
    record = planned.get(key)
    entry = directory.find(planned, volume.root, NAME)
    top = None if entry is None else planned.inode(entry.ino)
    recorded_ino = codec.decode_trash(record).ino if record is not None else 0
    # A user may own a directory of that name. It is the trash only if its flag or the volume's record says so.
    if top is None or not top.is_dir or not (top.flags & TRASH or top.ino == recorded_ino):
        planned.delete(key)
        if ledger.settings.trash_days:
            without_trash = ledger._replace(settings=ledger.settings._replace(trash_days=0))
            planned.put(keys.ledger(number), codec.encode_ledger(without_trash))
            notes.remark(f"volume {volume.name!r} lost its trash; turn it on with: keelfs volume set --trash-days")
        return
    days = ledger.settings.trash_days or (codec.decode_trash(record).days if record is not None else 1)
    planned.put(key, codec.encode_trash(top.ino, days))
    _mark_as_trash(planned, top.ino, IMMUTABLE | TRASH, trash_dirs)
    # The trash has three levels: hours, owners, removed inodes. Expiry and restoring parse their names, so each must be valid.
    for hour, name in _entries(planned, top.ino):
        _mark_as_trash(planned, hour, IMMUTABLE | TRASH, trash_dirs)
        if not _HOUR.fullmatch(name):
            _rename(planned, top.ino, name, hour_name(codec.decode_counter(planned.get(keys.TIME) or codec.encode_counter(0))))
        for owner, uid in _entries(planned, hour):
            _mark_as_trash(planned, owner, TRASH, trash_dirs)
            owner_dir = planned.inode(owner)
            if owner_dir is not None and uid != b"%d" % owner_dir.uid:
                _rename(planned, hour, uid, b"%d" % owner_dir.uid)
            for ino, label in _entries(planned, owner):
                if not re.fullmatch(rb"\d+-%d-.+" % ino, label, re.DOTALL):
                    _rename(planned, owner, label, (b"%d-%d-" % (volume.root, ino) + label)[:NAME_MAX])


def _entries(planned: PlannedChanges, parent: int) -> list[tuple[int, bytes]]:
    return [(codec.decode_dentry(value).ino, key[9:]) for key, value in planned.scan(keys.dentries(parent))]


def _mark_as_trash(planned: PlannedChanges, ino: int, flags: int, trash_dirs: set[int]) -> None:
    inode = planned.inode(ino)
    if inode is not None and inode.is_dir:
        trash_dirs.add(ino)
        planned.store(inode._replace(flags=flags))


def _rename(planned: PlannedChanges, parent: int, old: bytes, new: bytes) -> None:
    """Rename an entry unless the new name is in use."""
    entry = directory.find(planned, parent, old)
    if entry is not None and directory.find(planned, parent, new) is None:
        directory.delete_entry(planned, parent, old, entry.cookie)
        directory.put_entry(planned, parent, new, entry.ino, entry.type, entry.cookie)
