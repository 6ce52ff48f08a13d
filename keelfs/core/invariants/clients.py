"""The state of clients: sessions, results, locks. I16, I25, I26."""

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
        there = "open and has no acknowledged seq" if number in state.sessions else "not open and has an acknowledged seq"
        yield Violation(16, f"session {number} is {there}")
    for number, session in state.sessions.items():
        found = acked.get(number)
        if session.volume not in state.volumes or (found is not None and found.volume != session.volume):
            yield Violation(16, f"session {number} is of volume {session.volume}")
        if found is not None and 0 < found.dormant < CLOSING and any(True for _ in state.pairs(keys.locked_bys(number))):
            yield Violation(25, f"session {number} is dormant and has locks")
    for key, _ in state.pairs(keys.RESULT):
        number, seq = keys.number_at(key), keys.number_at(key, 9)
        if number not in acked or (seq <= acked[number].seq and acked[number].dormant != CLOSING):
            yield Violation(16, f"result {seq} of session {number} is kept and nobody may ask for it")
    for number in sorted({keys.number_at(key) for key, _ in state.pairs(keys.LATE_WRITES)} - acked.keys()):
        yield Violation(16, f"session {number} is not open and has late writes")
    for number in sorted({keys.number_at(key) for key, _ in state.pairs(keys.CLAIM)} - acked.keys()):
        yield Violation(16, f"session {number} is not open and has claims")


def _locks(state: State) -> Iterator[Violation]:
    """Check the locks and their entries in both indexes, then whether the indexes have any others."""
    owners = waits = 0
    counts: Counter[int] = Counter()
    for key, value in state.pairs(keys.LOCKS):
        ino, kind, found = keys.number_at(key), key[9], locks.decode(value)
        yield from _ranges(ino, kind, found)
        yield from _owners(state, ino, found)
        counts.update(sessions := found.by_session())
        for session in sorted(sessions):
            if state.get(keys.locked_by(session, ino, kind)) is None:
                yield Violation(25, f"session {session} locks inode {ino}, and the index does not say so")
        for one in found.waiters:
            wait = state.get(keys.lock_wait(one.lock.session, one.seq))
            if wait is None or codec.decode_lock_wait(wait) != codec.LockWait(ino, kind, one.lock.owner):
                yield Violation(25, f"session {one.lock.session} waits for inode {ino}, and the index does not say so")
        owners += len(sessions)
        waits += len(found.waiters)
    if (owners, waits) != (state.count[keys.LOCKED_BY], state.count[keys.LOCK_WAIT]):
        yield from _strays(state)
    stored = {keys.number_at(key): codec.decode_counter(value) for key, value in state.pairs(keys.LOCK_COUNT)}
    for session in sorted({session for session, _ in stored.items() ^ counts.items()}):
        yield Violation(25, f"session {session} has {counts[session]} locks, and its count is {stored.get(session, 'missing')}")


def _owners(state: State, ino: int, found: LockSet) -> Iterator[Violation]:
    table = state.inodes
    row = table.find(ino)
    for lock in (*found.held, *[one.lock for one in found.waiters]):
        session = state.sessions.get(lock.session)
        if row == NOWHERE or table.mode[row] >> 12 != REGULAR or session is None or session.volume != table.volume[row]:
            text = f"inode {ino} is locked by session {lock.session}: one of them does not exist, or they do not fit"
            yield Violation(25, text)


def _strays(state: State) -> Iterator[Violation]:
    for key, _ in state.pairs(keys.LOCKED_BY):
        session, ino, kind = keys.number_at(key), keys.number_at(key, 9), key[17]
        value = state.get(keys.locks(ino, kind))
        if value is None or session not in locks.decode(value).by_session():
            yield Violation(25, f"the index says that session {session} locks inode {ino}, and it does not")
    for key, value in state.pairs(keys.LOCK_WAIT):
        session, seq, wait = keys.number_at(key), keys.number_at(key, 9), codec.decode_lock_wait(value)
        held = state.get(keys.locks(wait.ino, wait.kind))
        waiters = () if held is None else locks.decode(held).waiters
        if (session, seq) not in {(one.lock.session, one.seq) for one in waiters}:
            yield Violation(25, f"the index says that session {session} waits for inode {wait.ino}, and it does not")


def _ranges(ino: int, kind: int, found: LockSet) -> Iterator[Violation]:
    held = found.held
    if list(held) != sorted(held, key=lambda lock: (lock.first, lock.last, lock.session, lock.owner)):
        yield Violation(26, f"the locks of inode {ino} are not sorted")
    for at, one in enumerate(held):
        if not 0 <= one.first <= one.last <= locks.LAST or one.type not in (locks.F_RDLCK, locks.F_WRLCK):
            yield Violation(26, f"inode {ino}, kind {kind}: {one}")
        for other in held[at + 1 :]:
            touches = one.who == other.who and other.first <= one.last + 1
            if one.blocks(other) or (touches and (other.first <= one.last or one.type == other.type)):
                yield Violation(26, f"inode {ino}, kind {kind}: {one} and {other}")
    for waiter in found.waiters:
        if not found.blockers(waiter.lock):
            yield Violation(26, f"inode {ino}, kind {kind}: no held lock blocks {waiter}")
