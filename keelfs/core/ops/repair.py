"""repair: atomically change keys of a damaged state. Result: count (the keys changed).

The changes were computed from the state at an earlier index (repair/plan.py). So each key must still have the value it had
then. Otherwise the result is ESTALE, and the caller must check the state again. Two kinds of keys are exempt, because normal
operation changes them all the time without affecting the correction that they need:

- A counter is raised to the requested value, never lowered.
- The usage in accounts and ledgers is corrected by a delta, which preserves the changes made since the check.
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
from keelfs.core.invariants.records import require
from keelfs.core.model import Correction, KeyChange, Usage
from keelfs.core.snapshots import catalog
from keelfs.core.space import accounts
from keelfs.core.txn import ReadTxn, WriteTxn

CHANGES_MAX: Final = 2000  # about 20 ms of the leader's time
DIGEST_BYTES: Final = 16
_ACCOUNTS: Final = (keys.TREE, keys.OWNER)
_KEY_MAX: Final = 511


def digest(value: bytes | None) -> bytes:
    """Return the digest of the value that a change expects to find: 16 bytes, or empty if the key does not exist."""
    return b"" if value is None else hashlib.blake2b(value, digest_size=DIGEST_BYTES).digest()


def apply(txn: WriteTxn, ctx: Context, op: Repair) -> Result:
    ctx.accounting.settle()
    for change in op.changes:
        if not _sets_counter(change) and digest(txn.get(change.key)) != change.expected:
            raise FsError(errno.ESTALE, f"key {change.key!r} has changed since the state was checked")
    corrected_values = [(correction.key, _corrected(txn, ctx, correction)) for correction in op.corrections]
    for key, _, value in [_without_lowering(txn, change) if _sets_counter(change) else change for change in op.changes]:
        if value is None:
            txn.delete(key)
        else:
            txn.put(key, value)
    for key, value in corrected_values:
        txn.put(key, value)
    if op.changes:
        # Mark every volume as changed, so that each gets a new backup snapshot after the repair.
        for key, _ in list(txn.scan(keys.VOLUME)):
            with suppress(CorruptState):  # a damaged record is left for a later repair
                catalog.note_untracked(txn, keys.short_at(key, 1), ctx.version)
    return Result(count=len(op.changes) + len(corrected_values))


def require_sane(op: Repair) -> None:
    """Raise EINVAL for changes that would themselves damage the state. Checked before the operation enters the log."""
    if not 0 < len(op.changes) + len(op.corrections) <= CHANGES_MAX:
        raise FsError(errno.EINVAL, f"a repair must have 1 to {CHANGES_MAX} changes")
    changed_keys = [change.key for change in op.changes] + [correction.key for correction in op.corrections]
    if len(set(changed_keys)) != len(changed_keys):
        raise FsError(errno.EINVAL, "a repair may change each key only once")
    for change in op.changes:
        if not 0 < len(change.key) <= _KEY_MAX or not change.key[0] or len(change.expected) not in (0, DIGEST_BYTES):
            raise FsError(errno.EINVAL, f"invalid key or digest: {change.key[:20]!r}")
        if change.value is not None:
            try:
                require(change.key, change.value)
            except CorruptState as error:
                raise FsError(errno.EINVAL, f"key {change.key!r} cannot have that value: {error}") from error
    if any(correction.key[:1] not in (keys.LEDGER, *_ACCOUNTS) for correction in op.corrections):
        raise FsError(errno.EINVAL, "only accounts are corrected by a difference")


def _sets_counter(change: KeyChange) -> bool:
    return change.key in keys.FIRST_NUMBER and change.value is not None


def _without_lowering(txn: ReadTxn, change: KeyChange) -> KeyChange:
    """Adjust the change of a counter so that it cannot lower the counter. An unreadable counter is overwritten."""
    current = txn.get(change.key)
    assert change.value is not None
    try:
        if current is None or codec.decode_counter(current) < codec.decode_counter(change.value):
            return change
        return change._replace(value=current)
    except CorruptState:
        return change


def _corrected(txn: ReadTxn, ctx: Context, correction: Correction) -> bytes:
    """The corrected value. ESTALE if the account no longer exists or its usage would become negative."""
    value = txn.get(correction.key)
    if value is None:
        raise FsError(errno.ESTALE, f"account {correction.key!r} was deleted after the state was checked")
    if correction.key[:1] == keys.LEDGER:
        (used, inodes), settings = codec.decode_ledger(value)
        used, inodes = used + correction.bytes, inodes + correction.files + correction.dirs
        _require_nonnegative(correction.key, used, inodes)
        return codec.encode_ledger(codec.Ledger(Usage(used, inodes), settings))
    account = codec.decode_account(value)
    used, files, dirs = account.bytes + correction.bytes, account.files + correction.files, account.dirs + correction.dirs
    _require_nonnegative(correction.key, used, files, dirs)
    return codec.encode_account(accounts.with_grace(account._replace(bytes=used, files=files, dirs=dirs), ctx.entry_ns))


def _require_nonnegative(key: bytes, *amounts: int) -> None:
    if min(amounts) < 0:
        raise FsError(errno.ESTALE, f"account {key!r} would have a negative usage")
