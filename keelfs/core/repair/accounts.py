"""Recounts the usage of directories, users and groups; limits are kept (I27 to I29)."""

from __future__ import annotations

from typing import Final

from keelfs.core import codec, keys
from keelfs.core.codec import AccountRecord
from keelfs.core.inode import usage
from keelfs.core.invariants import State, accounts
from keelfs.core.invariants.inode_table import DIRECTORY
from keelfs.core.repair.planned_changes import PlannedChanges, RepairNotes

_EMPTY: Final = AccountRecord(0, 0, 0, 0, None, 0, False)


def recount(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    _recount_trees(planned, state, notes)
    for key, size in list(accounts.mischarged(state)):
        planned.put(key, codec.encode_names(codec.decode_names(state.get(key) or b"").number, size))
    for key in list(accounts.stray_backlogs(state)):
        planned.delete(key)
    owner_costs = accounts.owners(state)
    for key, value in state.pairs(keys.OWNER):
        account = _with_usage(codec.decode_account(value), 0, owner_costs.pop(key, usage.Cost()), planned)
        if account.files or account.dirs or (account.limits is not None and not account.inherited):
            planned.put(key, codec.encode_account(account))
        else:
            planned.delete(key)
    for key, cost in owner_costs.items():
        planned.put(key, codec.encode_account(_with_usage(_EMPTY, 0, cost, planned)))


def _recount_trees(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    table = state.inodes
    limited = set()
    sums = accounts.subtree_sums(state)
    heights = _heights(state, sums)
    for key, _ in state.pairs(keys.TREE):
        if not table.is_living_directory(table.find(keys.number_at(key))):
            planned.delete(key)
    for row, (ino, mode, nlink) in enumerate(zip(table.number, table.mode, table.nlink, strict=True)):
        if mode >> 12 != DIRECTORY or not nlink:
            continue
        value = state.get(keys.tree(ino))
        account = _EMPTY if value is None else codec.decode_account(value)
        corrected = _with_usage(account, accounts.account_parent(state, row), sums.of(row), planned)._replace(
            height=heights[row]
        )
        planned.put(keys.tree(ino), codec.encode_account(corrected))
        if account.limits is not None:
            limited.add(keys.limited(table.volume[row], ino))
    for key, _ in state.pairs(keys.LIMITED):
        if key not in limited:
            ino = keys.number_at(key, 5)
            if table.is_living_directory(table.find(ino)):
                notes.lost(f"the quota of directory {ino}; set it again with `keelfs quota set`")
            planned.delete(key)
    for key in limited:
        planned.put(key, codec.MARK)


def _heights(state: State, sums: accounts.SubtreeSums) -> dict[int, int]:
    """Return the corrected height of each directory, by its row in the inode table.

    Stored heights are kept where possible, because the volume may be in use.
    """
    table = state.inodes
    heights: dict[int, int] = {}
    for row in sorted(filter(table.is_living_directory, range(len(table))), key=sums.height.__getitem__):
        value = state.get(keys.tree(table.number[row]))
        stored_height = 0 if value is None else codec.decode_account(value).height
        heights[row] = max(heights.get(row, 0), min(stored_height, sums.dirs[row]))
        parent_row = table.find(accounts.account_parent(state, row))
        heights[parent_row] = max(heights.get(parent_row, 0), heights[row] + 1)
    return heights


def _with_usage(account: AccountRecord, parent: int, cost: usage.Cost, planned: PlannedChanges) -> AccountRecord:
    """The account with its actual usage. If that exceeds a soft limit, the grace period starts now."""
    exceeds = usage.exceeds_soft(account.limits, cost.bytes, cost.files + cost.dirs)
    since = (account.since_ns or now_of(planned)) if exceeds else 0
    return AccountRecord(parent, *cost, account.limits, since, account.inherited, moved_ns=account.moved_ns)


def now_of(planned: PlannedChanges) -> int:
    """The time of the last entry, which is the only time that the state knows."""
    value = planned.get(keys.TIME)
    return 1 if value is None else codec.decode_counter(value)
