"""Stores file locks: one set per inode and kind, an index by session, one by waiting request, and each session's count.

Every change goes through `store`, which keeps them consistent (I25) and grants waiting requests that are no longer
blocked. Thanks to the index, ending a session costs only as much as the locks it held, not a scan of all locks.
"""

from __future__ import annotations

from itertools import islice
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.entry import LOCK_FLOCK, LOCK_RECORD, Granted
from keelfs.core.lock.locks import Lock, LockOwner, LockSet, closes_a_circle, decode, encode
from keelfs.core.txn import ReadTxn, WriteTxn

NO_LOCKS = LockSet()
#: The work of one step, in locks. An inode's set is as much as _SET_WORK locks besides its own.
STEP_WORK: Final = 2048
_SET_WORK: Final = 8
#: The search for a deadlock ends after it has read this many locks and waiting requests.
_SEARCH_MAX: Final = 8192


def load(txn: ReadTxn, ino: int, kind: int) -> LockSet:
    value = txn.get(keys.locks(ino, kind))
    return NO_LOCKS if value is None else decode(value)


def store(txn: WriteTxn, ino: int, kind: int, before: LockSet, after: LockSet) -> Granted:
    """Replace `before` by `after`, after granting the waiting requests that are free. Returns the granted ones as (session,
    seq)."""
    after, granted = after.granted()
    if after.held:
        txn.put(keys.locks(ino, kind), encode(after))
    else:
        txn.delete(keys.locks(ino, kind))
    sessions_before, sessions = before.by_session(), after.by_session()
    for session in sorted({session for session, _ in sessions.items() ^ sessions_before.items()}):
        if not sessions_before[session]:
            txn.put(keys.locked_by(session, ino, kind), codec.MARK)
        elif not sessions[session]:
            txn.delete(keys.locked_by(session, ino, kind))
        if (total := count(txn, session) + sessions[session] - sessions_before[session]) > 0:
            txn.put(keys.lock_count(session), codec.encode_counter(total))
        else:
            txn.delete(keys.lock_count(session))
    waits_before = {(one.lock.session, one.seq): one.lock for one in before.waiters}
    waits = {(one.lock.session, one.seq): one.lock for one in after.waiters}
    for (session, seq), lock in waits.items():
        if (session, seq) not in waits_before:
            txn.put(keys.lock_wait(session, seq), codec.encode_lock_wait(codec.LockWait(ino, kind, lock.owner)))
    for session, seq in waits_before.keys() - waits.keys():
        txn.delete(keys.lock_wait(session, seq))
    return tuple([(one.lock.session, one.seq) for one in granted])


def wait(txn: ReadTxn, session: int, seq: int) -> codec.LockWait | None:
    """The lock request that the session has waiting under that seq, or None."""
    value = txn.get(keys.lock_wait(session, seq))
    return None if value is None else codec.decode_lock_wait(value)


def deadlock(txn: ReadTxn, kind: int, wanted: Lock, blockers: list[Lock]) -> bool:
    """Whether waiting for `blockers` would be a deadlock for `wanted`. Owners that are not processes do not count."""
    left = _SEARCH_MAX

    def waits_of(owner: LockOwner) -> list[list[Lock]]:
        nonlocal left
        found = []
        for _, value in txn.scan(keys.lock_waits(owner.session)) if left > 0 else ():
            if (left := left - 1) < 0:
                break
            ino, of_kind, number = codec.decode_lock_wait(value)
            if number == owner.number and of_kind == kind:
                locks = load(txn, ino, kind)
                waiting = [one.lock for one in locks.waiters if one.lock.who == owner and one.lock.pid]
                found += [locks.blockers(lock) for lock in waiting]
                left -= len(locks.waiters) + len(locks.held) * (1 + len(waiting))
        return found

    return bool(wanted.pid) and closes_a_circle(wanted.who, blockers, waits_of)


def count(txn: ReadTxn, session: int) -> int:
    """The number of locks that the session holds or waits for."""
    value = txn.get(keys.lock_count(session))
    return 0 if value is None else codec.decode_counter(value)


def drop_session(txn: WriteTxn, session: int) -> tuple[Granted, int]:
    """Release the session's locks and cancel its waiting requests. Returns the requests granted by that, and the work. If that
    is STEP_WORK or more, some may be left."""
    granted: list[tuple[int, int]] = []
    work = 0
    for key, _ in list(islice(txn.scan(keys.locked_bys(session)), STEP_WORK // _SET_WORK)):
        if work >= STEP_WORK:
            break
        ino, kind = keys.number_at(key, 9), key[17]
        locks = load(txn, ino, kind)
        granted += store(txn, ino, kind, locks, locks.without(session))
        txn.delete(key)  # also if the index is damaged, so that the steps end
        work += _SET_WORK + len(locks.held) + _SET_WORK * len(locks.waiters)
    return tuple(granted), work


def drop_inode(txn: WriteTxn, ino: int) -> int:
    """Drop the locks of an inode that is being removed. It is not open, so no requests wait, and its locks are about to be
    released. Returns their number."""
    dropped = 0
    for kind in (LOCK_RECORD, LOCK_FLOCK):
        locks = load(txn, ino, kind)
        if locks.held:
            store(txn, ino, kind, locks, NO_LOCKS)
            dropped += len(locks.held) + len(locks.waiters)
    return dropped
