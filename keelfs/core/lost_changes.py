"""Lost changes: the directories that may lack files, because a session ended before it had written back (invariant L13).

Rules
 - A *record* belongs to one session, and may outlast it. It has a head, and a key for each directory.
 - A *report* says that the rename of a directory has been refused. It covers the records with versions up to its own, so that
   the next rename fails only if another mount has been lost since.
 - The leader decides which renames to refuse (metaserver/lease/directory_renames.py), because that can take a walk from each
   recorded directory to the root. The state machine refuses them and writes the report in one step.
 - A record ends when its session has written back, when an administrator dismisses it, when its directories are gone, or after
   KEPT_NS. Its head is deleted last.
"""

from __future__ import annotations

import errno
import struct
from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

from keelfs.core import codec, keys
from keelfs.core.context import Context, load_volume
from keelfs.core.errors import CorruptState
from keelfs.core.paging import Paged
from keelfs.core.result import Result
from keelfs.core.session_entry import Incomplete, NoteLostChanges, TrimLostChanges
from keelfs.core.space import quotas
from keelfs.core.tree import directory
from keelfs.core.txn import ReadTxn, WriteTxn

KEPT_NS: Final = 86_400 * 1_000_000_000
#: The most keys that one operation adds or deletes.
STEP: Final = 1024
#: The most directories of which one operation checks whether they are gone. Each takes a walk to the root.
CHECKED_MAX: Final = 32

_HEAD: Final = struct.Struct(">BQqq")


class Record(NamedTuple):
    """The head of a record. `steady_ns` and `wall_ns` are the time at which the session ended."""

    session: int
    version: int
    steady_ns: int
    wall_ns: int
    client: str

    def has_expired(self, steady_ns: int) -> bool:
        return steady_ns >= self.steady_ns + KEPT_NS


def find(txn: ReadTxn, volume: int, session: int) -> Record | None:
    value = txn.get(keys.lost_session(volume, session))
    return None if value is None else decode(session, value)


def records(txn: ReadTxn, volume: int) -> Iterator[Record]:
    return (decode(keys.number_at(key, 5), value) for key, value in Paged(txn).scan(keys.lost_sessions(volume)))


def directories(txn: ReadTxn, volume: int, session: int) -> Iterator[int]:
    """Yield the directories of a record. Some may be gone."""
    return (keys.number_at(key, 13) for key, _ in Paged(txn).scan(keys.lost_directories(volume, session)))


def reported_version(txn: ReadTxn, volume: int, ino: int) -> int:
    """Return the version up to which records have been reported for the rename of this directory, or 0."""
    value = txn.get(keys.lost_report(volume, ino))
    return 0 if value is None else codec.decode_counter(value)


def is_gone(txn: ReadTxn, volume: int, ino: int) -> bool:
    """Whether a directory has been removed, perhaps to the trash."""
    if txn.get(keys.tree(ino)) is None:
        return True
    return directory.is_removed(txn, volume, [number for number, _ in quotas.above(txn, ino)])


def note(txn: WriteTxn, ctx: Context, op: NoteLostChanges) -> Result:
    """Add directories to a session's record. Raises ENOENT if the volume is gone."""
    load_volume(txn, op.volume)
    txn.put(
        keys.lost_session(op.volume, op.session), encode(Record(op.session, ctx.version, ctx.entry_ns, ctx.wall_ns, op.client))
    )
    for ino in op.directories:
        txn.put(keys.lost_directory(op.volume, op.session, ino), codec.MARK)
    return Result()


def refuse(txn: WriteTxn, ctx: Context, mark: Incomplete) -> Result:
    """Refuse a rename that the leader has marked, and write its reports."""
    for ino in mark.directories:
        txn.put(keys.lost_report(ctx.volume, ino), codec.encode_counter(ctx.version))
    return Result(errno.EIO, mark.detail)


# --- the end of a record ----------------------------------------------------------------------------------------------


def obsolete_keys(txn: ReadTxn, op: TrimLostChanges, steady_ns: int) -> list[bytes]:
    """Return the keys that the operation would delete at this steady time.

    Only a record's first directories are checked. One that exists keeps the record alive, and the others do no harm meanwhile.
    """
    volume, session = op.volume, op.session
    if not session:
        oldest = min([record.version for record in records(txn, volume)], default=keys.U64_MAX)
        return [key for key, value in islice(txn.scan(keys.lost_reports(volume)), STEP) if codec.decode_counter(value) < oldest]
    if (record := find(txn, volume, session)) is None:
        return []
    has_ended = op.whole or record.has_expired(steady_ns)
    limit = STEP if has_ended else CHECKED_MAX
    first = [key for key, _ in islice(txn.scan(keys.lost_directories(volume, session)), limit)]
    obsolete = [key for key in first if has_ended or is_gone(txn, volume, keys.number_at(key, 13))]
    return [*obsolete, keys.lost_session(volume, session)] if len(obsolete) == len(first) < limit else obsolete


def trim(txn: WriteTxn, ctx: Context, op: TrimLostChanges) -> Result:
    """Delete some obsolete keys. Result: count (how many). Raises ENOENT if the volume is gone."""
    load_volume(txn, op.volume)
    obsolete = obsolete_keys(txn, op, ctx.entry_ns)
    for key in obsolete:
        txn.delete(key)
    return Result(count=len(obsolete))


def destroy(txn: WriteTxn, volume: int, limit: int) -> bool:
    """Delete up to `limit` keys of a volume. Returns whether there was anything to delete."""
    for prefix in (keys.all_lost_directories(volume), keys.lost_reports(volume), keys.lost_sessions(volume)):
        if found := [key for key, _ in islice(txn.scan(prefix), limit)]:
            for key in found:
                txn.delete(key)
            return True
    return False


# --- encoding ---------------------------------------------------------------------------------------------------------


def encode(record: Record) -> bytes:
    return _HEAD.pack(codec.VERSION, record.version, record.steady_ns, record.wall_ns) + record.client.encode()


def decode(session: int, value: bytes) -> Record:
    try:
        layout, version, steady_ns, wall_ns = _HEAD.unpack_from(value)
        client = value[_HEAD.size :].decode()
    except (struct.error, UnicodeDecodeError) as error:
        raise CorruptState(f"a record of lost changes: {len(value)} bytes that start with {value[:16].hex()}") from error
    if layout != codec.VERSION:
        raise CorruptState(f"a record of lost changes has the unknown version {layout}")
    return Record(session, version, steady_ns, wall_ns, client)
