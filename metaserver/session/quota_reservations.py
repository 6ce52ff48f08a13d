"""Quota reservations: space below byte limits, granted to sessions for data that is written but not committed yet. They are
kept in the leader's memory only.

A client buffers data and commits it later. Where a limit applies, it first reserves quota, in pieces larger than it needs now,
so that write(2) can refuse data that would not fit. That decides the quota: the commit of accepted data is charged, but not
refused (core/overdraft.py).

Rules
 - A *pool* is the quota that a session has reserved in one set of limited accounts. A new reservation must fit into each of
   these accounts, on top of the account's usage and all other reservations. Close to a limit, reservations are small.
 - A commit says how much of a pool it uses. That amount leaves the pool in the same step in which the state charges the data,
   so no byte is counted twice or free in between.
 - No request is refused while other sessions may hold unused quota. They are asked to return it, and the requester tries again.
   A pool counts as fully used if its session has recently confirmed that it needs the pool, or cannot be reached.
 - Quota is also *held* for a change that enlarges a file without a reservation, until it is answered (lease/range_growth.py).
 - A session that reconnects on another stream starts without reservations and requests them again. Those renewals do not
   wait for a new leader's grace period, so they precede all new reservations.
"""

from __future__ import annotations

import errno
import math
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final, Protocol

from keelfs.base.counts import adjust
from keelfs.core import entry as ops
from keelfs.core import keys
from keelfs.core.entry import Item, Result
from keelfs.core.errors import FsError
from keelfs.core.inode.usage import UNIT, charged
from keelfs.core.model import Inode
from keelfs.core.space import quotas
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.replica.observers import Handlers
from keelfs.metaserver.session.known_places import KnownPlaces

#: Beyond what it needs now, a session gets at most this fraction (1/SHARE) of the free quota.
SHARE: Final = 4
#: How long a session is not asked to return quota after it has confirmed that it needs its pool.
CONFIRMED_S: Final = 0.5
#: How long to wait for a session to return quota.
SILENT_S: Final = 3.0
REQUEST_MAX: Final = 1 << 40

Accounts = tuple[tuple[bytes, int], ...]


@dataclass(eq=False, slots=True)
class GrantedPool:
    """Quota granted to one session.

    `accounts` has the keys of the accounts whose limits apply, each with how many times it is charged for a byte. `held` is the
    reserved bytes, and `grants` the number of requests granted so far.
    """

    number: int
    session: int
    accounts: Accounts
    held: int = 0
    grants: int = 0
    asked_s: float | None = None  # when the session was asked to return unused quota; None once it has answered
    confirmed_s: float = -math.inf


class ReservingMounts(Protocol):
    """Sends notifications about reservations to the clients."""

    def ask_to_return(self, session: int, pool: int) -> bool:
        """Ask a session to return the unused part of a pool. Returns False if the session cannot be reached."""

    def announce_limits(self, volume: int, limited: bool) -> None:
        """Notify all clients of a volume whether it has limits."""

    def announce_limits_to(self, session: int) -> None:
        """Notify one client that its volume has limits, which makes it reserve anew."""


