"""The history of an inode: which snapshots contain it, and the saved versions of its keys.

A *saved version* is an old value of a key. It is stored under the number of the newest snapshot that needs it. Snapshot S reads
the saved version with the lowest number that is at least S, or the live key if there is none. An inode has a history record if
and only if one of its keys has a saved version. The inode itself is always saved before its other keys.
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
#: A history with more spans than this gets a single span for the whole volume (ANYWHERE) instead, and is then called *vague*.
#: That may retain too much, but never too little.
SPANS_MAX: Final = 32

_HISTORY: Final = struct.Struct(">BIQQ")
_SPAN: Final = struct.Struct(">QBQQ")
_SAVED: Final = struct.Struct(">BI?")


class Span(NamedTuple):
    """A range of snapshots: those of `directory` that have this `scope`, and a number from `first` to `last`."""

    directory: int
    scope: int
    first: int
    last: int

    def has(self, snapshot: catalog.Snapshot) -> bool:
        return self.first <= snapshot.number <= self.last and (self.directory, self.scope) in catalog.indexes(snapshot)


class History(NamedTuple):
    """The record of which snapshots contain an inode.

    `spans` lists these snapshots, up to the number `newest`. For a directory, `horizon` is its next cookie as of `newest`. Each
    new entry gets a higher cookie than all earlier ones. So entries with cookies at or above the horizon are in no snapshot,
    and can be created and removed without saving versions.
    """

    volume: int
    newest: int
    horizon: int
    spans: tuple[Span, ...]

    @property
    def is_vague(self) -> bool:
        """Whether it is unknown which directories' snapshots contain the inode."""
        return any(span.directory == ANYWHERE for span in self.spans)


class SavedVersion(NamedTuple):
    """An old value of a key. `value` is None if the key did not exist."""

    volume: int
    value: bytes | None


# --- values -------------------------------------------------------------------------------------------------------------


def encode(history: History) -> bytes:
    return _HISTORY.pack(codec.VERSION, *history[:3]) + b"".join([_SPAN.pack(*span) for span in history.spans])


@lru_cache(1024)
def decode(value: bytes) -> History:
    if len(value) <= _HISTORY.size or (len(value) - _HISTORY.size) % _SPAN.size or value[0] != codec.VERSION:
        raise CorruptState("not the history of an inode")
    _, volume, newest, horizon = _HISTORY.unpack_from(value)
    return History(volume, newest, horizon, tuple(map(Span._make, _SPAN.iter_unpack(value[_HISTORY.size :]))))


def newest_of(value: bytes) -> int:
    """Like `decode(value).newest`, without the spans."""
    return int(_HISTORY.unpack_from(value)[2]) if len(value) > _HISTORY.size else decode(value).newest


def encode_saved(version: SavedVersion) -> bytes:
    return _SAVED.pack(codec.VERSION, version.volume, version.value is not None) + (version.value or b"")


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
    """Return the encoded extents if the key is a live chunk or the saved version of one, and otherwise None."""
    if key[:1] == keys.CHUNK:
        return value
    return saved_value(value) if key[:1] == keys.VERSION and key[9:10] == keys.CHUNK else None


def cookie_of(key: bytes, value: bytes) -> int:
    """The cookie of an entry, from either of its keys."""
    return int.from_bytes((key if key[:1] == keys.LISTING else value)[9:])


def weight(key: bytes, value: bytes | None) -> Usage:
    """Return the usage charged for a saved version. As with clones, a chunk counts in full even if it shares its slices."""
    if value is not None and key[:1] == keys.CHUNK:
        return Usage(sum([extent.length for extent in extents.decode(value) if extent.slice != ZEROS]), 0)
    return Usage(len(value or b"") if key[:1] == keys.XATTR else 0, int(key[:1] == keys.INODE))


# --- reading ------------------------------------------------------------------------------------------------------------


def find(txn: ReadTxn, ino: int) -> History | None:
    value = txn.get(keys.history(ino))
    return None if value is None else decode(value)


def find_version(txn: ReadTxn, key: bytes, number: int) -> tuple[bytes, bytes] | None:
    """Return the stored (key, value) of the saved version that snapshot `number` reads, or None if it reads the live key."""
    # Try a point lookup first, because a scan takes five times as long. Skip it for directory entries, most of which have no
    # saved version.
    if key[0] not in ENTRIES:
        version_key = keys.version(key, number)
        if (value := txn.get(version_key)) is not None:
            return version_key, value
    after = keys.version(key, number - 1)
    return next(txn.scan(after[:-8], after), None)


def version_for(txn: ReadTxn, key: bytes, number: int) -> tuple[int, SavedVersion] | None:
    """Like `find_version`, but return the number under which the version is saved, and the decoded version."""
    pair = find_version(txn, key, number)
    return None if pair is None else (keys.of_version(pair[0])[1], decode_saved(pair[1]))


def changes(txn: ReadTxn, volume: int, prefix: bytes, after: bytes = b"") -> Iterator[bytes]:
    """Yield the keys in a snapshot's list of changes (see `note_change`).

    They are filtered by volume, because a volume that came from another Raft group may have a snapshot with the same number.
    """
    encoded_volume = codec.encode_count(volume)
    return (key for key, value in txn.scan(prefix, after) if value == encoded_volume)


def newest_in(txn: ReadTxn, volume: int, span: Span) -> int:
    """The newest snapshot of a span that still exists, or 0."""
    newest = next(catalog.numbers(txn, volume, span.directory, span.scope, span.last), 0)
    return newest if newest >= span.first else 0


def merge_spans(txn: ReadTxn, volume: int, spans: Iterable[Span]) -> tuple[Span, ...]:
    """Merge spans into as few as possible. If more than SPANS_MAX remain, return a single span of ANYWHERE that covers them."""
    merged: list[Span] = []
    for span in sorted(set(spans)):
        previous = merged[-1] if merged and merged[-1][:2] == span[:2] else None
        if previous is None or newest_in(txn, volume, span._replace(first=previous.last + 1, last=span.first - 1)):
            merged.append(span)
        else:
            merged[-1] = previous._replace(last=max(previous.last, span.last))
    if len(merged) > SPANS_MAX:
        return (Span(ANYWHERE, 0, min([span.first for span in merged]), max([span.last for span in merged])),)
    return tuple(merged)


# --- writing ------------------------------------------------------------------------------------------------------------


def store(txn: WriteTxn, ino: int, old: History | None, new: History | None) -> None:
    """Replace or delete an inode's history.

    An inode with a vague history is also added to a volume-wide list of changes, because the lists of the individual snapshots
    may lack it.
    """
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
    """Save a version of a key. The caller charges the snapshot, and takes references to its slices and ACLs."""
    txn.put(keys.version(key, number), encode_saved(version))
    note_change(txn, version.volume, key, number)
