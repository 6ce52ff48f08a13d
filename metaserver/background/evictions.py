"""Chooses the entries to evict from the trash before they expire.

These are the oldest entries of each account above its budget, and then of each volume above its capacity
(core/space/budgets.py). sweeper.py proposes the steps.

An account is checked when an applied operation may have taken it over its limit. A periodic survey of all budgets finds the
accounts that were missed, for example after a change of leader.
"""

from __future__ import annotations

import asyncio
import math
from itertools import chain, islice
from typing import Final, NamedTuple

from keelfs.base.events import wait_at_most
from keelfs.core import entry as ops
from keelfs.core import keys
from keelfs.core.declaration import DiskUse, Does
from keelfs.core.entry import Item, Result
from keelfs.core.inode.inode_flags import TRASHED
from keelfs.core.inode.usage import UNIT, ledger
from keelfs.core.model import Ino, Usage
from keelfs.core.operations import types_that
from keelfs.core.ops.set_quota import OWNERS
from keelfs.core.space import budgets, quotas
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.replica.observers import Handlers

#: The most entries evicted in one step, which then takes about 25 ms.
VICTIMS_MAX: Final = 256
_LATER_S: Final = 0.02
_PAGE: Final = 200
_CURSORS_MAX: Final = 10_000
_REMOVING: Final = types_that(Does.REMOVE_NAME)
_GROWING: Final = {op for op in types_that(Does.MAKE_INODE | Does.COPY_TREE | Does.RESIZE) if op.declared.disk is DiskUse.GROWS}


class Victim(NamedTuple):
    """A trash entry to evict. `turn` is its position in the order of eviction, oldest first."""

    turn: int
    ino: Ino


class Evictions:
    """Chooses what to evict from the trash, during one leadership."""

    def __init__(self, txn: ReadTxn) -> None:
        self._txn = txn
        self._has_work = asyncio.Event()
        self._surveyed_s = -math.inf
        self._accounts: dict[bytes, int] = {}  # directory, user and group accounts to check -> their volume
        self._volumes: set[int] = set()
        self._bounded: set[int] = set()  # volumes that have a capacity, and had something in the trash
        self._later: dict[bytes, int] = {}  # accounts that are added to `_accounts` after _LATER_S
        # The `Victim.turn` that was last evicted for each account. Scans start there, or they would have to skip all the
        # deleted keys.
        self._evicted: dict[bytes, int] = {}

    @property
    def handlers(self) -> Handlers:
        changing = dict.fromkeys((*_REMOVING, *_GROWING), self.on_changed)
        return changing | dict.fromkeys((ops.SetQuota, ops.SetVolume, ops.FinishLoad), self._on_limits)

    def on_changed(self, _: Item, result: Result) -> None:
        """Note the accounts that an operation may have taken beyond their limits."""
        inode = result.other or result.inode
        if inode is None:
            return
        if inode.flags & TRASHED and (removal := budgets.find(self._txn, inode.ino)) is not None:
            self._accounts |= dict.fromkeys(removal.accounts, inode.volume)
        elif inode.volume not in self._bounded:
            return
        self._volumes.add(inode.volume)
        self._has_work.set()

    def _on_limits(self, item: Item, _: Result) -> None:
        op = item.op
        if isinstance(op, ops.SetQuota):
            is_tree = op.kind == ops.QUOTA_DIRECTORY
            self.recheck(keys.tree(op.number) if is_tree else keys.owner(op.volume, OWNERS[op.kind], op.number), op.volume)
            return
        self._surveyed_s = -math.inf
        self._has_work.set()

    async def wait(self, interval_s: float) -> None:
        """Wait until there are accounts to check. Run a survey every `interval_s`."""
        loop = asyncio.get_running_loop()
        await wait_at_most(self._has_work, max(self._surveyed_s + interval_s - loop.time(), 0))
        if loop.time() >= self._surveyed_s + interval_s:
            self._surveyed_s = loop.time()
            await self._survey()

    async def _survey(self) -> None:
        """Find the accounts that have something in the trash."""
        if len(self._evicted) > _CURSORS_MAX:
            self._evicted.clear()
        after = b""
        while page := list(islice(self._txn.scan(keys.BUDGET, after), _PAGE)):
            after = page[-1][0]
            for key, value in page:
                volume = budgets.volume_of(value)
                self._volumes.add(volume)
                if key[1:2] != keys.LEDGER:
                    self._accounts[key[1:]] = volume
            await asyncio.sleep(0)

    def take(self) -> list[tuple[bytes, int]]:
        """Remove and return the accounts to check now, each with its volume.

        The accounts of whole volumes come last, so that one tenant's excess does not evict the trash of others.
        """
        self._has_work.clear()
        accounts = [*self._accounts.items(), *[(keys.ledger(volume), volume) for volume in self._volumes]]
        self._accounts, self._volumes = {}, set()
        return accounts

    def recheck(self, account: bytes, volume: int) -> None:
        """Check the account again in the next round."""
        if account[:1] != keys.LEDGER:
            self._accounts[account] = volume
        self._volumes.add(volume)
        self._has_work.set()

    def recheck_later(self, account: bytes, volume: int) -> None:
        """Check the account again after _LATER_S."""
        if not self._later:
            asyncio.get_running_loop().call_later(_LATER_S, self._resume)
        self._later[account] = volume

    def _resume(self) -> None:
        while self._later:
            self.recheck(*self._later.popitem())

    def backlog(self, account: bytes, volume: int) -> int:
        """The most inodes that an account may have to evict; 0 if it is within its limits. Raises CorruptState."""
        if self._txn.get(keys.ledger(volume)) is None:
            return 0
        excess = self._excess(account, volume)
        return min(max(excess.inodes, -(-excess.bytes // UNIT)), budgets.of_account(self._txn, account).kept.inodes)

    def victims(self, account: bytes, volume: int) -> list[Victim]:
        """The next entries to evict for an account. Raises CorruptState."""
        excess, victims = self._excess(account, volume), list[Victim]()
        if not any(excess):
            return victims
        for turn, ino in islice(budgets.oldest(self._txn, account, self._evicted.get(account, 0)), VICTIMS_MAX):
            if (removal := budgets.find(self._txn, ino)) is not None:
                victims.append(Victim(turn, Ino(ino)))
                excess = budgets.plus(excess, removal.weight, -1)
            if max(excess) <= 0:
                break
        return victims

    def note_evicted(self, account: bytes, last: Victim) -> None:
        self._evicted[account] = last.turn

    def _excess(self, account: bytes, volume: int) -> Usage:
        budget = budgets.of_account(self._txn, account)
        if account[:1] == keys.LEDGER:
            used, settings = ledger(self._txn, volume)
            if any(settings.capacity) and budget.kept.inodes:
                self._bounded.add(volume)
            else:
                self._bounded.discard(volume)
            waiting = islice(chain(self._accounts.items(), self._later.items()), _PAGE)
            # These accounts are about to evict their own excess, so it does not count against the volume.
            busy = {key for key, key_volume in waiting if key_volume == volume and key != account}
            for leaving in (budget.other, *[self._excess(key, volume) for key in busy]):
                used = budgets.plus(used, leaving, -1)
            return budgets.excess(used, settings.capacity)
        limits = quotas.limits_of(self._txn, account)
        return budgets.NOTHING if limits is None else budgets.excess(budget.kept, limits.budget)
