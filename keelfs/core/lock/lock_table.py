"""Stores file locks: one set per inode and kind, an index by session, one by waiting request, and each session's count.

Every change goes through `store`, which keeps them consistent (I25). Thanks to the index, ending a session costs only as much
as the locks it held, not a scan of all locks.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from itertools import islice
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.entry import LOCK_FLOCK, LOCK_RECORD, Granted
from keelfs.core.lock.locks import Lock, LockOwner, LockSet, StoredLocks, Waiter, closes_a_circle
from keelfs.core.txn import ReadTxn, WriteTxn

#: The work of one step, in locks. An inode's set is as much as _SET_WORK locks besides its own.
STEP_WORK: Final = 2048
_SET_WORK: Final = 8
#: The search for a deadlock ends after it has read this many locks and waiting requests.
_SEARCH_MAX: Final = 8192
#: If a session locks no more files than this, a look at them may show that the search is needless.
_FILES_FEW: Final = 8


def load(txn: ReadTxn, ino: int, kind: int) -> StoredLocks:
    return StoredLocks(txn.get(keys.locks(ino, kind)))


def store(txn: WriteTxn, ino: int, kind: int, locks: StoredLocks, granted: Sequence[Waiter] = ()) -> Granted:
    """Store what has changed since `load`. Returns the `granted` requests as (session, seq)."""
    if not locks.counts:
        return ()
    if locks.held:
        txn.put(keys.locks(ino, kind), locks.encoded())
    else:
        txn.delete(keys.locks(ino, kind))
    for session, more in sorted(locks.counts.items()):
        if not more:
            continue
        if more > 0:
            txn.put(keys.locked_by(session, ino, kind), codec.MARK)
        elif not locks.held.has(session) and not locks.waiters.has(session):
            txn.delete(keys.locked_by(session, ino, kind))
        if (total := count(txn, session) + more) > 0:
            txn.put(keys.lock_count(session), codec.encode_counter(total))
        else:
            txn.delete(keys.lock_count(session))
    for seq, lock in locks.queued:
        txn.put(keys.lock_wait(lock.session, seq), codec.encode_lock_wait(codec.LockWait(ino, kind, lock.owner)))
    for seq, lock in locks.dequeued:
        txn.delete(keys.lock_wait(lock.session, seq))
    return tuple([(one.lock.session, one.seq) for one in granted])


def wait(txn: ReadTxn, session: int, seq: int) -> codec.LockWait | None:
    """The lock request that the session has waiting under that seq, or None."""
    value = txn.get(keys.lock_wait(session, seq))
    return None if value is None else codec.decode_lock_wait(value)


def deadlock(txn: ReadTxn, kind: int, wanted: Lock, blockers: Iterable[Lock]) -> bool:
    """Whether waiting for `blockers` would be a deadlock for `wanted`. Owners that are not processes do not count."""
    files = [keys.number_at(key, 9) for key, _ in islice(txn.scan(keys.locked_bys(wanted.session)), _FILES_FEW + 1)]
    if len(files) <= _FILES_FEW and not any(load(txn, ino, kind).held.has(*wanted.who) for ino in files):
        return False  # nobody waits for an owner that holds nothing
    left = _SEARCH_MAX

    def waits_of(owner: LockOwner) -> list[list[Lock]]:
        nonlocal left
        found = []
        for _, value in txn.scan(keys.lock_waits(owner.session)) if left > 0 else ():
            if (left := left - 1) < 0:
                break
            ino, of_kind, number = codec.decode_lock_wait(value)
            if number == owner.number and of_kind == kind:
                locks = load(txn, ino, kind).decoded()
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
        work += _SET_WORK + len(locks.held) + _SET_WORK * len(locks.waiters)
        granted += store(txn, ino, kind, locks, locks.rebuild(partial(LockSet.without, session=session)))
        txn.delete(key)  # also if the index is damaged, so that the steps end
    return tuple(granted), work


def drop_inode(txn: WriteTxn, ino: int) -> int:
    """Drop the locks of an inode that is being removed. It is not open, so no requests wait, and its locks are about to be
    released. Returns their number."""
    dropped = 0
    for kind in (LOCK_RECORD, LOCK_FLOCK):
        if (value := txn.get(keys.locks(ino, kind))) is not None:
            locks = StoredLocks(value)
            dropped += len(locks.held) + len(locks.waiters)
            store(txn, ino, kind, locks, locks.rebuild(lambda _: LockSet()))
    return dropped
