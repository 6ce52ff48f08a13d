"""open_session and close_session: register a client, and delete it with its results, allocations and locks.

A session that expires becomes dormant instead: it loses its locks, and nothing that it sends is applied. It keeps its results,
and its inode and slice numbers, so `keelfs gc` keeps its objects. If its client comes back, it wakes the session and sends its
unanswered changes again, which still take effect exactly once.

A session's root may be in a snapshot.
"""

from __future__ import annotations

import contextlib
import errno
from typing import Final

from keelfs.core import codec, keys, numbers
from keelfs.core.context import Context, load, load_volume
from keelfs.core.entry import CloseSession, NoteSession, OpenSession, Result
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.lock import claims
from keelfs.core.model import CLOSING, NO_TIMERS, SessionRecord, SessionTimers
from keelfs.core.session_closing import close, forget
from keelfs.core.snapshots import catalog
from keelfs.core.snapshots.namespace import WithSnapshots
from keelfs.core.txn import WriteTxn

TEXT_MAX: Final = 1024


def open_session(txn: WriteTxn, ctx: Context, op: OpenSession) -> Result:
    """Open or wake a session. Result: first (its number), inode (its root). ENOENT for a volume that is missing, being
    destroyed or being loaded, and for a root outside the volume. ENOTDIR for a root that is not a directory."""
    client = op.client.encode("utf-8", "replace").decode()
    if len(op.secret) > TEXT_MAX or len(client) > TEXT_MAX:
        raise FsError(errno.EINVAL, f"secret and client can have at most {TEXT_MAX} characters")
    load_volume(txn, op.volume)
    if op.wakes:
        return _wake(txn, op.wakes)
    with_snapshots = WithSnapshots(txn)
    root = load(with_snapshots, op.root)
    if root.volume != op.volume:
        raise FsError(errno.ENOENT, f"inode {op.root} is not in volume {op.volume}")
    if not root.is_dir or not root.nlink:
        raise FsError(errno.ENOTDIR, f"inode {op.root} is not a directory")
    number = numbers.next_free(txn, keys.NEXT_SESSION)
    if (view := with_snapshots.view_of(root.ino)) is not None and not view.snapshot.was_mounted:
        catalog.store(txn, view.snapshot._replace(was_mounted=True))
    session = SessionRecord(number, op.volume, root.ino, op.secret, client, ctx.version, 0, op.identity, stateless=op.stateless)
    txn.put(keys.NEXT_SESSION, codec.encode_counter(number + 1))
    txn.put(keys.session(number), codec.encode_session(session))
    txn.put(keys.session_acked(number), codec.encode_acked(0, op.volume))
    return Result(inode=root, first=number)


def _wake(txn: WriteTxn, number: int) -> Result:
    value = txn.get(keys.session_acked(number))
    if value is None:
        raise FsError(errno.ESTALE, f"session {number} was closed")
    if codec.decode_acked(value).dormant == CLOSING:
        raise FsError(errno.EAGAIN, f"session {number} is expiring")
    txn.put(keys.session_acked(number), codec.encode_acked(*codec.decode_acked(value)._replace(dormant=0)))
    _set_timers(txn, number, NO_TIMERS)
    return Result(first=number)


def note_session(txn: WriteTxn, _ctx: Context, op: NoteSession) -> Result:
    """Record the timers of an open session. Any other session is ignored, because a note can race with its end."""
    if _is_open(txn, op.session):
        _set_timers(txn, op.session, SessionTimers(op.silent_ms, op.blocking_ms))
    return Result()


def _is_open(txn: WriteTxn, number: int) -> bool:
    with contextlib.suppress(CorruptState):
        return (acked := txn.get(keys.session_acked(number))) is not None and not codec.decode_acked(acked).dormant
    return False


def _set_timers(txn: WriteTxn, number: int, timers: SessionTimers) -> None:
    """Replace a session's timers, unless its record is gone or damaged. Damage must not keep a session from ending."""
    value = txn.get(keys.session(number))
    if value is None:
        return
    with contextlib.suppress(CorruptState):
        if (session := codec.decode_session(number, value, 0)).timers != timers:
            txn.put(keys.session(number), codec.encode_session(session._replace(timers=timers)))


def close_session(txn: WriteTxn, ctx: Context, op: CloseSession) -> Result:
    """Close a session, so that nothing it sends later is applied.

    Result: count (0 or 1), granted (the waiting requests that its locks had blocked). Closing a session that is not open is not
    an error, because an expiry can race with a detach.

    A session with too many locks or results for one step is left in the state CLOSING, and the leader repeats the operation.
    The repetitions always set `keep`, but the session becomes dormant only if the first step also had `keep`.
    """
    if txn.get(keys.session(op.session)) is None:
        return Result()
    becomes_dormant = op.keep and _is_open(txn, op.session)
    granted = close(txn, op.session, keep=op.keep)[0]
    if becomes_dormant:
        _set_timers(txn, op.session, SessionTimers(dormant_ns=ctx.entry_ns))
    return Result(count=1, granted=granted)


def abandon(txn: WriteTxn, _ctx: Context, op: CloseSession) -> Result:
    """Close a session whose locks are damaged. The locks are left for a repair to remove (I25)."""
    claims.drop_session(txn, op.session)
    forget(txn, op.session)
    return Result(count=1)
