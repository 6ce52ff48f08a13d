"""The cluster's settings for backups, and the result of this Raft group's last rehearsal (docs/internals/backups.md).

    BACKUPS     version u8 | JSON of BackupSettings, with the key in hexadecimal
    REHEARSAL   version u8 | JSON of a Rehearsal
    BACKUP_LAG  version u8 | JSON of a NoteLag
    RELEASED    volume u64 -> a counter with a steady time

The settings are part of the catalog, so all Raft groups share them.
"""

from __future__ import annotations

import errno
import json
import re
from dataclasses import asdict, dataclass, field, replace
from functools import lru_cache
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.context import Context
from keelfs.core.entry import NoteLag, NoteRehearsal, ReleaseDeletions, Result, SetBackups
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.txn import ReadTxn, WriteTxn

ARCHIVE_ID: Final = re.compile(r"[0-9a-f]{16}")
KEY_BYTES: Final = 32
TEXT_MAX: Final = 4096


@dataclass(frozen=True, slots=True)
class BackupSettings:
    """The destination and key of the cluster's backups. All fields are empty after an administrator has turned backups off.

    `archive` is the archive's ID in `store`, which stays the same across restores. `secret` is the recovery key, and `since_s`
    the time at which the archive was created.
    """

    archive: str = ""
    store: str = ""
    secret: bytes = field(default=b"", repr=False)
    since_s: int = 0

    def op(self) -> SetBackups:
        return SetBackups(self.archive, self.store, self.secret, self.since_s)


@dataclass(frozen=True, slots=True)
class Rehearsal:
    """The result of a rehearsal.

    `error` describes what a restore would lack. `warning` describes what was not checked, or may cause problems later.
    `unchecked_backups` counts the earlier backups whose file data was not checked, because they have no snapshot.
    `newest_volume_ns` is the creation time of the newest volume that was restored. It is 0 before format 11.
    """

    at_s: int = 0
    error: str = ""
    warning: str = ""
    unchecked_backups: int = 0
    newest_volume_ns: int = 0

    def covers(self, created_ns: int) -> bool:
        """Whether a volume that was created at this time was part of the rehearsal."""
        return created_ns <= self.newest_volume_ns if self.newest_volume_ns else created_ns // 10**9 <= self.at_s


def settings(txn: ReadTxn) -> BackupSettings | None:
    """Return the backup settings, or None if backups were never set up. Raises CorruptState."""
    value = txn.get(keys.BACKUPS)
    return None if value is None else decode_settings(value)


def archive_id(txn: ReadTxn) -> str:
    """Return the ID of the cluster's archive, or "" if there is none or the settings are damaged."""
    try:
        return (settings(txn) or BackupSettings()).archive
    except CorruptState:
        return ""


@lru_cache(4)
def decode_settings(value: bytes) -> BackupSettings:
    """Decode the stored backup settings. Raises CorruptState."""
    try:
        fields = _fields(value)
        return BackupSettings(
            str(fields["archive"]), str(fields["store"]), bytes.fromhex(fields["secret"]), int(fields["since_s"])
        )
    except (ValueError, TypeError, KeyError) as error:
        # The message omits the cause, because that may quote the recovery key.
        raise CorruptState("the settings of backups cannot be read") from error


def rehearsal(txn: ReadTxn) -> Rehearsal:
    """Return the last rehearsal; `at_s` is 0 if there was none. Raises CorruptState."""
    value = txn.get(keys.REHEARSAL)
    return Rehearsal() if value is None else decode_rehearsal(value)


def decode_rehearsal(value: bytes) -> Rehearsal:
    """Decode the result of the last rehearsal. Raises CorruptState."""
    try:
        fields = _fields(value)
        texts, newest_ns = (str(fields["error"]), str(fields["warning"])), int(fields.get("newest_volume_ns", 0))
        return Rehearsal(int(fields["at_s"]), *texts, int(fields["unchecked_backups"]), newest_ns)
    except (ValueError, TypeError, KeyError) as error:
        raise CorruptState(f"the result of the last rehearsal cannot be read: {error}") from error


