"""set_lock and cancel_lock: locks on ranges of an inode, for the owners of a session.

Result of set_lock: inode at the time when the lock is granted, so that the client sees what the previous holder wrote; count =
1 if the lock is not granted but queued under (session, seq); granted: the waiting requests that got released locks. EAGAIN if
another lock conflicts and `wait` is not set, EDEADLK if waiting would be a deadlock (record locks only; flock waits forever, as
in Linux), ENOLCK beyond the limits of one inode, EINVAL for an invalid range or type.
"""

from __future__ import annotations

import errno
from functools import partial

from keelfs.core.context import Context, load_for
from keelfs.core.entry import LOCK_FLOCK, LOCK_RECORD, CancelLock, Result, SetLock
from keelfs.core.errors import FsError
from keelfs.core.lock import lock_table, locks
from keelfs.core.lock.locks import F_UNLCK, LAST, Lock, StoredLocks
from keelfs.core.txn import ReadTxn, WriteTxn


def set_lock(txn: WriteTxn, ctx: Context, op: SetLock) -> Result:
    """Take, change or release a lock."""
    if not ctx.session or (op.wait and not ctx.seq):
        raise FsError(errno.EINVAL, "a lock needs a session, and a request that waits needs a seq")
    wanted = requested(ctx.session, op.owner, op.kind, op.type, op.first, op.last, op.pid)
    inode = load_for(txn, ctx, op.ino)
    if not inode.is_reg:
        raise FsError(errno.EINVAL, f"inode {op.ino} is no regular file: its locks are the kernel's own")
    stored = lock_table.load(txn, op.ino, op.kind)
    if (blocker := next(stored.blockers(wanted), None)) is None:
        released = stored.set(wanted)
        _require_capacity(txn, op, stored)
        # A release, or a change to a shared lock, may let waiting requests in. They are granted in this same entry.
        granted = lock_table.store(txn, op.ino, op.kind, stored, stored.grant(released))
        return Result(granted=granted) if op.type == F_UNLCK else Result(inode=inode, granted=granted)
    if not op.wait:
        raise FsError(errno.EAGAIN, f"owner {blocker.owner} of session {blocker.session} is in the way")
    # As on Linux, only record locks have deadlock detection.
    if op.kind == LOCK_RECORD and lock_table.deadlock(txn, op.kind, wanted, stored.blockers(wanted)):
        raise FsError(errno.EDEADLK, f"owner {op.owner} would wait for itself")
    stored.queue(ctx.seq, wanted)
    _require_capacity(txn, op, stored)
    lock_table.store(txn, op.ino, op.kind, stored)
    return Result(count=1)


def _require_capacity(txn: ReadTxn, op: SetLock, after: StoredLocks) -> None:
    ino, before = op.ino, partial(lock_table.load, txn, op.ino, op.kind)
    if len(after.held) > locks.HELD_MAX and len(after.held) > len(before().held):
        raise FsError(errno.ENOLCK, f"{locks.HELD_MAX} locks are held on inode {ino}")
    if len(after.waiters) > locks.WAITERS_MAX:
        raise FsError(errno.ENOLCK, f"{locks.WAITERS_MAX} wait for a lock on inode {ino}")
    if (work := after.downgrade_work()) > locks.DOWNGRADE_WORK_MAX and work > before().downgrade_work():
        raise FsError(errno.ENOLCK, f"too many owners wait to turn a write lock on inode {ino} into a read lock")


def requested(session: int, owner: int, kind: int, type_: int, first: int, last: int, pid: int) -> Lock:
    """The lock that a client requests. A flock always covers the whole file. EINVAL for an invalid request."""
    if kind == LOCK_FLOCK:
        first, last = 0, LAST
    if kind not in (LOCK_RECORD, LOCK_FLOCK) or not 0 <= type_ <= F_UNLCK or not 0 <= first <= last <= LAST:
        raise FsError(errno.EINVAL, f"no lock: kind {kind}, type {type_}, range {first}..{last}")
    if not (0 <= owner < 1 << 64 and 0 <= pid < 1 << 32):
        raise FsError(errno.EINVAL, f"owner {owner}, process {pid}")
    return Lock(session, owner, type_, first, last, pid)


def cancel_lock(txn: WriteTxn, ctx: Context, op: CancelLock) -> Result:
    """Cancel a waiting lock request. Result: count = 1 if there is no such request, because it was already granted.

    In that case the client holds the lock and must keep or release it. It cannot be undone here, because the owner's previous
    locks in the range are no longer known.
    """
    waiting = lock_table.wait(txn, ctx.session, op.seq) if 0 <= op.seq < 1 << 64 else None
    if waiting is None:
        return Result(count=1)
    stored = lock_table.load(txn, waiting.ino, waiting.kind)
    stored.cancel(ctx.session, waiting.owner, op.seq)
    lock_table.store(txn, waiting.ino, waiting.kind, stored)
    return Result()
