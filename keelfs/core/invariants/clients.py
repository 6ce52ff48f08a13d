"""Checks sessions, their results and their locks: I16, I25 and I26."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from keelfs.core import codec, keys
from keelfs.core.invariants.inode_table import NOWHERE, REGULAR
from keelfs.core.invariants.state import State, Violation
from keelfs.core.lock import locks
from keelfs.core.lock.locks import LockSet
from keelfs.core.model import CLOSING


def check(state: State) -> Iterator[Violation]:
    yield from _sessions(state)
    yield from _locks(state)


def _sessions(state: State) -> Iterator[Violation]:
    acked = {keys.number_at(key): codec.decode_acked(value) for key, value in state.pairs(keys.SESSION_ACKED)}
    for number in sorted(state.sessions.keys() ^ acked.keys()):
        problem = "open and has no acknowledged seq" if number in state.sessions else "not open and has an acknowledged seq"
        yield Violation(16, f"session {number} is {problem}")
    for number, session in state.sessions.items():
        record = acked.get(number)
        if session.volume not in state.volumes or (record is not None and record.volume != session.volume):
            yield Violation(16, f"session {number} has volume {session.volume}, which is missing or inconsistent")
        if record is not None and 0 < record.dormant < CLOSING and any(True for _ in state.pairs(keys.locked_bys(number))):
            yield Violation(25, f"session {number} is dormant and has locks")
    for key, _ in state.pairs(keys.RESULT):
        number, seq = keys.number_at(key), keys.number_at(key, 9)
        if number not in acked or (seq <= acked[number].seq and acked[number].dormant != CLOSING):
            yield Violation(16, f"result {seq} of session {number} is stored but can no longer be requested")
    for number in sorted({keys.number_at(key) for key, _ in state.pairs(keys.LATE_WRITES)} - acked.keys()):
        yield Violation(16, f"session {number} is not open and has late writes")
    for number in sorted({keys.number_at(key) for key, _ in state.pairs(keys.CLAIM)} - acked.keys()):
        yield Violation(16, f"session {number} is not open and has claims")


def _locks(state: State) -> Iterator[Violation]:
    """Check that each lock is valid and is in both indexes, and that the indexes have no other entries."""
    owners = waits = 0
    counts: Counter[int] = Counter()
    for key, value in state.pairs(keys.LOCKS):
        ino, kind, lock_set = keys.number_at(key), key[9], locks.decode(value)
        yield from _ranges(ino, kind, lock_set)
        yield from _owners(state, ino, lock_set)
        counts.update(sessions := lock_set.by_session())
        for session in sorted(sessions):
            if state.get(keys.locked_by(session, ino, kind)) is None:
                yield Violation(25, f"session {session} locks inode {ino}, but the index lacks this lock")
        for waiter in lock_set.waiters:
            wait = state.get(keys.lock_wait(waiter.lock.session, waiter.seq))
            if wait is None or codec.decode_lock_wait(wait) != codec.LockWait(ino, kind, waiter.lock.owner):
                yield Violation(25, f"the index lacks the wait of session {waiter.lock.session} for inode {ino}")
        owners += len(sessions)
        waits += len(lock_set.waiters)
    if (owners, waits) != (state.count[keys.LOCKED_BY], state.count[keys.LOCK_WAIT]):
        yield from _strays(state)
    stored = {keys.number_at(key): codec.decode_counter(value) for key, value in state.pairs(keys.LOCK_COUNT)}
    for session in sorted({session for session, _ in stored.items() ^ counts.items()}):
        yield Violation(25, f"session {session} has {counts[session]} locks, and its count is {stored.get(session, 'missing')}")


def _owners(state: State, ino: int, lock_set: LockSet) -> Iterator[Violation]:
    table = state.inodes
    row = table.find(ino)
    for lock in (*lock_set.held, *[waiter.lock for waiter in lock_set.waiters]):
        session = state.sessions.get(lock.session)
        if row == NOWHERE or table.mode[row] >> 12 != REGULAR or session is None or session.volume != table.volume[row]:
            text = (
                f"inode {ino} is locked by session {lock.session}: one of them does not exist, or the type or volume is wrong"
            )
            yield Violation(25, text)


def _strays(state: State) -> Iterator[Violation]:
    for key, _ in state.pairs(keys.LOCKED_BY):
        session, ino, kind = keys.number_at(key), keys.number_at(key, 9), key[17]
        value = state.get(keys.locks(ino, kind))
        if value is None or session not in locks.decode(value).by_session():
            yield Violation(25, f"the index says that session {session} locks inode {ino}, and it does not")
    for key, value in state.pairs(keys.LOCK_WAIT):
        session, seq, wait = keys.number_at(key), keys.number_at(key, 9), codec.decode_lock_wait(value)
        encoded_locks = state.get(keys.locks(wait.ino, wait.kind))
        waiters = () if encoded_locks is None else locks.decode(encoded_locks).waiters
        if (session, seq) not in {(waiter.lock.session, waiter.seq) for waiter in waiters}:
            yield Violation(25, f"the index says that session {session} waits for inode {wait.ino}, and it does not")


def _ranges(ino: int, kind: int, lock_set: LockSet) -> Iterator[Violation]:
    held = lock_set.held
    if list(held) != sorted(held, key=lambda lock: (lock.first, lock.last, lock.session, lock.owner)):
        yield Violation(26, f"the locks of inode {ino} are not sorted")
    for index, held_lock in enumerate(held):
        if not 0 <= held_lock.first <= held_lock.last <= locks.LAST or held_lock.type not in (locks.F_RDLCK, locks.F_WRLCK):
            yield Violation(26, f"inode {ino}, kind {kind}: {held_lock}")
        for other in held[index + 1 :]:
            touches = held_lock.full_owner == other.full_owner and other.first <= held_lock.last + 1
            if held_lock.blocks(other) or (touches and (other.first <= held_lock.last or held_lock.type == other.type)):
                yield Violation(26, f"inode {ino}, kind {kind}: {held_lock} and {other}")
    for waiter in lock_set.waiters:
        if not lock_set.blockers(waiter.lock):
            yield Violation(26, f"inode {ino}, kind {kind}: no held lock blocks {waiter}")
