"""Recounts the usage of directories, users and groups; limits are kept (I27 to I29)."""

from __future__ import annotations

from typing import Final

from keelfs.core import codec, keys
from keelfs.core.codec import AccountRecord
from keelfs.core.inode import usage
from keelfs.core.invariants import State, accounts
from keelfs.core.invariants.counts import Counts
from keelfs.core.invariants.inode_table import DIRECTORY
from keelfs.core.repair.planned_changes import PlannedChanges, RepairNotes
from keelfs.core.space.accounts import is_void, with_grace

_EMPTY: Final = AccountRecord(0, 0, 0, 0, None, 0, False)


def recount(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    counts = Counts(state)
    _recount_trees(planned, state, counts, notes)
    for key, value in counts.wrong.items():
        if value is None:
            planned.delete(key)
        else:
            planned.put(key, value)
    for key, size in list(accounts.mischarged(state)):
        planned.put(key, codec.encode_names(codec.decode_names(state.get(key) or b"").number, size))
    for key in list(accounts.stray_backlogs(state)):
        planned.delete(key)
    owner_costs = accounts.owners(state, counts)
    for key, value in state.pairs(keys.OWNER):
        stored = codec.decode_account(value)._replace(unnamed=counts.unnamed(key))
        if is_void(account := _with_usage(stored, 0, owner_costs.pop(key, usage.Cost()), planned)):
            planned.delete(key)
        else:
            planned.put(key, codec.encode_account(account))
    for key, cost in owner_costs.items():
        planned.put(key, codec.encode_account(_with_usage(_EMPTY._replace(unnamed=counts.unnamed(key)), 0, cost, planned)))


def _recount_trees(planned: PlannedChanges, state: State, counts: Counts, notes: RepairNotes) -> None:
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
        account = account._replace(repeated=counts.repeated(row), unnamed=counts.unnamed(keys.tree(ino)))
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
    return with_grace(account._replace(parent=parent, height=0, **cost._asdict()), now_of(planned))


def now_of(planned: PlannedChanges) -> int:
    """The time of the last entry, which is the only time that the state knows."""
    value = planned.get(keys.TIME)
    return 1 if value is None else codec.decode_counter(value)
