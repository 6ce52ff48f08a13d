"""The locks of one inode and kind: held ranges and waiting requests. Pure values; lock_table.py stores them.

Rules
 - A range is first..last, inclusive, at most 0..LAST. An owner is (session, number) and never conflicts with itself.
 - A new lock replaces the owner's previous locks in its range. Locks are split, cut and merged to the byte, so that an owner's
   locks are disjoint, and adjacent ones differ in type.
 - Two owners conflict if their ranges overlap and one of the types is F_WRLCK. Only held locks block: a request that no held
   lock blocks is granted at once, even ahead of waiting requests, as in Linux.
 - Whenever a lock is released, waiting requests are checked in order of arrival. This repeats until no more can be granted,
   because a grant can itself release something (a write lock that becomes a read lock).
 - Every waiting request is blocked by a held lock (I26).
"""

from __future__ import annotations

import struct
from bisect import bisect_left, bisect_right, insort
from itertools import chain
from operator import attrgetter
from typing import TYPE_CHECKING, Final, NamedTuple

from metaserver.core.errors import CorruptState

if TYPE_CHECKING:
    from collections.abc import Callable

F_RDLCK: Final = 0
F_WRLCK: Final = 1
F_UNLCK: Final = 2
LAST: Final = 2**63 - 1
#: Limits per inode and kind, since a set is one value of the state; beyond them, ENOLCK.
HELD_MAX: Final = 2048
WAITERS_MAX: Final = 1024
#: Held locks times waiting requests: each change may compare all of these pairs.
PAIRS_MAX: Final = 1 << 16

_FIRST: Final = attrgetter("first")
_LAST: Final = attrgetter("last")
_VERSION: Final = 1
_HEAD: Final = struct.Struct(">BHH")  # version, held, waiters
_LOCK: Final = struct.Struct(">QQBQQI")
_WAITER: Final = struct.Struct(">QQBQQIQ")


class Owner(NamedTuple):
    session: int
    number: int


class Lock(NamedTuple):
    """A held or requested lock. `pid` 0: the owner is not a process but an open file description."""

    session: int
    owner: int
    type: int  # F_RDLCK or F_WRLCK; in a request also F_UNLCK
    first: int
    last: int
    pid: int

    @property
    def who(self) -> Owner:
        return Owner(self.session, self.owner)

    def blocks(self, wanted: Lock) -> bool:
        return (
            self.first <= wanted.last
            and wanted.first <= self.last
            and F_WRLCK in (self.type, wanted.type)
            and (self.owner != wanted.owner or self.session != wanted.session)
        )


class Waiter(NamedTuple):
    """A waiting lock request, with the seq under which it will be granted."""

    seq: int
    lock: Lock


class LockSet(NamedTuple):
    """`held` is sorted by range, `waiters` by arrival."""

    held: tuple[Lock, ...] = ()
    waiters: tuple[Waiter, ...] = ()

    def blockers(self, wanted: Lock) -> list[Lock]:
        """The locks that block `wanted`, lowest range first."""
        if wanted.type == F_UNLCK:
            return []
        return [lock for lock in self.held if lock.blocks(wanted)]

    def set(self, wanted: Lock) -> LockSet:
        """Take, change or release (F_UNLCK) a lock for its owner. Nothing may block it."""
        return self._replace(held=_replaced(self.held, wanted))

    def queue(self, seq: int, wanted: Lock) -> LockSet:
        return self._replace(waiters=(*self.waiters, Waiter(seq, wanted)))

    def cancel(self, session: int, seq: int) -> LockSet:
        """Remove a waiting request. This grants nothing, because waiting requests do not block others."""
        return self._replace(waiters=tuple([one for one in self.waiters if (one.lock.session, one.seq) != (session, seq)]))

    def without(self, session: int) -> LockSet:
        """The set without the session's locks and waiting requests."""
        held = tuple([lock for lock in self.held if lock.session != session])
        return LockSet(held, tuple([one for one in self.waiters if one.lock.session != session]))

    def concerns(self, session: int) -> bool:
        """Whether the session holds or waits for a lock here."""
        return any(lock.session == session for lock in self.held) or any(one.lock.session == session for one in self.waiters)

    def granted(self) -> tuple[LockSet, list[Waiter]]:
        """Grant all waiting requests that are not blocked. Returns the new set and the granted requests in order."""
        if not self.waiters:
            return self, []
        held, waiting, done = _ByOwner(self.held), list(self.waiters), []
        blocked_by: dict[Waiter, Owner] = {}
        at = 0
        while at < len(waiting):
            one = waiting[at]
            if (blocker := blocked_by.get(one) or held.blocker(one.lock)) is not None:
                blocked_by[one] = blocker
                at += 1
                continue
            done.append(waiting.pop(at))
            if held.set(one.lock):
                at, blocked_by = 0, {other: owner for other, owner in blocked_by.items() if owner != one.lock.who}
        return (LockSet(held.all(), tuple(waiting)) if done else self), done


