"""Keeps headroom below quotas for changes that leaseholders have reported as successful, but not yet written back.

An account's *headroom* is its unused quota. A leaseholder's unanswered changes may use at most a fixed amount of quota, its
*window* (footprint.py), and each answer frees a part of the window again. Invariant L3:

    an account's headroom >= one window for each leaseholder below it + the cost of other changes in progress

The leader checks this before it grants a lease, before it accepts another change, and before it answers a leaseholder. If the
headroom is too small, it recalls the leases. Near a limit, the service therefore decides every change, and quotas stay exact.
Soft limits count like hard ones. The space that snapshots retain can grow by any amount at once. Such growth causes recalls,
but never the refusal of a journal's change that is within its window (core/space/budgets.py, growth.py).

A lease determines which directories a mount charges, but not which *owners* (users and groups). So the mount reserves each
owner before it first charges that owner. Until its last lease ends, the mount then counts as a leaseholder of that owner's
account. It also counts as a leaseholder of the pseudo-account `any_owner`, which is charged for changes whose owners are not
known yet.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Set
from typing import Final

from keelfs.base.counts import adjust
from keelfs.core import keys
from keelfs.core.errors import CorruptState
from keelfs.core.footprint import CHANGE_INODES, GROUP, WINDOW_BYTES, WINDOW_CHANGES
from keelfs.core.model import Limits
from keelfs.core.space import budgets, quotas
from keelfs.core.space.accounts import BYTES_MAX
from keelfs.core.txn import ReadTxn

#: The keys of the accounts whose limits apply in a directory, innermost first.
Scope = tuple[bytes, ...]

#: The most users and groups that a session may reserve.
OWNERS_MAX: Final = 256


def owner_scope(volume: int, owners: Iterable[int]) -> Scope:
    """Return the account keys of these users and groups (see footprint.owners), whether or not they have limits."""
    return tuple({keys.owner(volume, keys.USER if owner < GROUP else keys.GROUP, owner % GROUP): None for owner in owners})


def any_owner(volume: int) -> bytes:
    """Return the key of the pseudo-account that stands for all owners in a volume.

    Only a change that costs BYTES_MAX exhausts it. Such a change thus recalls every mount that has reserved an owner.
    """
    return keys.owners(volume)


class HeadroomKeeper:
    """Tracks the leaseholders and the changes in progress of each account, and checks invariant L3."""

    def __init__(self, txn: ReadTxn) -> None:
        self._txn = txn
        self._leaseholders: dict[bytes, Counter[int]] = {}  # account -> leases by session
        self._accounts: dict[int, Counter[bytes]] = {}  # session -> leases by account
        self._owners: dict[int, set[bytes]] = {}  # session -> the accounts that it has reserved
        self._bytes: Counter[bytes] = Counter()  # account -> cost of the changes in progress
        self._changes: Counter[bytes] = Counter()

    def scope(self, volume: int, directories: Iterable[int]) -> Scope:
        """Return the accounts with limits among these directories, their ancestors and the volume.

        Removed directories are ignored. So are those beyond the work limit of one walk up the tree, because a single change
        does not charge them.
        """
        txn = self._txn
        existing = (ino for ino in directories if txn.get(keys.tree(ino)) is not None)
        accounts = [keys.tree(number) for number, _ in quotas.limits_above(txn, existing)]
        if txn.get(keys.ledger(volume)) is not None and quotas.headroom_of_volume(txn, volume) != (None, None):
            accounts.append(keys.ledger(volume))
        return tuple(accounts)

    def count_lease(self, session: int, scope: Scope, by: int) -> None:
        """Count a lease that begins (`by` is 1) or ends (-1) in these accounts."""
        for account in scope:
            adjust(self._leaseholders.setdefault(account, Counter()), session, by)
            adjust(self._accounts.setdefault(session, Counter()), account, by)
            if not self._leaseholders[account]:
                del self._leaseholders[account]
            if not self._accounts[session]:
                del self._accounts[session]

    def reserved(self, session: int) -> Set[bytes]:
        """The accounts of the users and groups that a session may charge under its leases."""
        return self._owners.get(session, frozenset())

    def reserve(self, session: int, volume: int, owners: Iterable[int]) -> bool:
        """Reserve a window for a leaseholder in each owner's account.

        If any account lacks the headroom, reserve nothing and return False.
        """
        new_accounts = tuple({any_owner(volume), *owner_scope(volume, owners)} - self.reserved(session))
        if not self.admits_lease(new_accounts):
            return False
        self._owners.setdefault(session, set()).update(new_accounts)
        self.count_lease(session, new_accounts, 1)
        return True

    def release(self, session: int) -> None:
        """Release the users and groups that a session has reserved, after its last lease has ended."""
        self.count_lease(session, tuple(self._owners.pop(session, ())), -1)

    def count_change(self, scope: Scope, cost_bytes: int, by: int, changes: int = 1) -> None:
        """Count a request without a lease that begins (`by` is 1) or ends (-1). `changes` is 1, or the steps of a run."""
        for account in scope:
            adjust(self._bytes, account, by * cost_bytes)
            adjust(self._changes, account, by * changes)

    def admits_lease(self, scope: Scope) -> bool:
        """Whether these accounts have headroom for another leaseholder.

        This requires two free windows. With only one, the leaseholder's first change would already cause a recall.
        """
        return all(self._fits(account, 2 * WINDOW_BYTES, 2 * WINDOW_CHANGES) for account in scope)

    def displaced(self, scope: Iterable[bytes], cost_bytes: int, changes: int = 1) -> set[int]:
        """The sessions that must return their leases to free headroom for a change of this cost."""
        tight = [account for account in scope if account in self._leaseholders and not self._fits(account, cost_bytes, changes)]
        return {session for account in tight for session in self._leaseholders[account]}

    def is_taken_by_snapshots(self, scope: Iterable[bytes], cost_bytes: int, changes: int) -> bool:
        """Whether an account that is charged for snapshots lacks the headroom for a change of this cost."""
        paying = [account for account in scope if budgets.of_account(self._txn, account).saved != budgets.NOTHING]
        return not all(self._fits(account, cost_bytes, changes) for account in paying)

    def displaced_by(self, leaseholder: int) -> set[int]:
        """The sessions that must return their leases now that changes of this leaseholder are applied."""
        try:
            return self.displaced(self._accounts.get(leaseholder, ()), 0)
        except CorruptState:
            # The headroom of a damaged account is unknown, so the leaseholder must stop making local changes.
            return {leaseholder}

    def _fits(self, account: bytes, more_bytes: int, more_changes: int) -> bool:
        """Whether an account has room for its leaseholders' windows, its changes in progress, and this much more (L3)."""
        leaseholders = len(self._leaseholders.get(account, ()))
        size = leaseholders * WINDOW_BYTES + self._bytes[account] + more_bytes
        inodes = (leaseholders * WINDOW_CHANGES + self._changes[account] + more_changes) * CHANGE_INODES
        if account.startswith(keys.OWNER):
            return self._fits_owner(account, size, inodes)
        if self._txn.get(account) is None:
            return True  # the account was removed, and its limits with it
        if account.startswith(keys.LEDGER):
            used, settings = quotas.in_use(self._txn, keys.short_at(account, 1))
            return _within(used[0] + size, settings.capacity_bytes) and _within(used[1] + inodes, settings.inodes_max)
        ino = keys.number_at(account)
        usage = quotas.with_orphans(self._txn, ino, quotas.of_directory(self._txn, ino))
        return _allow(usage.limits, usage.bytes + size, usage.files + usage.dirs + inodes)

    def _fits_owner(self, account: bytes, size: int, inodes: int) -> bool:
        volume, kind = keys.short_at(account, 1), account[5:6]
        if not kind:  # the `any_owner` pseudo-account
            return size < BYTES_MAX
        usage = quotas.of_owner(self._txn, volume, kind, keys.short_at(account, 6))
        # Count the owner's trash too. A file that is open or large when the trash deletes it is charged to its owners again,
        # without a quota check.
        trashed = budgets.of_account(self._txn, account).kept
        return _allow(usage.limits, usage.bytes + trashed.bytes + size, usage.files + usage.dirs + trashed.inodes + inodes)


def _allow(limits: Limits | None, size: int, inodes: int) -> bool:
    return limits is None or (
        _within(size, limits.bytes, limits.soft_bytes) and _within(inodes, limits.inodes_max, limits.soft_inodes)
    )


def _within(amount: int, *limits: int) -> bool:
    return all(amount <= limit for limit in limits if limit)
