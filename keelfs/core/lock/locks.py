"""The locks of one inode and kind: held ranges and waiting requests. lock_table.py stores them.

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
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate, chain, compress, filterfalse, takewhile
from operator import attrgetter, or_
from typing import Final, NamedTuple

from keelfs.core.errors import CorruptState

F_RDLCK: Final = 0
F_WRLCK: Final = 1
F_UNLCK: Final = 2
LAST: Final = 2**63 - 1
#: Limits per inode and kind, since a set is one value of the state; beyond them, ENOLCK.
HELD_MAX: Final = 2048
WAITERS_MAX: Final = 1024
#: Of `LockSet.downgrade_work`. A large set has room for two waiting downgrades, a set of 128 for 64.
DOWNGRADE_WORK_MAX: Final = 8192

_first: Final = attrgetter("first")
_last: Final = attrgetter("last")

_VERSION: Final = 1
_HEAD: Final = struct.Struct(">BHH")  # version, held, waiters
_LOCK: Final = struct.Struct(">QQBQQI")
_WAITER: Final = struct.Struct(">QQBQQIQ")
_TYPE_AT: Final = 16
#: After a release, this many waiting requests are checked one by one. More are cheaper to check all at once.
_TRIED_MAX: Final = 8


class LockOwner(NamedTuple):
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
    def who(self) -> LockOwner:
        return LockOwner(self.session, self.owner)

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
    """A set of locks: those `held`, sorted by range, and the `waiters`, by arrival."""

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

    def without(self, session: int) -> LockSet:
        """The set without the session's locks and waiting requests."""
        held = tuple([lock for lock in self.held if lock.session != session])
        return LockSet(held, tuple([one for one in self.waiters if one.lock.session != session]))

    def by_session(self) -> Counter[int]:
        """How many locks each session holds or waits for."""
        return Counter([lock.session for lock in self.held] + [one.lock.session for one in self.waiters])

    def granted(self) -> tuple[LockSet, list[Waiter]]:
        """Grant all waiting requests that are not blocked. Returns the new set and the granted requests in order."""
        if not self.waiters:
            return self, []
        waiting, left, done = _Waiting(self.waiters), (1 << len(self.waiters)) - 1, []
        blocked = waiting.blocked_by(self.held)
        if blocked == left:
            return self, []
        owned: defaultdict[tuple[int, int], list[Lock]] = defaultdict(list)
        for lock in self.held:
            owned[lock[:2]].append(lock)
        while free := left & ~blocked:
            at = (free & -free).bit_length() - 1
            left ^= 1 << at
            done.append(self.waiters[at])
            wanted = self.waiters[at].lock
            if _set_own(owned[wanted[:2]], wanted):
                blocked = waiting.blocked_by(chain(*owned.values()))
            else:
                blocked |= waiting.blocked_by([wanted])
        held = tuple(sorted(chain(*owned.values()), key=_by_range))
        return LockSet(held, tuple([one for at, one in enumerate(self.waiters) if left >> at & 1])), done

    def downgrade_work(self) -> int:
        """How many locks `granted` may have to check again: all of them for each request that turns its owner's write lock
        into a read lock."""
        readers = [one.lock for one in self.waiters if one.lock.type == F_RDLCK]
        owners, spans = {lock[:2] for lock in readers}, dict[tuple[int, int], tuple[int, int]]()
        for lock in chain(self.held, [one.lock for one in self.waiters]) if readers else ():
            if lock.type == F_WRLCK and (owner := lock[:2]) in owners:
                first, last = spans.get(owner, (LAST, 0))
                spans[owner] = min(first, lock.first), max(last, lock.last)
        downgrades = [1 for lock in readers if (span := spans.get(lock[:2])) and lock.first <= span[1] and span[0] <= lock.last]
        return len(downgrades) * (len(self.held) + len(self.waiters))


class _Waiting:
    """Finds the waiting requests that locks block, without comparing each pair. Bit n of a mask stands for the nth request."""

    def __init__(self, waiters: Sequence[Waiter]) -> None:
        firsts = sorted([(one.lock.first, 1 << at) for at, one in enumerate(waiters)])
        lasts = sorted([(one.lock.last, 1 << at) for at, one in enumerate(waiters)])
        self._firsts, self._begun = [at for at, _ in firsts], [0, *accumulate([bit for _, bit in firsts], or_)]
        self._lasts, self._ended = [at for at, _ in lasts], [0, *accumulate([bit for _, bit in lasts], or_)]
        self._writers = sum([1 << at for at, one in enumerate(waiters) if one.lock.type == F_WRLCK])
        self._owned: defaultdict[tuple[int, int], int] = defaultdict(int)
        for at, one in enumerate(waiters):
            self._owned[one.lock[:2]] |= 1 << at

    def blocked_by(self, held: Iterable[Lock]) -> int:
        blocked = 0
        for session, owner, type_, first, last, _ in held:
            mask = self._begun[bisect_right(self._firsts, last)] ^ self._ended[bisect_left(self._lasts, first)]
            if own := self._owned.get((session, owner)):
                mask &= ~own
            blocked |= mask if type_ == F_WRLCK else mask & self._writers
        return blocked