def noted_lag(txn: ReadTxn, cluster_id: str) -> NoteLag | None:
    """Return the last note that this cluster's backups are stalled, or None. A restored state may have another cluster's."""
    value = txn.get(keys.BACKUP_LAG)
    try:
        note = None if value is None else decode_lag(value)
    except CorruptState:  # fsck reports it
        return None
    return note if note is not None and note.cluster == cluster_id else None


def decode_lag(value: bytes) -> NoteLag:
    """Decode the note on stalled backups. Raises CorruptState."""
    try:
        fields = _fields(value)
        return NoteLag(str(fields["cluster"]), int(fields["since_ns"]), bool(fields["has_state"]))
    except (ValueError, TypeError, KeyError, OverflowError) as error:
        raise CorruptState(f"the lag of the backups cannot be read: {error}") from error


def released_ns(txn: ReadTxn, volume: int) -> int:
    """Return the steady time up to which the volume's queued slices do not wait for the backups, or -1."""
    value = txn.get(keys.released(volume))
    try:
        return -1 if value is None else codec.decode_counter(value) - 1  # a later entry may have the same time
    except CorruptState:  # fsck reports it
        return -1


def unrehearsed_s(now_s: int, *, rehearsed_s: int, since_s: int) -> int:
    """Return the seconds since the last rehearsal, or since backups were set up if there has been none."""
    return max(now_s - (rehearsed_s or since_s), 0)


def _fields(value: bytes) -> dict[str, str]:
    return dict(json.loads(value.removeprefix(codec.MARK) if value.startswith(codec.MARK) else b""))


def _encode(fields: dict[str, object]) -> bytes:
    return codec.MARK + json.dumps(fields, sort_keys=True).encode()


def set_backups(txn: WriteTxn, _ctx: Context, op: SetBackups) -> Result:
    """Replace the backup settings. Raises EINVAL if they are incomplete.

    Any change discards the result of the last rehearsal, because a new address may point to a different copy of the archive.
    """
    new_settings = BackupSettings(op.archive, op.store, op.secret, op.since_s)
    is_complete = ARCHIVE_ID.fullmatch(op.archive) and 0 < len(op.store) <= TEXT_MAX and len(op.secret) == KEY_BYTES
    if not is_complete and new_settings != BackupSettings():
        raise FsError(errno.EINVAL, "the settings of backups need an ID, a store and a recovery key")
    value = _encode(asdict(new_settings) | {"secret": op.secret.hex()})
    if txn.get(keys.BACKUPS) != value and txn.get(keys.REHEARSAL) is not None:
        txn.delete(keys.REHEARSAL)
    txn.put(keys.BACKUPS, value)
    return Result()


def note_rehearsal(txn: WriteTxn, ctx: Context, op: NoteRehearsal) -> Result:
    """Record the result of a rehearsal. Raises ESTALE if the cluster has switched to another archive."""
    if not op.archive or op.archive != archive_id(txn):
        raise FsError(errno.ESTALE, "the backups were set up again during the rehearsal; repeat it")
    outcome = Rehearsal(ctx.wall_ns // 10**9, op.error[:TEXT_MAX], op.warning[:TEXT_MAX], op.unchecked_backups)
    fields = asdict(replace(outcome, newest_volume_ns=op.newest_volume_ns))
    if not op.newest_volume_ns:  # an entry from before format 11 must write the same bytes as it did then
        del fields["newest_volume_ns"]
    txn.put(keys.REHEARSAL, _encode(fields))
    return Result()


def note_lag(txn: WriteTxn, _: Context, op: NoteLag) -> Result:
    """Record since when the backups lack changes, or that they have caught up."""
    if op.cluster and op.since_ns:
        txn.put(
            keys.BACKUP_LAG, _encode({"cluster": op.cluster[:TEXT_MAX], "since_ns": op.since_ns, "has_state": op.has_state})
        )
    elif op.cluster and txn.get(keys.BACKUP_LAG) is not None:
        txn.delete(keys.BACKUP_LAG)
    return Result()


def release_deletions(txn: WriteTxn, ctx: Context, op: ReleaseDeletions) -> Result:
    """Record that the slices which the volume has queued so far may be deleted without waiting for the backups."""
    txn.put(keys.released(op.volume), codec.encode_counter(ctx.entry_ns))
    return Result()
