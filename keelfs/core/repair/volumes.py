"""Repairs volumes: restores their names and roots (I20), recounts their usage (I14), and raises the counters above all assigned
numbers (I15). If no other violation is left, quarantines are lifted (I44).
"""

from __future__ import annotations

from itertools import chain

from keelfs.core import codec, keys
from keelfs.core.cluster.forks import APART
from keelfs.core.codec import Ledger
from keelfs.core.data import extents
from keelfs.core.errors import FsError
from keelfs.core.invariants import State
from keelfs.core.invariants.inode_table import DIRECTORY, NOWHERE
from keelfs.core.invariants.volumes import volume_bytes, volume_inodes
from keelfs.core.model import ORIGIN_SHIFT, StateSettings, Usage, Volume
from keelfs.core.numbers import counter
from keelfs.core.repair.lost import blank
from keelfs.core.repair.planned_changes import PlannedChanges, RepairNotes
from keelfs.core.settings import parse_settings


def repair_roots(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    for key, _ in state.pairs(keys.VOLUME_NAME):
        planned.delete(key)
    for number, volume in state.volumes.items():
        planned.put(keys.volume_name(volume.name), codec.encode_count(number))
        row = state.inodes.find(volume.root)
        root = planned.inode(volume.root) if row != NOWHERE else None
        if root is None:
            notes.remark(
                f"the root of volume {volume.name!r} was created again; it belongs to root, so check its owner and mode"
            )
            root = blank(planned, volume.root, DIRECTORY, number, 0)
        if not root.is_dir:
            root = blank(planned, volume.root, DIRECTORY, number, 0)._replace(uid=root.uid, gid=root.gid)
            notes.remark(f"the root of volume {volume.name!r} was not a directory")
        planned.store(root._replace(volume=number, parent=0, nlink=max(root.nlink, 2)))


def recount(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    """Recount the usage of each volume.

    An orphan whose volume does not exist is first assigned to an existing volume, so that it gets deleted there.
    """
    table = state.inodes
    strays = [row for row, volume in enumerate(table.volume) if volume not in state.volumes and not table.nlink[row]]
    if strays and state.volumes:
        for row in strays:
            if (inode := planned.inode(table.number[row])) is not None:
                planned.store(inode._replace(volume=min(state.volumes)))
        return  # the next round counts them
    inode_counts = volume_inodes(state)
    byte_counts = volume_bytes(state)
    for key, _ in state.pairs(keys.LEDGER):
        if keys.short_at(key, 1) not in state.volumes:
            planned.delete(key)
    for number, record in state.volumes.items():
        value = planned.get(keys.ledger(number))
        settings = _settings(record) if value is None else codec.decode_ledger(value).settings
        planned.put(
            keys.ledger(number), codec.encode_ledger(Ledger(Usage(byte_counts[number], inode_counts[number]), settings))
        )


def release(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    """Lift all quarantines."""
    for key, _ in list(state.pairs(keys.QUARANTINE)):
        planned.delete(key)
        volume = state.volumes.get(keys.short_at(key, 1))
        if volume is not None:
            notes.remark(f"volume {volume.name!r} is writable again")


def _settings(volume: Volume) -> StateSettings:
    try:
        return parse_settings(volume.settings_json)
    except FsError:
        return StateSettings(0, 0, 4096)


def raise_counters(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    """Raise the counters above every number in use.

    The inode and slice counters skip APART more numbers, because mounts may still know deleted files with higher numbers.
    Slices from a dump have their own origin, and raise only the origin counter.
    """
    loads = [codec.decode_load(value) for _, value in state.pairs(keys.LOAD)]
    highest_origin = max((origin for load in loads for _, origin in load.origins), default=0)
    range_ends = (last for _, value in state.pairs(keys.SLICE_ALLOCATION) for _, last in codec.decode_ranges(value))
    highest_slice = max((last for last in range_ends if not last >> ORIGIN_SHIFT), default=0)
    queued = (keys.number_at(key) for key, _ in state.pairs(keys.DELETE_QUEUE))
    referenced = (ref.slice for _, value in state.all_chunks() for ref in extents.slices(value))
    for slice_id in chain(queued, referenced):
        if origin := slice_id >> ORIGIN_SHIFT:
            highest_origin = max(highest_origin, origin)
        else:
            highest_slice = max(highest_slice, slice_id)
    allocated = [last for _, value in state.pairs(keys.INODE_ALLOCATION) for _, last in codec.decode_ranges(value)]
    allocated += [load.first_ino + load.nodes_max - 1 for load in loads]
    saved = [keys.number_at(key) for key, _ in state.pairs(keys.HISTORY)]
    highest = {
        keys.NEXT_INO: max([*state.inodes.number[-1:], *allocated, *saved], default=0),
        keys.NEXT_SLICE: highest_slice,
        keys.NEXT_SESSION: max(state.sessions, default=0),
        keys.NEXT_VOLUME: max(state.volumes, default=0),
        keys.NEXT_ACL: max([keys.number_at(key) for key, _ in state.pairs(keys.ACL)], default=0),
        keys.NEXT_ORIGIN: highest_origin,
    }
    for key, number in highest.items():
        if number >= counter(planned, key):
            planned.put(key, codec.encode_counter(number + 1 + (APART if key in (keys.NEXT_INO, keys.NEXT_SLICE) else 0)))
    for key, _ in state.pairs(keys.COUNTER):
        if key not in keys.FIRST_NUMBER:
            planned.delete(key)