class Reservations:
    """All quota reservations. One object per leadership (leader/leader_tables.py)."""

    def __init__(self, txn: ReadTxn, clock: Callable[[], float], clock_ns: Callable[[], int], mounts: ReservingMounts) -> None:
        self._txn = txn
        self._clock = clock
        self._clock_ns = clock_ns
        self._mounts = mounts
        self._limited: dict[int, bool] = {}  # volume -> whether it has limits; a volume that is missing here may have some
        self.unlimited: set[int] = set()  # volumes that certainly have no limits, neither on bytes nor on inodes
        self.owners_unlimited: set[int] = set()  # volumes that certainly have no limits for users or groups
        self.changes = 0  # counts changes of limits
        self._pools: dict[int, GrantedPool] = {}
        self._by_session: dict[int, dict[Accounts, GrantedPool]] = {}
        self._by_account: dict[bytes, set[GrantedPool]] = {}
        self._held: dict[bytes, int] = {}  # account key -> bytes reserved by all its pools
        self._pending_commits: dict[tuple[int, int], tuple[int, int]] = {}  # (session, seq) of a commit -> pool, bytes
        self._holds: dict[tuple[int, int], dict[bytes, int]] = {}  # (session, seq) of a change -> bytes by account key
        self._held_for_changes: Counter[bytes] = Counter()  # the sums of `_holds`
        self._next_pool = clock_ns()  # so that no pool has the number of an earlier leadership's pool
        self.places: Final = KnownPlaces(txn, clock_ns, self.limited, mounts.announce_limits_to)

    @property
    def held(self) -> int:
        """Bytes held by all pools."""
        return sum(pool.held for pool in self._pools.values())

    @property
    def has_any(self) -> bool:
        """Whether any quota is reserved or held."""
        return bool(self._held or self._holds)

    def limited(self, volume: int) -> bool:
        """Whether anything in the volume may have a limit on bytes."""
        return self._limited.get(volume, True)

    def record_no_byte_limits(self, volume: int) -> None:
        """Note that a survey of all accounts (limit_survey.py) found no limit on bytes, and that no limit has changed
        meanwhile."""
        if self.limited(volume) and not self._has_capacity(volume):
            self._limited[volume] = False
            self._mounts.announce_limits(volume, False)

    def record_no_limits(self, volume: int) -> None:
        """Record that no account of the volume has any limit. The volume then counts as unlimited, unless it has a capacity."""
        if not self._has_capacity(volume, inodes=True):
            self.unlimited.add(volume)

    def forget_limits(self, volume: int) -> None:
        """Forget what is known about a volume's limits, which may have changed in another Raft group."""
        self.changes += 1
        self._limited.pop(volume, None)
        self.unlimited.discard(volume)
        self.owners_unlimited.discard(volume)

    # --- requests of sessions ---

    def reserve(
        self, session: int, inode: Inode, needed_bytes: int, desired_bytes: int, *, renews: bool = False
    ) -> tuple[int, int]:
        """Reserve quota for a file's data. Returns the pool's number and the bytes granted; (0, 0) means that no limit applies.
        Raises FsError: EAGAIN when other sessions were asked to return quota, EDQUOT or ENOSPC when none is left. A
        renewal is never refused: it gets what is free."""
        bounds = quotas.byte_limits(self._txn, inode, self._clock_ns())
        self.places.asked(session, inode, bounds)
        if not bounds:
            return 0, 0
        pool = self._pool(session, tuple(sorted((key, bound.times) for key, bound in bounds.items())))
        free = {key: (bound.left - self._taken(key)) // bound.times for key, bound in bounds.items()}
        needed_bytes = charged(min(needed_bytes, REQUEST_MAX))
        tightest = min(free, key=free.__getitem__)
        available = max(free[tightest], 0)  # the pools may hold more than is left, as after a limit was lowered
        if renews:
            needed_bytes = desired_bytes = min(needed_bytes, available & -UNIT)
        if available >= needed_bytes:
            extra_bytes = min(max(desired_bytes - needed_bytes, 0), (available - needed_bytes) // SHARE) & -UNIT
            self._change(pool, needed_bytes + extra_bytes)
            pool.grants += 1
            if extra_bytes:
                # The session might not need the extra quota. Reset its confirmation, so that it can be asked to return that
                # quota.
                pool.confirmed_s = -math.inf
            return pool.number, needed_bytes + extra_bytes
        short = [key for key, free_bytes in free.items() if free_bytes < needed_bytes]
        if self.may_still_return(self._ask_to_return(short, pool)) or any(key in self._held_for_changes for key in short):
            raise FsError(errno.EAGAIN, "other mounts were asked to return unused reservations")
        if available < UNIT:
            raise _exhausted(tightest)
        self._change(pool, available & -UNIT)
        pool.grants += 1
        return pool.number, available & -UNIT

    def give_back(self, session: int, number: int, size: int, grants: int) -> None:
        """Return `size` bytes of a pool to its accounts.

        `grants` is the number of this pool's reservations for which the client has received the answer. If it has received all,
        the call confirms that the rest of the pool is in use.
        """
        if (pool := self.pool_of(session, number)) is None:
            return
        self._change(pool, -min(size, pool.held))
        pool.asked_s = None
        if grants == pool.grants:
            pool.confirmed_s = self._clock()

    def pool_of(self, session: int, number: int) -> GrantedPool | None:
        """Return a session's pool. Pools are dropped when their session reconnects."""
        pool = self._pools.get(number)
        return pool if pool is not None and pool.session == session else None

    def begin_commit(self, session: int, seq: int, number: int, size: int) -> None:
        """Record that a commit in progress will take `size` bytes out of pool `number` if it succeeds.

        For a change that the leader logs in place of its mount, `seq` is the negated number of the change.
        """
        self._pending_commits[session, seq] = (number, size)

    def end_commit(self, session: int, seq: int) -> None:
        """Forget a commit that was answered. If it has not taken its quota by now, the quota stays in the pool."""
        self._pending_commits.pop((session, seq), None)

    def drop_session(self, session: int) -> None:
        """Release the pools of a session that has ended or reconnects on another stream."""
        self.places.drop_session(session)
        for pool in self._by_session.pop(session, {}).values():
            self._change(pool, -pool.held)
            del self._pools[pool.number]
            for key, _ in pool.accounts:
                self._by_account[key].discard(pool)
                if not self._by_account[key]:
                    del self._by_account[key]
        for commit in [commit for commit in self._pending_commits if commit[0] == session]:
            del self._pending_commits[commit]

    # --- changes without a reservation ---

    def hold(self, change: tuple[int, int], inode: Inode, size: int) -> FsError | None:
        """Hold quota for a file's growth, until `release`. Return an error if that overlaps other reserved or held quota.

        Nothing is held for growth that exceeds a limit by itself, which the core refuses.
        """
        self.release(change)
        bounds = quotas.byte_limits(self._txn, inode, self._clock_ns())
        if not bounds or any(size * bound.times > bound.left for bound in bounds.values()):
            return None
        self._holds[change] = {key: size * bound.times for key, bound in bounds.items()}
        self._held_for_changes.update(self._holds[change])
        return next((_exhausted(key) for key, bound in bounds.items() if self._taken(key) > bound.left), None)

    def release(self, change: tuple[int, int]) -> None:
        for key, size in self._holds.pop(change, {}).items():
            adjust(self._held_for_changes, key, -size)

    def ask_for_room(self, change: tuple[int, int]) -> list[GrantedPool]:
        """Ask for the unused quota in the accounts that a change holds, and return the pools in question."""
        return self._ask_to_return(self._holds[change], None)

    def may_still_return(self, pools: Iterable[GrantedPool]) -> bool:
        """Whether the answer for one of these pools is outstanding, and worth waiting for."""
        now = self._clock()
        return any(pool.held and pool.asked_s is not None and now - pool.asked_s < SILENT_S for pool in pools)

    # --- applied entries ---

    @property
    def handlers(self) -> Handlers:
        return {
            ops.CommitSlices: self._on_commit,
            ops.Run: self._on_commit,
            ops.CreateVolume: self._on_volume_created,
            ops.SetVolume: self._on_volume_set,
            ops.SetQuota: self._on_quota_set,
        }

    def _on_commit(self, item: Item, _: Result) -> None:
        """Take a commit's reservation out of its pool."""
        number, size = self._pending_commits.pop((item.session, item.seq or -item.last_change), (0, 0))
        if (pool := self.pool_of(item.session, number)) is not None:
            self._change(pool, -min(size, pool.held))

    def _on_volume_created(self, _: Item, result: Result) -> None:
        self.changes += 1
        # The result has the new volume's ID in `first`.
        self._limited[result.first] = self._has_capacity(result.first)
        self.record_no_limits(result.first)
        self.owners_unlimited.add(result.first)

    def _on_volume_set(self, item: Item, _: Result) -> None:
        op = item.op
        assert isinstance(op, ops.SetVolume)
        if "capacity_" in op.settings_json:
            self.unlimited.discard(op.volume)
        self._note_limits(op.volume, limits_bytes="capacity_bytes" in op.settings_json)

    def _on_quota_set(self, item: Item, _: Result) -> None:
        op = item.op
        assert isinstance(op, ops.SetQuota)
        self.unlimited.discard(op.volume)
        if op.kind != ops.QUOTA_DIRECTORY:
            self.owners_unlimited.discard(op.volume)
        self._note_limits(op.volume, limits_bytes=op.limits is not None and bool(op.limits.bytes or op.limits.soft_bytes))

    def _note_limits(self, volume: int, *, limits_bytes: bool) -> None:
        """Note a new limit at once. The removal of the last limit is found later, by the survey."""
        self.changes += 1
        self._limited[volume] = limits_bytes or self.limited(volume)
        if self.limited(volume):
            self._mounts.announce_limits(volume, True)

    # --- internals ---

    def _has_capacity(self, volume: int, *, inodes: bool = False) -> bool:
        """Whether the volume as a whole has a byte limit or, with `inodes`, an inode limit. False if the volume is gone."""
        if self._txn.get(keys.ledger(volume)) is None:
            return False
        headroom = quotas.headroom_of_volume(self._txn, volume)
        return headroom.bytes is not None or (inodes and headroom.inodes is not None)

    def _pool(self, session: int, accounts: Accounts) -> GrantedPool:
        session_pools = self._by_session.setdefault(session, {})
        pool = session_pools.get(accounts)
        if pool is None:
            pool = session_pools[accounts] = self._pools[self._next_pool] = GrantedPool(self._next_pool, session, accounts)
            self._next_pool += 1
            for key, _ in accounts:
                self._by_account.setdefault(key, set()).add(pool)
        return pool

    def _change(self, pool: GrantedPool, size: int) -> None:
        pool.held += size
        for key, times in pool.accounts:
            reserved_bytes = self._held.get(key, 0) + times * size
            if reserved_bytes:
                self._held[key] = reserved_bytes
            else:
                self._held.pop(key, None)

    def _taken(self, account: bytes) -> int:
        return self._held.get(account, 0) + self._held_for_changes[account]

    def _ask_to_return(self, accounts: Iterable[bytes], own: GrantedPool | None) -> list[GrantedPool]:
        """Ask for the unused quota of the pools in these accounts, except `own`. Return the pools that may have some.

        Sessions that have recently confirmed their need are not asked.
        """
        now = self._clock()
        candidates = {pool for key in accounts for pool in self._by_account.get(key, ())}
        pools = [pool for pool in candidates if pool is not own and pool.held and now - pool.confirmed_s > CONFIRMED_S]
        for pool in pools:
            if pool.asked_s is None and self._mounts.ask_to_return(pool.session, pool.number):
                pool.asked_s = now
        return pools


def _exhausted(account: bytes) -> FsError:
    code = errno.ENOSPC if account.startswith(keys.LEDGER) else errno.EDQUOT
    return FsError(code, "a quota is exhausted, counting data that is being written")
