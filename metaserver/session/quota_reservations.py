"""Quota reservations: space below byte limits, granted to sessions for data that is written but not committed yet. They are
kept in the leader's memory only.

A client buffers data and commits it later. Where a limit applies, it first reserves quota, in pieces larger than it needs now,
so that write(2) can refuse data that would not fit. The state machine still checks every commit, so limits hold without
reservations; these only make refusals early.

Rules
 - A pool is the quota that a session holds below one set of limited accounts. A grant must fit into each account in addition to
   its usage and all other grants. Close to a limit, grants are small.
 - A commit says how much of a pool it uses. That amount leaves the pool in the same step in which the state charges the data,
   so no byte is counted twice or free in between.
 - No request is refused while other sessions may hold unused quota. They are asked to return it, and the requester tries again.
   A pool counts as in use if its session has just confirmed that or cannot be reached.
 - A session that reconnects on another stream starts without reservations and requests them again. Those renewals do not
   wait for a new leader's grace period, so they precede all new reservations.
"""

from __future__ import annotations

import errno
import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final, Protocol

from keelfs.core import entry as ops
from keelfs.core import keys
from keelfs.core.entry import Item, Result
from keelfs.core.errors import FsError
from keelfs.core.inode.usage import UNIT, charged
from keelfs.core.model import Inode
from keelfs.core.space import quotas
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.replica.observers import Handlers

#: Beyond what it needs now, a session gets at most this fraction (1/SHARE) of the free quota.
SHARE: Final = 4
#: How long a pool counts as in use after its session has confirmed that.
CONFIRMED_S: Final = 0.5
#: How long to wait for a session to return quota.
SILENT_S: Final = 3.0
REQUEST_MAX: Final = 1 << 40

Accounts = tuple[tuple[bytes, int], ...]


@dataclass(eq=False, slots=True)
class GrantedPool:
    """Quota granted to one session. `accounts`: the keys of the accounts whose limits apply, each with the number of times that
    it is charged for a byte."""

    number: int
    session: int
    accounts: Accounts
    held: int = 0
    grants: int = 0
    asked_s: float | None = None  # when the session was asked to return unused quota; None: not since it last did
    confirmed_s: float = -math.inf