def _set_own(own: list[Lock], wanted: Lock) -> bool:
    """Add a lock to the sorted locks of its owner. Returns whether a part of a write lock has become a read lock."""
    if not own:
        own.append(wanted)
        return False
    start, end = bisect_left(own, wanted.first - 1, key=_last), bisect_right(own, wanted.last + 1, key=_first)
    touched = tuple(own[start:end])
    own[start:end] = _replaced(touched, wanted)
    return wanted.type == F_RDLCK and any(
        lock.type == F_WRLCK and lock.first <= wanted.last and wanted.first <= lock.last for lock in touched
    )


def _replaced(held: tuple[Lock, ...], wanted: Lock) -> tuple[Lock, ...]:
    """The locks after the owner of `wanted` sets that type, or releases its locks, in that range."""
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


def closes_a_circle(who: LockOwner, blockers: Iterable[Lock], waits_of: Callable[[LockOwner], list[list[Lock]]]) -> bool:
    """Whether the owners that block `who` wait, directly or indirectly, for `who`. `waits_of` returns, for each waiting request
    of an owner, the locks that block it."""
    seen: set[LockOwner] = set()
    ahead = [lock.who for lock in blockers]
    while ahead:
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


def _split(value: bytes) -> tuple[bytes, bytes]:
    """The records of the held locks, and those of the waiting requests."""
    if len(value) < _HEAD.size or value[0] != _VERSION:
        raise CorruptState(f"locks: {len(value)} bytes that start with {value[:16].hex()}")
    _, held, waiters = _HEAD.unpack_from(value)
    middle = _HEAD.size + held * _LOCK.size
    if len(value) != middle + waiters * _WAITER.size or not held:
        raise CorruptState(f"locks: {len(value)} bytes for {held} locks and {waiters} waiters")
    return value[_HEAD.size : middle], value[middle:]


def decode(value: bytes) -> LockSet:
    return StoredLocks(value).decoded()


