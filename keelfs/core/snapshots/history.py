"""The history of an inode: which snapshots contain it, and the saved versions of its keys.

A version is saved under the number of the newest snapshot that needs it. Snapshot S reads the version with the lowest number
from S on, or else the live key. An inode has a history record exactly while one of its keys has a saved version, and the inode
itself is always saved first.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import Final, NamedTuple

from keelfs.core import codec, keys
from keelfs.core.data import extents
from keelfs.core.errors import CorruptState
from keelfs.core.model import ZEROS, Usage
from keelfs.core.snapshots import catalog
from keelfs.core.snapshots.catalog import ANYWHERE
from keelfs.core.txn import ReadTxn, WriteTxn

#: The kinds of keys that snapshots keep. Each begins with the number of its inode.
KINDS: Final = keys.INODE + keys.DENTRY + keys.LISTING + keys.CHUNK + keys.XATTR + keys.SYMLINK + keys.LINK + keys.TREE
ENTRIES: Final = keys.DENTRY + keys.LISTING
#: More spans are replaced by one of ANYWHERE. That keeps too much, but never too little.
SPANS_MAX: Final = 32

_HISTORY: Final = struct.Struct(">BIQQ")
_SPAN: Final = struct.Struct(">QBQQ")
_SAVED: Final = struct.Struct(">BI?")


class Span(NamedTuple):
    """The snapshots of one scope of a directory with numbers from `first` to `last`."""

    directory: int
    scope: int
    first: int
    last: int

    def has(self, one: catalog.Snapshot) -> bool:
        return self.first <= one.number <= self.last and (self.directory, self.scope) in catalog.indexes(one)


class History(NamedTuple):
    """Which snapshots contain an inode. `spans`: the snapshots up to `newest` that contain the inode. `horizon`: a directory's
    next cookie in `newest`. An entry's cookie is its position in listings, and a new entry gets a higher one than all before.
    So no snapshot has the entries from the horizon on, and their coming and going needs no saved versions."""

    volume: int
    newest: int
    horizon: int
    spans: tuple[Span, ...]

    @property
    def is_vague(self) -> bool:
        """Whether it is unknown which directories' snapshots contain the inode."""
        return any(span.directory == ANYWHERE for span in self.spans)


class SavedVersion(NamedTuple):
    """A version of a key. `value` None: the key did not exist."""

    volume: int
    value: bytes | None


# --- values -------------------------------------------------------------------------------------------------------------


def encode(one: History) -> bytes:
    return _HISTORY.pack(codec.VERSION, *one[:3]) + b"".join([_SPAN.pack(*span) for span in one.spans])


@lru_cache(1024)
def decode(value: bytes) -> History:
    if len(value) <= _HISTORY.size or (len(value) - _HISTORY.size) % _SPAN.size or value[0] != codec.VERSION:
        raise CorruptState("not the history of an inode")
    _, volume, newest, horizon = _HISTORY.unpack_from(value)
    return History(volume, newest, horizon, tuple(map(Span._make, _SPAN.iter_unpack(value[_HISTORY.size :]))))


def newest_of(value: bytes) -> int:
    """Like `decode(value).newest`, without the spans."""
    return int(_HISTORY.unpack_from(value)[2]) if len(value) > _HISTORY.size else decode(value).newest


def encode_saved(one: SavedVersion) -> bytes:
    return _SAVED.pack(codec.VERSION, one.volume, one.value is not None) + (one.value or b"")


def decode_saved(value: bytes) -> SavedVersion:
    if len(value) < _SAVED.size or value[0] != codec.VERSION:
        raise CorruptState("not a saved version")
    _, volume, existed = _SAVED.unpack_from(value)
    return SavedVersion(volume, value[_SAVED.size :] if existed else None)


def saved_value(value: bytes) -> bytes | None:
    """Like `decode_saved(value).value`, without building a tuple."""
    if len(value) > _SAVED.size and value[0] == codec.VERSION:
        return value[_SAVED.size :]
    return decode_saved(value).value


def chunk_of(key: bytes, value: bytes) -> bytes | None:
    """The extents, if this pair of the state owns slices: a live chunk, or the saved version of one that existed."""
    if key[:1] == keys.CHUNK:
        return value
    return saved_value(value) if key[:1] == keys.VERSION and key[9:10] == keys.CHUNK else None


