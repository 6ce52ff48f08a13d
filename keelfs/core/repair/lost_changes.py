"""Repairs the records of lost changes (I64)."""

from __future__ import annotations

from keelfs.core.invariants import State
from keelfs.core.invariants.lost_changes import stray_keys
from keelfs.core.repair.planned_changes import PlannedChanges, RepairNotes


def drop_strays(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    for key in list(stray_keys(state)):
        planned.delete(key)