class _ByOwner:
    """Held locks while many requests are granted. Write locks are disjoint, so a search finds them."""

    def __init__(self, held: tuple[Lock, ...]) -> None:
        self._reads = {lock: None for lock in held if lock.type == F_RDLCK}
        self._writes = [lock for lock in held if lock.type == F_WRLCK]
        self._own: dict[Owner, list[Lock]] = {}
        for lock in held:
            self._own.setdefault(lock.who, []).append(lock)

    def blocker(self, wanted: Lock) -> Owner | None:
        first, last = wanted.first, wanted.last
        writes = self._writes[bisect_left(self._writes, first, key=_LAST) : bisect_right(self._writes, last, key=_FIRST)]
        reads = (lock for lock in self._reads if lock.first <= last and first <= lock.last) if wanted.type == F_WRLCK else ()
        return next((lock.who for lock in chain(writes, reads) if lock.blocks(wanted)), None)

    def set(self, wanted: Lock) -> bool:
        """Like LockSet.set. Returns whether a part of a write lock was released."""
        own = self._own.setdefault(wanted.who, [])
        low, high = bisect_left(own, wanted.first - 1, key=_LAST), bisect_right(own, wanted.last + 1, key=_FIRST)
        before = tuple(own[low:high])
        own[low:high] = after = _replaced(before, wanted)
        for lock in before:
            if lock.type == F_RDLCK:
                del self._reads[lock]
            else:
                del self._writes[bisect_left(self._writes, lock.first, key=_FIRST)]
        for lock in after:
            if lock.type == F_RDLCK:
                self._reads[lock] = None
            else:
                insort(self._writes, lock, key=_FIRST)
        return any(lock.type == F_WRLCK and lock not in after for lock in before) and wanted.type == F_RDLCK

    def all(self) -> tuple[Lock, ...]:
        return tuple(sorted(chain(self._reads, self._writes), key=_by_range))


def _replaced(held: tuple[Lock, ...], wanted: Lock) -> tuple[Lock, ...]:
    """`held` after the owner of `wanted` sets that type, or releases its locks, in that range."""
    first, last = wanted.first, wanted.last
    kept: list[Lock] = []
    for lock in held:
        if lock.owner != wanted.owner or lock.session != wanted.session:
            kept.append(lock)
        elif lock.type == wanted.type and lock.first <= wanted.last + 1 and wanted.first <= lock.last + 1:
            first, last = min(first, lock.first), max(last, lock.last)  # adjacent: merge them
        else:
            if lock.first < wanted.first:
                kept.append(lock._replace(last=min(lock.last, wanted.first - 1)))
            if lock.last > wanted.last:
                kept.append(lock._replace(first=max(lock.first, wanted.last + 1)))
    if wanted.type != F_UNLCK:
        kept.append(wanted._replace(first=first, last=last))
    return tuple(sorted(kept, key=_by_range))


def _by_range(lock: Lock) -> tuple[int, int, int, int]:
    return lock.first, lock.last, lock.session, lock.owner


def closes_a_circle(
    who: Owner, blockers: list[Lock], waits_of: Callable[[Owner], list[list[Lock]]], owners_max: int = 1000
) -> bool:
    """Whether the owners that block `who` wait, directly or indirectly, for `who`. `waits_of` returns, for each waiting request
    of an owner, the owners that block it. The search stops after `owners_max` owners: missing a deadlock is better than
    reporting a false one."""
    seen: set[Owner] = set()
    ahead = [lock.who for lock in blockers]
    while ahead and len(seen) < owners_max:
        owner = ahead.pop()
        if owner == who:
            return True
        if owner not in seen:
            seen.add(owner)
            ahead += [lock.who for wait in waits_of(owner) for lock in wait]
    return False


# --- as bytes ---------------------------------------------------------------------------------------------------------


def encode(locks: LockSet) -> bytes:
    head = _HEAD.pack(_VERSION, len(locks.held), len(locks.waiters))
    held = [_LOCK.pack(*lock) for lock in locks.held]
    return b"".join([head, *held, *[_WAITER.pack(*one.lock, one.seq) for one in locks.waiters]])


def decode(value: bytes) -> LockSet:
    if len(value) < _HEAD.size or value[0] != _VERSION:
        raise CorruptState(f"locks: {len(value)} bytes that start with {value[:16].hex()}")
    _, held, waiters = _HEAD.unpack_from(value)
    middle = _HEAD.size + held * _LOCK.size
    if len(value) != middle + waiters * _WAITER.size or not held:
        raise CorruptState(f"locks: {len(value)} bytes for {held} locks and {waiters} waiters")
    view = memoryview(value)
    found = [Lock(*fields) for fields in _LOCK.iter_unpack(view[_HEAD.size : middle])]
    waiting = [Waiter(fields[-1], Lock(*fields[:-1])) for fields in _WAITER.iter_unpack(view[middle:])]
    return LockSet(tuple(found), tuple(waiting))