class _Records:
    """Records of one layout that begin like a lock. They are searched as bytes."""

    def __init__(self, layout: struct.Struct, data: bytes) -> None:
        self.data = bytearray(data)
        self._size = layout.size

    def __len__(self) -> int:
        return len(self.data) // self._size

    def __getitem__(self, index: int) -> Lock:
        return Lock._make(_LOCK.unpack_from(self.data, index * self._size))

    def pop(self, index: int) -> bytearray:
        place = slice(index * self._size, (index + 1) * self._size)
        record, self.data[place] = self.data[place], b""
        return record

    def types(self) -> bytearray:
        return self.data[_TYPE_AT :: self._size]

    def owners(self, type_: int) -> Iterator[tuple[bytes]]:
        """The encoded owners of the records of one type."""
        owners = struct.iter_unpack(f"{_TYPE_AT}s{self._size - _TYPE_AT}x", bytes(self.data))
        return compress(owners, map(type_.__eq__, self.types()))

    def find(self, *owner: int, below: int | None = None) -> Iterator[int]:
        """The indexes of the records of a session, or of one of its owners, from `below` downwards."""
        wanted = struct.pack(f">{len(owner)}Q", *owner)
        end = len(self.data) if below is None else below * self._size
        while (at := self.data.rfind(wanted, 0, end)) >= 0:
            if not at % self._size:
                yield at // self._size
            end = max((at - 1) // self._size * self._size + len(wanted), 0)

    def has(self, *owner: int) -> bool:
        """Whether a session, or one of its owners, has a record."""
        return next(self.find(*owner), None) is not None

    def overlapping(self, first: int, last: int, start: int, stop: int) -> Iterator[int]:
        """The indexes from `start` to `stop` whose records overlap a range."""
        layout = f">{_TYPE_AT + 1}xQQ{self._size - _TYPE_AT - 17}x"
        ranges = struct.iter_unpack(layout, self.data[start * self._size : stop * self._size])
        return (index for index, (begin, end) in enumerate(ranges, start) if first <= end and begin <= last)


class StoredLocks:
    """Changes an encoded LockSet, and decodes only the locks that a request touches. For the indexes, it notes how the `counts`
    of sessions change, and which requests are `queued` and `dequeued`."""

    def __init__(self, value: bytes | None) -> None:
        held, waiters = (b"", b"") if value is None else _split(value)
        self.held, self.waiters = _Records(_LOCK, held), _Records(_WAITER, waiters)
        self.counts: Counter[int] = Counter()
        self.queued: list[Waiter] = []
        self.dequeued: list[Waiter] = []

    def encoded(self) -> bytes:
        return b"".join([_HEAD.pack(_VERSION, len(self.held), len(self.waiters)), self.held.data, self.waiters.data])

    def decoded(self) -> LockSet:
        waiters = map(_waiter, _WAITER.iter_unpack(self.waiters.data))
        return LockSet(tuple(map(Lock._make, _LOCK.iter_unpack(self.held.data))), tuple(waiters))

    def blockers(self, wanted: Lock) -> Iterator[Lock]:
        """The locks that block `wanted`, lowest range first."""
        if wanted.type == F_UNLCK:
            return iter(())
        held, types = self.held, self.held.types()
        # A write lock overlaps no other lock, so none before it reaches beyond it.
        start = max(types.rfind(F_WRLCK, 0, bisect_left(held, wanted.first, key=_first)), 0)
        stop = bisect_right(held, wanted.last, key=_first)
        if wanted.type == F_RDLCK:
            stop = types.rfind(F_WRLCK, 0, stop) + 1
        overlapping = map(held.__getitem__, held.overlapping(wanted.first, wanted.last, start, stop))
        return (lock for lock in overlapping if lock.blocks(wanted))

    def set(self, wanted: Lock) -> list[Lock]:
        """Like LockSet.set. Returns the parts of the owner's locks that were released, or have become read locks."""
        held = self.held
        own = held.find(*wanted.who, below=bisect_right(held, wanted.last + 1, key=_first))
        touched = {index: held[index] for index in takewhile(lambda index: held[index].last + 1 >= wanted.first, own)}
        for index in touched:
            held.pop(index)
        for lock in (replaced := _replaced(tuple(touched.values()), wanted)):
            at = bisect_left(held, _by_range(lock), key=_by_range) * _LOCK.size
            held.data[at:at] = _LOCK.pack(*lock)
        if set(replaced) != set(touched.values()):
            self.counts[wanted.session] += len(replaced) - len(touched)
        weakened = [lock for lock in touched.values() if wanted.type not in (F_WRLCK, lock.type)]
        parts = [lock._replace(first=max(lock.first, wanted.first), last=min(lock.last, wanted.last)) for lock in weakened]
        return [part for part in parts if part.first <= part.last]

    def queue(self, seq: int, wanted: Lock) -> None:
        self.waiters.data += _WAITER.pack(*wanted, seq)
        self.counts[wanted.session] += 1
        self.queued.append(Waiter(seq, wanted))

    def cancel(self, session: int, owner: int, seq: int) -> None:
        """Remove a waiting request. This grants nothing, because waiting requests do not block others."""
        for index in self.waiters.find(session, owner):
            if _WAITER.unpack_from(self.waiters.data, index * _WAITER.size)[-1] == seq:
                self._dequeue(index)
                return

    def downgrade_work(self) -> int:
        """Like LockSet.downgrade_work."""
        if F_RDLCK not in self.waiters.types():
            return 0
        writers = {*self.held.owners(F_WRLCK), *self.waiters.owners(F_WRLCK)}
        return 0 if writers.isdisjoint(self.waiters.owners(F_RDLCK)) else self.decoded().downgrade_work()

    def grant(self, released: list[Lock]) -> list[Waiter]:
        """Grant the requests that are free after `set` has returned `released`, in the order of LockSet.granted."""
        granted: list[Waiter] = []
        if not released or not self.waiters:
            return granted
        first, last = released[-1].first, released[0].last
        only_writers_waited = all(lock.type == F_RDLCK for lock in released)
        for tried, index in enumerate(self.waiters.overlapping(first, last, 0, len(self.waiters))):
            if tried == _TRIED_MAX:
                return granted + self.rebuild()
            wanted = self.waiters[index - len(granted)]
            if (holder := next(self.blockers(wanted), None)) is None:
                granted.append(self._dequeue(index - len(granted)))
                if self.set(holder := wanted):
                    return granted + self.rebuild()
            covers = holder.first <= first and last <= holder.last and (holder.type == F_WRLCK or only_writers_waited)
            if covers and not self.waiters.has(*holder.who):
                break  # it blocks every request that the released locks have blocked
        return granted

    def rebuild(self, change: Callable[[LockSet], LockSet] = lambda locks: locks) -> list[Waiter]:
        """Decode everything, apply a change that only removes, and grant all requests that are free."""
        before = self.decoded()
        after, granted = change(before).granted()
        self.held.data[:], self.waiters.data[:] = _split(encode(after)) if after.held else (b"", b"")
        old, new = before.by_session(), after.by_session()
        self.counts.update({session: new[session] - count for session, count in old.items() if new[session] != count})
        self.dequeued += filterfalse(set(after.waiters).__contains__, before.waiters)
        return granted

    def _dequeue(self, index: int) -> Waiter:
        self.dequeued.append(waiter := _waiter(_WAITER.unpack(self.waiters.pop(index))))
        self.counts[waiter.lock.session] -= 1
        return waiter


def _waiter(fields: tuple[int, ...]) -> Waiter:
    return Waiter(fields[-1], Lock._make(fields[:-1]))
