"""Turns a backup into a dump. The records of its chain are applied to a temporary database, which the server's own code dumps.

The database needs little memory, and as much space in $TMPDIR as the volume's metadata. SQLite removes its file at once.
"""

from __future__ import annotations

import sqlite3
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from typing import Final

from google.protobuf.message import DecodeError

from keelfs.admin.backup import backups
from keelfs.admin.backup.backups import Backup
from keelfs.base.errors import ClientError
from keelfs.core import codec, keys
from keelfs.core.context import load_known
from keelfs.core.errors import CorruptState
from keelfs.metaserver.replica import tree_dump
from keelfs.objects.object_store import ObjectMissing, ObjectStore
from keelfs.protos import dump_frames
from keelfs.protos.dump_frames import DumpDamaged
from keelfs.protos.dump_pb2 import Header, Record, Records

#: Greater than the rest of any key.
_END: Final = b"\xff" * 512


def dump_of(store: ObjectStore, backup: Backup, advance: Callable[[int], None] = lambda size: None) -> Iterator[bytes]:
    """The dump, in pieces. The whole chain is read and verified before the first. `advance` is called with the number of bytes
    that were read. Raises ClientError."""

    def parts(link: Backup | backups.Link) -> Iterator[bytes]:
        for at, key in enumerate(backups.part_keys(backup.prefix, link)):
            part = bytes(store.get(key))
            if isinstance(link, backups.Link) and zlib.crc32(part) != link.checksums[at]:
                raise DumpDamaged(f"part {at} is not what was written")
            advance(len(part))
            yield part

    if not backup.chain:
        yield from parts(backup)
        return
    header, name = Header(), backup.name
    try:
        with closing(sqlite3.connect("")) as database:
            state = _Merged(database)
            for at, link in enumerate(backup.chain):
                name, read = link.name, backups.PieceReader(parts(link)).read
                for kind, message in dump_frames.frames(read, dump_frames.OF_RECORDS, has_end=at >= backup.interruptions):
                    if kind == dump_frames.HEADER:
                        header = Header.FromString(message)
                    elif kind == dump_frames.BATCH:
                        state.apply(Records.FromString(message).records)
            yield from tree_dump.file_of(state, header, load_known(state, header.root))
    except (DumpDamaged, DecodeError, ObjectMissing, CorruptState) as error:
        why = f"the metadata of {name} is damaged or missing ({error})"
        raise ClientError(f"backup {backup.name} cannot be restored: {why}; choose another with --backup") from error
    except sqlite3.Error as error:
        raise ClientError(f"cannot merge the backup in a temporary file: {error}; set TMPDIR to a larger disk") from error


class _Merged:
    """A ReadTxn with the keys of a backup. An empty inode was removed or is left out, so listings skip it."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._run = database.execute
        self._run("pragma journal_mode = off")
        self._run("create table state (key blob primary key, value blob) without rowid")

    def apply(self, records: Iterable[Record]) -> None:
        for one in records:
            if one.HasField("value"):
                self._run("replace into state values (?, ?)", (one.key, one.value))
            else:
                self._run("delete from state where key between ? and ?", (one.key, one.key + _END * one.is_prefix))

    def get(self, key: bytes, /) -> bytes | None:
        row = self._run("select value from state where key = ?", (key,)).fetchone()
        return None if row is None else bytes(row[0])

    def scan(self, prefix: bytes, /, after: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        bounds = max(prefix, after + b"\0"), prefix + _END
        pairs = self._run("select key, value from state where key between ? and ? order by key", bounds)
        if prefix[:1] != keys.LISTING:
            return pairs
        return (pair for pair in pairs if self.get(keys.inode(codec.entry_ino(pair[1]))) != b"")
