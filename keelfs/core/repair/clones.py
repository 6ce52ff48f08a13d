"""Repairs unfinished clones (I38): if any of their keys is wrong, all of them are cancelled.

The inodes that were already copied go to lost+found, like any inode without a name (lost.py). The clones can be requested
again.
"""

from __future__ import annotations

from keelfs.core import keys
from keelfs.core.invariants import State
from keelfs.core.repair.planned_changes import PlannedChanges, RepairNotes


def cancel_all(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    for key in [key for key, _ in state.pairs(keys.CLONE)]:
        planned.delete(key)
    notes.remark("unfinished clones were cancelled; their parts are in lost+found")
