"""Repairs copies that have no name yet (I38): if one of their keys is wrong, all copies are dropped. Their contents are then
handled like any inode without a name (lost.py). Clones in progress end and can be requested again."""

from __future__ import annotations

from keelfs.core import keys
from keelfs.core.invariants import State
from keelfs.core.repair.planned_changes import PlannedChanges, RepairNotes


def give_up(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    for key in [key for key, _ in state.pairs(keys.CLONE)]:
        planned.delete(key)
    notes.made("unfinished clones were cancelled; their parts are in lost+found")