class ReservingMounts(Protocol):
    """How reservations reach the clients."""

    def ask_to_return(self, session: int, pool: int) -> bool:
        """Tell a session that others need what it has reserved. False if it cannot be reached."""

    def announce_limits(self, volume: int, limited: bool) -> None:
        """Tell all clients of a volume whether it has limits."""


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
        self._held: dict[bytes, int] = {}  # bytes held by all its pools
        self._leaving: dict[tuple[int, int], tuple[int, int]] = {}  # (session, seq) of a commit -> pool, bytes
        self._next = clock_ns()  # so that no pool has the number of an earlier leadership's pool

    @property
    def held(self) -> int:
        """Bytes held by all pools."""
        return sum(pool.held for pool in self._pools.values())

    def limited(self, volume: int) -> bool:
        """Whether anything in the volume may have a limit on bytes."""
        return self._limited.get(volume, True)

    def no_account_limits_bytes(self, volume: int) -> None:
        """Note that a survey of all accounts (limit_survey.py) found no limit on bytes, and that no limit has changed
        meanwhile."""
        if self.limited(volume) and not self._has_capacity(volume):
            self._limited[volume] = False
            self._mounts.announce_limits(volume, False)

    def no_account_limits(self, volume: int) -> None:
        """Record that no account of the volume has any limit. It is unlimited unless it has a capacity."""
        if not self._has_capacity(volume, inodes=True):
            self.unlimited.add(volume)

    def forget_limits(self, volume: int) -> None:
        """Forget what is known about a volume's limits, which may have changed in another Raft group."""
        self.changes += 1
        self._limited.pop(volume, None)
        self.unlimited.discard(volume)
        self.owners_unlimited.discard(volume)

    # --- requests of sessions ---

    def reserve(self, session: int, inode: Inode, least: int, wanted: int, *, renews: bool = False) -> tuple[int, int]:
        """Reserve quota for a file's data. Returns the pool's number and the bytes granted; (0, 0) means that no limit applies.
        Raises FsError: EAGAIN when other sessions were asked to return quota, EDQUOT or ENOSPC when none is left. A
        renewal is never refused: it gets what is free."""
        bounds = quotas.byte_limits(self._txn, inode, self._clock_ns())
        if not bounds:
            return 0, 0
        pool = self._pool(session, tuple(sorted((key, bound.times) for key, bound in bounds.items())))
        free = {key: (bound.left - self._held.get(key, 0)) // bound.times for key, bound in bounds.items()}
        least = charged(min(least, REQUEST_MAX))
        tightest = min(free, key=free.__getitem__)
        available = max(free[tightest], 0)  # the pools may hold more than is left, for example of a lowered limit
        if renews:
            least = wanted = min(least, available & -UNIT)
        if available >= least:
            more = min(max(wanted - least, 0), (available - least) // SHARE) & -UNIT
            self._change(pool, least + more)
            pool.grants += 1
            if more:
                pool.confirmed_s = -math.inf
            return pool.number, least + more
        if self._others_may_return(pool, [key for key, left in free.items() if left < least]):
            raise FsError(errno.EAGAIN, "other mounts were asked to return unused reservations")
        if available < UNIT:
            number = errno.ENOSPC if tightest.startswith(keys.LEDGER) else errno.EDQUOT
            raise FsError(number, "a quota is exhausted, counting data that is being written")
        self._change(pool, available & -UNIT)
        pool.grants += 1
        return pool.number, available & -UNIT

    def give_back(self, session: int, number: int, size: int, grants: int) -> None:
        """Return a session's quota to its accounts. This also confirms that the rest of the grants it has seen is in use."""
        pool = self._pools.get(number)
        if pool is None or pool.session != session:
            return  # from before the session reconnected
        self._change(pool, -min(size, pool.held))
        pool.asked_s = None
        if grants == pool.grants:
            pool.confirmed_s = self._clock()

    def leaves_with(self, session: int, seq: int, number: int, size: int) -> None:
        """Note that a commit in progress will take quota out of a pool if it succeeds."""
        self._leaving[session, seq] = (number, size)

    def stays(self, session: int, seq: int) -> None:
        """Forget that note after the commit was answered. If the commit has taken nothing by now, it never will."""
        self._leaving.pop((session, seq), None)

    def drop_session(self, session: int) -> None:
        """Release the pools of a session that has ended or reconnects on another stream."""
        for pool in self._by_session.pop(session, {}).values():
            self._change(pool, -pool.held)
            del self._pools[pool.number]
            for key, _ in pool.accounts:
                self._by_account[key].discard(pool)
                if not self._by_account[key]:
                    del self._by_account[key]
        for left in [left for left in self._leaving if left[0] == session]:
            del self._leaving[left]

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
        number, size = self._leaving.pop((item.session, item.seq), (0, 0))
        pool = self._pools.get(number)
        if pool is not None and pool.session == item.session:
            self._change(pool, -min(size, pool.held))

    def _on_volume_created(self, _: Item, result: Result) -> None:
        self.changes += 1
        self._limited[result.first] = self._has_capacity(result.first)
        self.no_account_limits(result.first)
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
        """Whether the volume as a whole has a limit on bytes, or with `inodes` on either. False if the volume is gone."""
        if self._txn.get(keys.ledger(volume)) is None:
            return False
        headroom = quotas.headroom_of_volume(self._txn, volume)
        return headroom.bytes is not None or (inodes and headroom.inodes is not None)

    def _pool(self, session: int, accounts: Accounts) -> GrantedPool:
        mine = self._by_session.setdefault(session, {})
        pool = mine.get(accounts)
        if pool is None:
            pool = mine[accounts] = self._pools[self._next] = GrantedPool(self._next, session, accounts)
            self._next += 1
            for key, _ in accounts:
                self._by_account.setdefault(key, set()).add(pool)
        return pool

    def _change(self, pool: GrantedPool, size: int) -> None:
        pool.held += size
        for key, times in pool.accounts:
            held = self._held.get(key, 0) + times * size
            if held:
                self._held[key] = held
            else:
                self._held.pop(key, None)

    def _others_may_return(self, pool: GrantedPool, accounts: Iterable[bytes]) -> bool:
        """Ask the other sessions with reservations in these accounts to return what they do not use, except those that have
        just confirmed their need. Returns whether to wait for answers."""
        now, waiting = self._clock(), False
        for other in {one for key in accounts for one in self._by_account[key]}:
            if other is pool or not other.held or now - other.confirmed_s <= CONFIRMED_S:
                continue
            if other.asked_s is None and self._mounts.ask_to_return(other.session, other.number):
                other.asked_s = now
            waiting = waiting or (other.asked_s is not None and now - other.asked_s < SILENT_S)
        return waiting