def cookie_of(key: bytes, value: bytes) -> int:
    """The cookie of an entry, from either of its keys."""
    return int.from_bytes((key if key[:1] == keys.LISTING else value)[9:])


def weight(key: bytes, value: bytes | None) -> Usage:
    """What a version is charged. As with clones, a chunk counts in full even if it shares slices with the live file."""
    if value is not None and key[:1] == keys.CHUNK:
        return Usage(sum([one.length for one in extents.decode(value) if one.slice != ZEROS]), 0)
    return Usage(len(value or b"") if key[:1] == keys.XATTR else 0, int(key[:1] == keys.INODE))


# --- reading ------------------------------------------------------------------------------------------------------------


def find(txn: ReadTxn, ino: int) -> History | None:
    value = txn.get(keys.history(ino))
    return None if value is None else decode(value)


def find_version(txn: ReadTxn, key: bytes, number: int) -> tuple[bytes, bytes] | None:
    """The pair of the state with the version of a key that this snapshot reads. None: it reads the live key."""
    # Try a read first: a search takes five times as long. Not for directory entries, most of which have no version.
    if key[0] not in ENTRIES and (value := txn.get(own := keys.version(key, number))) is not None:
        return own, value
    after = keys.version(key, number - 1)
    return next(txn.scan(after[:-8], after), None)


def version_for(txn: ReadTxn, key: bytes, number: int) -> tuple[int, SavedVersion] | None:
    """The decoded version of a key that a snapshot reads, with the number under which it is saved; None if there is none."""
    found = find_version(txn, key, number)
    return None if found is None else (keys.of_version(found[0])[1], decode_saved(found[1]))


def changes(txn: ReadTxn, volume: int, prefix: bytes, after: bytes = b"") -> Iterator[bytes]:
    """The keys of a list of changes (`note_change`). A volume from another Raft group may have a snapshot with the same number,
    whose keys lie between them."""
    own = codec.encode_count(volume)
    return (key for key, value in txn.scan(prefix, after) if value == own)


def newest_in(txn: ReadTxn, volume: int, span: Span) -> int:
    """The newest snapshot of a span that still exists, or 0."""
    found = next(catalog.numbers(txn, volume, span.directory, span.scope, span.last), 0)
    return found if found >= span.first else 0


def joined(txn: ReadTxn, volume: int, spans: Iterable[Span]) -> tuple[Span, ...]:
    """The same snapshots in as few spans as possible, and in at most SPANS_MAX."""
    found: list[Span] = []
    for span in sorted(set(spans)):
        before = found[-1] if found and found[-1][:2] == span[:2] else None
        if before is None or newest_in(txn, volume, span._replace(first=before.last + 1, last=span.first - 1)):
            found.append(span)
        else:
            found[-1] = before._replace(last=max(before.last, span.last))
    if len(found) > SPANS_MAX:
        return (Span(ANYWHERE, 0, min([one.first for one in found]), max([one.last for one in found])),)
    return tuple(found)


# --- writing ------------------------------------------------------------------------------------------------------------


def store(txn: WriteTxn, ino: int, old: History | None, new: History | None) -> None:
    """Replace or delete a history. Vague ones are listed, because no snapshot may know that their inodes have changed."""
    if new is None:
        txn.delete(keys.history(ino))
    else:
        txn.put(keys.history(ino), encode(new))
    if new is not None and new.is_vague:
        txn.put(keys.changed(keys.vague(new.volume), keys.inode(ino)), codec.encode_count(new.volume))
    elif old is not None and old.is_vague:
        txn.delete(keys.changed(keys.vague(old.volume), keys.inode(ino)))


def note_change(txn: WriteTxn, volume: int, key: bytes, number: int) -> None:
    """Record that a key has changed after this snapshot. Removal and diffs read this list."""
    txn.put(keys.changed(number, key), codec.encode_count(volume))


def save(txn: WriteTxn, key: bytes, number: int, version: SavedVersion) -> None:
    """Save a version of a key. The caller charges the snapshot, and gives the version its slices and ACLs."""
    txn.put(keys.version(key, number), encode_saved(version))
    note_change(txn, version.volume, key, number)
