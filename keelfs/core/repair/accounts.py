"""Recounts the usage of directories, users and groups; limits are kept (I27 to I29)."""

from __future__ import annotations

from typing import Final

from keelfs.core import codec, keys
from keelfs.core.codec import KeptAccount
from keelfs.core.inode import usage
from keelfs.core.invariants import State, accounts
from keelfs.core.invariants.inode_table import DIRECTORY
from keelfs.core.repair.planned_changes import PlannedChanges, RepairNotes

_EMPTY: Final = KeptAccount(0, 0, 0, 0, None, 0, False)


def recount(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    _recount_trees(planned, state, notes)
    for key, size in list(accounts.mischarged(state)):
        planned.put(key, codec.encode_names(codec.decode_names(state.get(key) or b"").number, size))
    for key in list(accounts.stray_backlogs(state)):
        planned.delete(key)
    counted = accounts.owners(state)
    for key, value in state.pairs(keys.OWNER):
        held = _with(codec.decode_account(value), 0, counted.pop(key, usage.Cost()), planned)
        if held.files or held.dirs or (held.limits is not None and not held.inherited):
            planned.put(key, codec.encode_account(held))
        else:
            planned.delete(key)
    for key, cost in counted.items():
        planned.put(key, codec.encode_account(_with(_EMPTY, 0, cost, planned)))


def _recount_trees(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    table, limited = state.inodes, set()
    sums = accounts.below(state)
    heights = _heights(state, sums)
    for key, _ in state.pairs(keys.TREE):
        if not table.is_living_directory(table.find(keys.number_at(key))):
            planned.delete(key)
    for row, (ino, mode, nlink) in enumerate(zip(table.number, table.mode, table.nlink, strict=True)):
        if mode >> 12 != DIRECTORY or not nlink:
            continue
        value = state.get(keys.tree(ino))
        held = _EMPTY if value is None else codec.decode_account(value)
        right = _with(held, accounts.account_parent(state, row), sums.of(row), planned)._replace(height=heights[row])
        planned.put(keys.tree(ino), codec.encode_account(right))
        if held.limits is not None:
            limited.add(keys.limited(table.volume[row], ino))
    for key, _ in state.pairs(keys.LIMITED):
        if key not in limited:
            if table.is_living_directory(table.find(ino := keys.number_at(key, 5))):
                notes.lost(f"the quota of directory {ino}; set it again with `keelfs quota set`")
            planned.delete(key)
    for key in limited:
        planned.put(key, codec.MARK)


def _heights(state: State, sums: accounts.SubtreeSums) -> dict[int, int]:
    """The height of each directory, by row. It changes no more than necessary: the state may be in use meanwhile."""
    table, heights = state.inodes, dict[int, int]()
    for row in sorted(filter(table.is_living_directory, range(len(table))), key=sums.height.__getitem__):
        value = state.get(keys.tree(table.number[row]))
        kept = 0 if value is None else codec.decode_account(value).height
        heights[row] = max(heights.get(row, 0), min(kept, sums.dirs[row]))
        above = table.find(accounts.account_parent(state, row))
        heights[above] = max(heights.get(above, 0), heights[row] + 1)
    return heights


def _with(held: KeptAccount, parent: int, cost: usage.Cost, planned: PlannedChanges) -> KeptAccount:
    """The account with its actual usage. If that exceeds a soft limit, the grace period starts now."""
    exceeds = usage.exceeds_soft(held.limits, cost.bytes, cost.files + cost.dirs)
    since = (held.since_ns or now_of(planned)) if exceeds else 0
    return KeptAccount(parent, *cost, held.limits, since, held.inherited, moved_ns=held.moved_ns)


def now_of(planned: PlannedChanges) -> int:
    """The time of the last entry, which is the only time that the state knows."""
    value = planned.get(keys.TIME)
    return 1 if value is None else codec.decode_counter(value)
