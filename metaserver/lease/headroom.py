"""Keeps headroom below quotas for the changes that leaseholders have answered and the state does not have yet.

A leaseholder's unanswered changes fit into its window (footprint.py), and each answer frees a part of the window again.
Invariant L3:

    an account's headroom >= one window for each leaseholder below it + the cost of other changes in progress

The leader checks this before it grants a lease, before it accepts another change, and before it answers a leaseholder. If the
headroom is too small, the leaseholders return their leases. So close to a limit the service decides every change, and quotas
stay exact. Soft limits count like hard ones. What snapshots keep can grow by any amount at once. It ends leases here, but
refuses no change from a journal (core/space/budgets.py).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import TypeVar

from keelfs.core import keys
from keelfs.core.errors import CorruptState
from keelfs.core.footprint import CHANGE_INODES, WINDOW_BYTES, WINDOW_CHANGES
from keelfs.core.space import quotas
from keelfs.core.txn import ReadTxn

#: The keys of the accounts whose limits apply in a directory, innermost first.
Scope = tuple[bytes, ...]

_K = TypeVar("_K")


def adjust(counts: Counter[_K], key: _K, by: int) -> None:
    """Change a count, and remove it when it reaches 0."""
    if left := counts.get(key, 0) + by:
        counts[key] = left
    else:
        counts.pop(key, None)


class Headroom:
    """The accounts that have leaseholders, or changes in progress."""

    def __init__(self, txn: ReadTxn) -> None:
        self._txn = txn
        self._leaseholders: dict[bytes, Counter[int]] = {}  # account -> leases by session
        self._accounts: dict[int, Counter[bytes]] = {}  # session -> leases by account
        self._bytes: Counter[bytes] = Counter()  # of changes in progress
        self._changes: Counter[bytes] = Counter()

    def scope(self, volume: int, directories: Iterable[int]) -> Scope:
        """The limited accounts of these directories, those above them, and the volume. Ignores removed directories,
        and those that one walk does not reach: no single change charges them."""
        txn = self._txn
        living = (ino for ino in directories if txn.get(keys.tree(ino)) is not None)
        found = [keys.tree(number) for number, _ in quotas.limits_above(txn, living)]
        if txn.get(keys.ledger(volume)) is not None and quotas.room_of_volume(txn, volume) != (None, None):
            found.append(keys.ledger(volume))
        return tuple(found)

    def count_lease(self, session: int, scope: Scope, by: int) -> None:
        """A lease begins (1) or ends (-1)."""
        for account in scope:
            adjust(self._leaseholders.setdefault(account, Counter()), session, by)
            adjust(self._accounts.setdefault(session, Counter()), account, by)
            if not self._leaseholders[account]:
                del self._leaseholders[account]
            if not self._accounts[session]:
                del self._accounts[session]

    def count_change(self, scope: Scope, cost_bytes: int, by: int, changes: int = 1) -> None:
        """A change without a lease begins (1) or ends (-1). `changes`: see footprint.count."""
        for account in scope:
            adjust(self._bytes, account, by * cost_bytes)
            adjust(self._changes, account, by * changes)

    def admits_lease(self, scope: Scope) -> bool:
        """Whether there is headroom for another leaseholder, with one window to spare: otherwise its first change would end the
        lease."""
        return all(self._fits(account, 2 * WINDOW_BYTES, 2 * WINDOW_CHANGES) for account in scope)

    def displaced(self, scope: Iterable[bytes], cost_bytes: int, changes: int = 1) -> set[int]:
        """The sessions that must return their leases to free headroom for a change of this cost."""
        tight = [account for account in scope if account in self._leaseholders and not self._fits(account, cost_bytes, changes)]
        return {session for account in tight for session in self._leaseholders[account]}

    def displaced_by(self, leaseholder: int) -> set[int]:
        """The sessions that must return their leases now that changes of this leaseholder are applied."""
        try:
            return self.displaced(self._accounts.get(leaseholder, ()), 0)
        except CorruptState:
            return {leaseholder}

    def _fits(self, account: bytes, more_bytes: int, more_changes: int) -> bool:
        if self._txn.get(account) is None:
            return True  # removed, with its limits
        leaseholders = len(self._leaseholders.get(account, ()))
        size = leaseholders * WINDOW_BYTES + self._bytes[account] + more_bytes
        inodes = (leaseholders * WINDOW_CHANGES + self._changes[account] + more_changes) * CHANGE_INODES
        if account.startswith(keys.LEDGER):
            used, settings = quotas.in_use(self._txn, keys.short_at(account, 1))
            return _within(used[0] + size, settings.capacity_bytes) and _within(used[1] + inodes, settings.inodes_max)
        ino = keys.number_at(account)
        held = quotas.with_orphans(self._txn, ino, quotas.of_directory(self._txn, ino))
        limits = held.limits
        return limits is None or (
            _within(held.bytes + size, limits.bytes, limits.soft_bytes)
            and _within(held.files + held.dirs + inodes, limits.inodes_max, limits.soft_inodes)
        )


def _within(amount: int, *limits: int) -> bool:
    return all(amount <= limit for limit in limits if limit)
