"""Repairs the use map (I1, I62)."""

from __future__ import annotations

from keelfs.core import keys
from keelfs.core.inode import use_pages
from keelfs.core.invariants import State
from keelfs.core.invariants.uses import wrong_pages
from keelfs.core.repair.planned_changes import PlannedChanges, RepairNotes


def replace_damaged(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    """Mark the days of unreadable pages as unknown. If a page were deleted instead, a file that is in use could expire."""
    for key in state.damage:
        if key[:1] == keys.USE_PAGE and len(key) == len(keys.use_page(0, 0)):
            planned.put(key, use_pages.encode([use_pages.UNKNOWN_DAY] * use_pages.PAGE_INODES))
            inodes = f"{use_pages.PAGE_INODES} inodes from number {keys.number_at(key, 5) * use_pages.PAGE_INODES}"
            notes.lost(f"the last reads of up to {inodes}; they count as in use until they are read again")


def drop_missing(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    """Remove the days of inodes that do not exist."""
    for key, days in list(wrong_pages(state)):
        if any(days):
            planned.put(key, use_pages.encode(days))
        else:
            planned.delete(key)
