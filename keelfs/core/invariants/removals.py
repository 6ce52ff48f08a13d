"""Removal records, budgets and their queues: I48. They follow from the inodes and from each other."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from typing import NamedTuple

from keelfs.core import codec, keys
from keelfs.core.inode.inode_flags import IMMUTABLE, TRASH, TRASHED
from keelfs.core.inode.usage import cost_of
from keelfs.core.invariants.state import State, Violation
from keelfs.core.model import Inode, Usage
from keelfs.core.snapshots import catalog
from keelfs.core.space import budgets
from keelfs.core.space.budgets import Budget, Stage


class Differences(NamedTuple):
    """`values`: what wrong keys must hold, None for nothing. `flagged`: inodes with the flag TRASHED and no sound record."""

    values: dict[bytes, bytes | None]
    flagged: set[int]


def check(state: State) -> Iterator[Violation]:
    found = differences(state)
    for ino in sorted(found.flagged):
        yield Violation(48, f"inode {ino} is marked as an entry of the trash, and is not recorded as one", ino=ino)
    for key, value in found.values.items():
        yield Violation(48, f"the record {key.hex()} of removed inodes is {state.get(key)!r}, a recount gives {value!r}")


def differences(state: State) -> Differences:
    wrong: dict[bytes, bytes | None] = {}
    flagged = set(state.inodes.trashed)
    sums = {}
    for volume in state.volumes:
        if value := state.get(keys.budget(keys.ledger(volume))):
            sums[keys.ledger(volume)] = Budget(volume, turns=budgets.decode_budget(value).turns)
    counted: dict[bytes, bytes] = {}
    for key, value in state.pairs(keys.REMOVAL):
        ino, one = keys.number_at(key), budgets.decode_removal(value)
        inode = _inode(state, ino)
        queued = [keys.queued(account, one.turn) for account in one.payers if one.stage is Stage.KEPT]
        if inode is None or not _fits(state, inode, one) or (queued and queued[0] in counted):
            wrong[key] = None
            continue
        flagged.discard(ino)
        if (weight := _weight(state, inode)) != one.weight:
            wrong[key] = budgets.encode_removal(one._replace(weight=weight))
        counted |= dict.fromkeys(queued, codec.encode_counter(ino))
        for account in one.payers:
            budget = sums.get(account, Budget(one.volume)).plus(one.stage, weight)
            sums[account] = budget._replace(turns=max(budget.turns, one.turn)) if account[:1] == keys.LEDGER else budget
    for _, value in state.pairs(keys.SNAPSHOT):
        snapshot = catalog.decode(value)
        if space := state.get(keys.snapshot_space(snapshot.volume, snapshot.number)):
            for account in map(keys.tree, snapshot.payers):
                sums[account] = sums.get(account, Budget(snapshot.volume)).plus_saved(catalog.decode_space(space))
    counted |= {keys.budget(account): budgets.encode_budget(one) for account, one in sums.items() if not one.is_void}
    for key, value in chain(state.pairs(keys.BUDGET), state.pairs(keys.QUEUE)):
        if (right := counted.pop(key, None)) != value:
            wrong[key] = right
    return Differences({**wrong, **counted}, flagged)


def _inode(state: State, ino: int) -> Inode | None:
    value = state.get(keys.inode(ino))
    return None if value is None else codec.decode_inode(ino, value)


def _fits(state: State, inode: Inode, one: budgets.Removal) -> bool:
    if inode.volume != one.volume or bool(inode.flags & TRASHED) != (one.stage is Stage.KEPT):
        return False
    if one.stage is Stage.ORPHAN:
        return not inode.nlink
    if one.stage is Stage.LEAVING:
        return inode.ino in state.detached or not inode.nlink
    place, entry = _inode(state, inode.parent), state.get(keys.listing(inode.parent, one.cookie))
    in_trash = place is not None and place.flags & (TRASH | IMMUTABLE) == TRASH
    return in_trash and entry is not None and codec.decode_listing(entry)[0] == inode.ino


def _weight(state: State, inode: Inode) -> Usage:
    value = state.get(keys.tree(inode.ino))
    below = None if value is None else codec.decode_account(value)
    size = cost_of(inode).bytes
    return Usage(size, 1) if below is None else Usage(size + below.bytes, 1 + below.files + below.dirs)
