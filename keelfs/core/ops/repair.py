"""repair: change keys of a damaged state, all of them or none. Result: count = keys changed.

The changes were computed from the state at an earlier index (repair/plan.py). So each key must still have the value it had
then. If one does not, the result is ESTALE, and the caller must check again. Two kinds of keys change all the time while their
error stays the same:
 - A counter is raised to the requested value, never lowered.
 - The usage in accounts and ledgers is corrected by a difference, in addition to the changes since.
"""

from __future__ import annotations

import errno
import hashlib
from contextlib import suppress
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.context import Context
from keelfs.core.entry import Repair, Result
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.inode import usage
from keelfs.core.invariants.records import require
from keelfs.core.model import Correction, KeyChange, Usage
from keelfs.core.snapshots import catalog
from keelfs.core.txn import ReadTxn, WriteTxn

CHANGES_MAX: Final = 2000  # some 20 ms of the leader's time
DIGEST_BYTES: Final = 16
_ACCOUNTS: Final = (keys.TREE, keys.OWNER)
_KEY_MAX: Final = 511


def digest(value: bytes | None) -> bytes:
    """The value that a change expects to find: 16 bytes for an existing value, empty if there is no key."""
    return b"" if value is None else hashlib.blake2b(value, digest_size=DIGEST_BYTES).digest()


def apply(txn: WriteTxn, ctx: Context, op: Repair) -> Result:
    ctx.accounting.settle()
    for one in op.changes:
        if not _is_raised(one) and digest(txn.get(one.key)) != one.expected:
            raise FsError(errno.ESTALE, f"key {one.key!r} has changed since the state was looked at")
    corrected = [(one.key, _corrected(txn, ctx, one)) for one in op.corrections]
    for key, _, value in [_raised(txn, one) if _is_raised(one) else one for one in op.changes]:
        if value is None:
            txn.delete(key)
        else:
            txn.put(key, value)
    for key, value in corrected:
        txn.put(key, value)
    for key, _ in list(txn.scan(keys.VOLUME)) if op.changes else ():  # a repair calls for a new earlier backup
        with suppress(CorruptState):  # a later repair mends that record
            catalog.note_untracked(txn, keys.short_at(key, 1), ctx.version)
    return Result(count=len(op.changes) + len(corrected))


def require_sane(op: Repair) -> None:
    """Raise EINVAL for changes that would themselves damage the state. Checked before the operation enters the log."""
    if not 0 < len(op.changes) + len(op.corrections) <= CHANGES_MAX:
        raise FsError(errno.EINVAL, f"a repair has 1 to {CHANGES_MAX} changes")
    touched = [*[one.key for one in op.changes], *[one.key for one in op.corrections]]
    if len(set(touched)) != len(touched):
        raise FsError(errno.EINVAL, "a repair changes each key once")
    for one in op.changes:
        if not 0 < len(one.key) <= _KEY_MAX or not one.key[0] or len(one.expected) not in (0, DIGEST_BYTES):
            raise FsError(errno.EINVAL, f"no key of the state, or no digest: {one.key[:20]!r}")
        if one.value is not None:
            try:
                require(one.key, one.value)
            except CorruptState as error:
                raise FsError(errno.EINVAL, f"key {one.key!r} cannot have that value: {error}") from error
    if any(one.key[:1] not in (keys.LEDGER, *_ACCOUNTS) for one in op.corrections):
        raise FsError(errno.EINVAL, "only accounts are corrected by a difference")


def _is_raised(one: KeyChange) -> bool:
    return one.key in keys.FIRST_NUMBER and one.value is not None


def _raised(txn: ReadTxn, one: KeyChange) -> KeyChange:
    """The change of a counter, which never lowers it. An unreadable counter is overwritten."""
    held = txn.get(one.key)
    assert one.value is not None
    try:
        return one if held is None or codec.decode_counter(held) < codec.decode_counter(one.value) else one._replace(value=held)
    except CorruptState:
        return one


def _corrected(txn: ReadTxn, ctx: Context, one: Correction) -> bytes:
    """The corrected value. ESTALE if the account no longer exists or its usage would become negative."""
    value = txn.get(one.key)
    if value is None:
        raise FsError(errno.ESTALE, f"account {one.key!r} is gone since the state was looked at")
    if one.key[:1] == keys.LEDGER:
        (used, inodes), settings = codec.decode_ledger(value)
        used, inodes = used + one.bytes, inodes + one.files + one.dirs
        _require_whole(one.key, used, inodes)
        return codec.encode_ledger(codec.Ledger(Usage(used, inodes), settings))
    held = codec.decode_account(value)
    used, files, dirs = held.bytes + one.bytes, held.files + one.files, held.dirs + one.dirs
    _require_whole(one.key, used, files, dirs)
    exceeds = usage.exceeds_soft(held.limits, used, files + dirs)
    since = (held.since_ns or ctx.entry_ns) if exceeds else 0
    return codec.encode_account(held._replace(bytes=used, files=files, dirs=dirs, since_ns=since))


def _require_whole(key: bytes, *held: int) -> None:
    if min(held) < 0:
        raise FsError(errno.ESTALE, f"account {key!r} would hold less than nothing")
