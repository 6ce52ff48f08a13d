"""The cluster's settings for backups, and the result of this Raft group's last rehearsal (docs/internals/backups.md).

    BACKUPS     version u8 | JSON of BackupSettings, with the key in hexadecimal
    REHEARSAL   version u8 | JSON of a Rehearsal

The settings are part of the catalog, so all Raft groups have the same.
"""

from __future__ import annotations

import errno
import json
import re
from dataclasses import asdict, dataclass, field
from functools import lru_cache
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.context import Context
from keelfs.core.entry import NoteRehearsal, Result, SetBackups
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.txn import ReadTxn, WriteTxn

ARCHIVE_ID: Final = re.compile(r"[0-9a-f]{16}")
KEY_BYTES: Final = 32
TEXT_MAX: Final = 4096


@dataclass(frozen=True, slots=True)
class BackupSettings:
    """Where backups go. `archive`: their ID in `store`, which outlasts restores. `secret`: the recovery key. `since_s`: when
    the archive was created. All are empty after an administrator has turned backups off."""

    archive: str = ""
    store: str = ""
    secret: bytes = field(default=b"", repr=False)
    since_s: int = 0

    def op(self) -> SetBackups:
        return SetBackups(self.archive, self.store, self.secret, self.since_s)


@dataclass(frozen=True, slots=True)
class Rehearsal:
    """A rehearsal's result. `error`: what a restore would lack. `warning`: what was not checked, or may do harm later."""

    at_s: int = 0
    error: str = ""
    warning: str = ""


def settings(txn: ReadTxn) -> BackupSettings | None:
    """The settings; None if backups were never set up. Raises CorruptState."""
    value = txn.get(keys.BACKUPS)
    return None if value is None else decode_settings(value)


def archive_id(txn: ReadTxn) -> str:
    """The ID of the cluster's archive; empty if it has none, or the settings are damaged."""
    try:
        return (settings(txn) or BackupSettings()).archive
    except CorruptState:
        return ""


@lru_cache(4)
def decode_settings(value: bytes) -> BackupSettings:
    """Decode the stored backup settings. Raises CorruptState."""
    try:
        found = _fields(value)
        return BackupSettings(str(found["archive"]), str(found["store"]), bytes.fromhex(found["secret"]), int(found["since_s"]))
    except (ValueError, TypeError, KeyError) as error:
        raise CorruptState("the settings of backups cannot be read") from error  # the cause may quote the key


def rehearsal(txn: ReadTxn) -> Rehearsal:
    """The last rehearsal; `at_s` is 0 if there was none. Raises CorruptState."""
    value = txn.get(keys.REHEARSAL)
    return Rehearsal() if value is None else decode_rehearsal(value)


def decode_rehearsal(value: bytes) -> Rehearsal:
    """Decode the result of the last rehearsal. Raises CorruptState."""
    try:
        found = _fields(value)
        return Rehearsal(int(found["at_s"]), str(found["error"]), str(found["warning"]))
    except (ValueError, TypeError, KeyError) as error:
        raise CorruptState(f"the result of the last rehearsal cannot be read: {error}") from error


def unrehearsed_s(now_s: int, *, rehearsed_s: int, since_s: int) -> int:
    """The time since the last rehearsal, or else since the backups were set up."""
    return max(now_s - (rehearsed_s or since_s), 0)


def _fields(value: bytes) -> dict[str, str]:
    return dict(json.loads(value.removeprefix(codec.MARK) if value.startswith(codec.MARK) else b""))


def _encode(fields: dict[str, object]) -> bytes:
    return codec.MARK + json.dumps(fields, sort_keys=True).encode()


def set_backups(txn: WriteTxn, _ctx: Context, op: SetBackups) -> Result:
    """Replace the settings. A rehearsal with other settings no longer counts: a new address may lead to a copy.
    EINVAL if they are incomplete."""
    wanted = BackupSettings(op.archive, op.store, op.secret, op.since_s)
    is_complete = ARCHIVE_ID.fullmatch(op.archive) and 0 < len(op.store) <= TEXT_MAX and len(op.secret) == KEY_BYTES
    if not is_complete and wanted != BackupSettings():
        raise FsError(errno.EINVAL, "the settings of backups need an ID, a store and a recovery key")
    value = _encode(asdict(wanted) | {"secret": op.secret.hex()})
    if txn.get(keys.BACKUPS) != value and txn.get(keys.REHEARSAL) is not None:
        txn.delete(keys.REHEARSAL)
    txn.put(keys.BACKUPS, value)
    return Result()


def note_rehearsal(txn: WriteTxn, ctx: Context, op: NoteRehearsal) -> Result:
    """Record the result of a rehearsal. ESTALE if the cluster has another archive by now."""
    if not op.archive or op.archive != archive_id(txn):
        raise FsError(errno.ESTALE, "the backups were set up anew during the rehearsal; repeat it")
    txn.put(keys.REHEARSAL, _encode(asdict(Rehearsal(ctx.wall_ns // 10**9, op.error[:TEXT_MAX], op.warning[:TEXT_MAX]))))
    return Result()
