"""The storage class of each slice, and the changes of class that are under way.

Rules
 - A slice without a record is in the store's default class, which is called "" here. A recall records "" explicitly.
 - A record lasts as long as the objects: until its slice leaves the delete queue.
 - Only the store knows the class for certain. For example, a state that was restored from a backup lacks later changes of
   class. So the records are used for reports and to avoid requests, but neither reads nor recalls from an archive rely on them.
 - Objects that are copied to another store start in that store's default class. So the setting `stores_left` counts how often
   the volume has switched stores, and a record with an older count is ignored.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import Final, NamedTuple

from keelfs.base.errors import ARCHIVE_CLASSES
from keelfs.core import codec, keys
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.paging import Paged
from keelfs.core.settings import CLASS_NAME, parse_object
from keelfs.core.txn import ReadTxn, WriteTxn

STORES_LEFT: Final = "stores_left"

_RECORD: Final = struct.Struct(">BIHq")
_CHANGE: Final = struct.Struct(">BI")
_STORES: Final = 1 << 16


class SliceClass(NamedTuple):
    """Records that a slice has been in the class `name` since the time of day `since_ns`.

    `since_ns` is 0 while the slice's first class change is still in progress.
    """

    volume: int
    stores_left: int
    since_ns: int
    name: str


class ClassChange(NamedTuple):
    """A move of a slice of `size` bytes to the class `name`. Until it finishes, the blocks may be in different classes."""

    slice: int
    size: int
    name: str


def is_valid_name(name: str) -> bool:
    """Whether `name` is a valid class name for a record. "" is valid, and means the default class."""
    return not name or CLASS_NAME.fullmatch(name) is not None


def class_of(txn: ReadTxn, slice_id: int) -> str:
    """Return the class of a slice, or "" for the store's default. Raises CorruptState."""
    slice_class = find(txn, slice_id)
    return "" if slice_class is None else slice_class.name


def find(txn: ReadTxn, slice_id: int) -> SliceClass | None:
    """Return a slice's class record, or None if it has none for the volume's current store. Raises CorruptState."""
    if (value := txn.get(keys.slice_class(slice_id))) is None:
        return None
    slice_class = decode(value)
    return slice_class if slice_class.stores_left == _stores_left(txn.get(keys.volume(slice_class.volume))) else None


def is_archived(txn: ReadTxn, slice_id: int) -> bool:
    """Whether the state shows a slice as being in an archive class, or as moving into one. Raises CorruptState."""
    if (slice_class := find(txn, slice_id)) is None:
        return False
    change = change_of(txn, slice_class.volume, slice_id)
    return slice_class.name in ARCHIVE_CLASSES or (change is not None and change.name in ARCHIVE_CLASSES)


def has_any(txn: ReadTxn) -> bool:
    """Whether any slice has a record. If not, a long walk can skip its lookups."""
    return next(iter(txn.scan(keys.SLICE_CLASS)), None) is not None


def record_new(txn: WriteTxn, volume: int, slice_id: int, name: str, now_ns: int) -> None:
    """Record the class of a new slice that is stored in objects. The default class and invalid names are ignored."""
    if CLASS_NAME.fullmatch(name):
        record(txn, volume, slice_id, name, now_ns)


def record(txn: WriteTxn, volume: int, slice_id: int, name: str, since_ns: int) -> None:
    """Replace the record of a slice."""
    if (value := txn.get(keys.volume(volume))) is not None:  # a leaseholder has no volume record, and needs no classes
        txn.put(keys.slice_class(slice_id), _RECORD.pack(codec.VERSION, volume, _stores_left(value), since_ns) + name.encode())


def forget(txn: WriteTxn, volume: int, slice_id: int) -> None:
    """Delete a slice's class record and any pending class change."""
    if txn.get(keys.slice_class(slice_id)) is not None:
        txn.delete(keys.slice_class(slice_id))
        txn.delete(keys.class_change(volume, slice_id))


def decode(value: bytes) -> SliceClass:
    """Decode the record of a slice. Raises CorruptState."""
    name = _name(value, _RECORD.size)
    return SliceClass._make((*_RECORD.unpack_from(value)[1:], name))


# --- changes ------------------------------------------------------------------------------------------------------------


def change_of(txn: ReadTxn, volume: int, slice_id: int) -> ClassChange | None:
    """Return a slice's pending class change, or None. Raises CorruptState."""
    value = txn.get(key := keys.class_change(volume, slice_id))
    return None if value is None else decode_change(key, value)


def changes(txn: ReadTxn, volume: int) -> Iterator[ClassChange]:
    """Yield a volume's pending class changes. The caller may pause between them. Raises CorruptState."""
    return (decode_change(key, value) for key, value in Paged(txn).scan(keys.class_changes(volume)))


def changing_volumes(txn: ReadTxn) -> Iterator[int]:
    """Yield the volumes that have pending class changes. Raises CorruptState."""
    after = b""
    while (pair := next(iter(txn.scan(keys.CLASS_CHANGE, after)), None)) is not None:
        yield (volume := keys.short_at(pair[0], 1))
        after = max(keys.class_change(volume, keys.U64_MAX), pair[0])


def begin(txn: WriteTxn, volume: int, change: ClassChange) -> None:
    """Record a pending class change, replacing any earlier change of the same slice."""
    if txn.get(keys.slice_class(change.slice)) is None:
        record(txn, volume, change.slice, "", 0)
    txn.put(keys.class_change(volume, change.slice), _CHANGE.pack(codec.VERSION, change.size) + change.name.encode())


def decode_change(key: bytes, value: bytes) -> ClassChange:
    """Decode a change. Raises CorruptState."""
    name = _name(value, _CHANGE.size)
    return ClassChange(keys.number_at(key, 5), _CHANGE.unpack_from(value)[1], name)


def _name(value: bytes, start: int) -> str:
    name = value[start:].decode(errors="replace")
    if len(value) < start or value[0] != codec.VERSION or not is_valid_name(name):
        raise CorruptState(f"class of a slice: {len(value)} bytes that start with {value[:16].hex()}")
    return name


# --- other stores -------------------------------------------------------------------------------------------------------


def leaving_store(settings: Mapping[str, object]) -> dict[str, int]:
    """Return the settings to update when a volume stops reading from its previous store. This voids its class records."""
    return {STORES_LEFT: _count(settings) + 1}


@lru_cache(64)
def _stores_left(volume: bytes | None) -> int:
    try:
        return 0 if volume is None else _count(parse_object(codec.decode_volume(0, volume).settings_json))
    except FsError:  # fsck reports damaged settings
        return 0


def _count(settings: Mapping[str, object]) -> int:
    count = settings.get(STORES_LEFT)
    return count % _STORES if isinstance(count, int) else 0
