"""Repairs junctions (I60): lists those that name a volume, and turns the others into ordinary inodes."""

from __future__ import annotations

from keelfs.core import codec, keys
from keelfs.core.inode import junctions
from keelfs.core.invariants import State
from keelfs.core.invariants.junctions import key_of, marked
from keelfs.core.repair.planned_changes import PlannedChanges, RepairNotes


def repair(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    expected: dict[bytes, int] = {}
    for inode in list(marked(state)):
        key = key_of(state, inode)
        if not key or expected.setdefault(key, inode.ino) != inode.ino:
            planned.store(inode._replace(flags=inode.flags & ~junctions.FLAGS))
            planned.delete(keys.xattr(inode.ino, junctions.TARGET))
            notes.lost(f"the junction at inode {inode.ino}; attach its volume again")
    for key in dict(state.pairs(keys.JUNCTION)):
        if key not in expected:
            planned.delete(key)
    for key, ino in expected.items():
        planned.put(key, codec.encode_counter(ino))
