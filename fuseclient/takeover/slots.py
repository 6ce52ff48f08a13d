"""The file of the takeover records. They are in shared memory, and survive a crash of the process at any instruction.

    header, 64 KiB      magic, format version; at 64: whether records are missing; at 65: whether held inodes may be lost;
                        from 1024: the slot size of each slab; from 2048: when each section's volume was last served
    slabs, 1088 KiB     slots of 17 * 2**k bytes, so that a write of 2**n bytes fits with its header
    slot                kind (0: free), checksum, order, two lengths, head, data

A record's *order* is its sequence number. The top 16 bits of the order are the number of the record's *section*. Each volume
that is attached at a junction has its own section. All other records are in section 0.

A record exists from the moment that its first byte is stored, and until that byte is cleared (invariant T1). Records never
move, and only a *table* changes. Nothing is synced: like the mount, the records need not survive a reboot.
"""

from __future__ import annotations

import contextlib
import itertools
import mmap
import os
import struct
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple
from zlib import crc32

from keelfs.base.errors import ClientError
from keelfs.base.log import get_logger

#: A release that changes the meaning of a record must raise this number, and still read the previous format.
FORMAT_VERSION: Final = 5
SLABS_MAX: Final = 512
MISSING: Final = -1  # the slot of a record for which there was no room

_MAGIC: Final = b"KeelTkvr"
_START: Final = struct.Struct("<8sI")
_INCOMPLETE_AT: Final = 64
_HAS_LOST_AT: Final = 65
_TABLE_AT: Final = 1024
_SERVED_AT: Final = 2048
_SERVED: Final = struct.Struct("<d")
_HEADER_BYTES: Final = 64 << 10
_SMALLEST, _LARGEST = 3, 16  # size classes: a slot of class k has 17 * 2**k bytes
_SLAB_BYTES: Final = 17 << _LARGEST
_FILE_BYTES: Final = _HEADER_BYTES + SLABS_MAX * _SLAB_BYTES
_SLOT: Final = struct.Struct("<IQII")  # after the kind: checksum, order, bytes of the head, bytes of data
_HEAD_AT: Final = 1 + _SLOT.size
_ORDER_BITS: Final = 48
_PRIME: Final = 2**32 - 5  # reduces a record's kind, order and length to the checksum's seed
_CHECKED_BYTES: Final = 512  # how much of the data the checksum covers; more would slow down large writes

_log = get_logger(__name__)


class DamagedRecords(ClientError):
    """The takeover records are missing, incomplete or corrupt, so a successor cannot rely on them."""


class SlotRecord(NamedTuple):
    slot: int
    kind: int
    order: int
    head: bytes

    @property
    def section(self) -> int:
        return self.order >> _ORDER_BITS


class Slots:
    """The records of one file. One process uses it at a time (worker_lock.py)."""

    def __init__(self, path: Path) -> None:
        """Open or create the file. Raises OSError, DamagedRecords, and ClientError if this release cannot read its format."""
        if not path.exists():
            _create(path)
        self._fd = os.open(path, os.O_RDWR)
        try:
            _require_readable(self._fd, path)
            self._map = mmap.mmap(self._fd, _FILE_BYTES)
        except BaseException:
            os.close(self._fd)
            raise
        self._map.madvise(mmap.MADV_RANDOM)  # read-ahead would fill the holes with pages
        self._sizes = bytearray(self._map[_TABLE_AT : _TABLE_AT + SLABS_MAX])
        self._free: list[list[int]] = [[] for _ in range(_LARGEST + 1)]
        self._missing = 0

    def load(self) -> list[SlotRecord]:
        """Return all records, sorted by section and age. Call this once, before `put`. Raises DamagedRecords."""
        if self._map[_INCOMPLETE_AT]:
            raise DamagedRecords("it had no room for some records")
        return self.load_remains()

    def load_remains(self) -> list[SlotRecord]:
        """Like `load`, but also if some records are missing."""
        records = []
        for slab, size_class in enumerate(self._sizes):
            if size_class and not _SMALLEST <= size_class <= _LARGEST:
                raise DamagedRecords(f"slab {slab} has no valid size")
            for slot in _slots_of(slab, size_class) if size_class else ():
                if self._map[slot]:
                    records.append(self._read(slot, 17 << size_class))
                else:
                    self._free[size_class].append(slot)
        return sorted(records, key=lambda record: record.order)

    def _read(self, slot: int, capacity: int) -> SlotRecord:
        checksum, order, head_bytes, data_bytes = _SLOT.unpack_from(self._map, slot + 1)
        start = slot + _HEAD_AT
        checked = self._map[start : start + min(head_bytes + min(data_bytes, _CHECKED_BYTES), capacity)]
        kind = self._map[slot]
        if _HEAD_AT + head_bytes + data_bytes > capacity or crc32(checked, (kind + order + data_bytes) % _PRIME) != checksum:
            raise DamagedRecords(f"the record at byte {slot} has a wrong checksum")
        return SlotRecord(slot, kind, order, checked[:head_bytes])

    def data(self, slot: int) -> bytes:
        _, _, head_bytes, data_bytes = _SLOT.unpack_from(self._map, slot + 1)
        start = slot + _HEAD_AT + head_bytes
        return self._map[start : start + data_bytes]

    def put(self, kind: int, order: int, head: bytes, data: bytes | memoryview = b"") -> int:
        """Add a record, and return its slot.

        If there is no room, return MISSING. The file is then marked as incomplete until that slot is dropped.
        """
        data_at, data_bytes = _HEAD_AT + len(head), len(data)
        size_class = max(((data_at + data_bytes - 1) // 17).bit_length(), _SMALLEST)
        if size_class > _LARGEST or not (self._free[size_class] or self._grow(size_class)):
            return self._mark_incomplete()
        slot = self._free[size_class].pop()
        memory = self._map
        checksum = crc32(head, (kind + order + data_bytes) % _PRIME)
        if data_bytes:
            checksum = crc32(data[:_CHECKED_BYTES], checksum)
            memory[slot + data_at : slot + data_at + data_bytes] = data
        memory[slot + 1 : slot + data_at] = _SLOT.pack(checksum, order, len(head), data_bytes) + head
        # Store the kind last. This one byte makes the record exist, so a crash cannot leave half a record (invariant T1).
        memory[slot] = kind
        return slot

    def put_table(self, kind: int, order: int, size: int) -> int:
        """Like `put`, for a record that is changed in place. It has `size` zeros, which its checksum does not cover."""
        return self.put(kind, order, b"", bytes(_CHECKED_BYTES + size))

    def table(self, slot: int) -> range:
        """Return the offsets of a table's bytes in `memory`."""
        return range(slot + _HEAD_AT + _CHECKED_BYTES, slot + _HEAD_AT + self.size(slot))

    @property
    def memory(self) -> mmap.mmap:
        return self._map

    @property
    def has_lost(self) -> bool:
        """The mark of held.py. It is in the header, so it needs no free space."""
        return bool(self._map[_HAS_LOST_AT])

    @has_lost.setter
    def has_lost(self, has_lost: bool) -> None:
        self._map[_HAS_LOST_AT] = has_lost

    def drop(self, slot: int) -> None:
        if slot == MISSING:
            self._missing -= 1
            self._map[_INCOMPLETE_AT] = bool(self._missing)
        else:
            self._map[slot] = 0
            self._free[self._sizes[(slot - _HEADER_BYTES) // _SLAB_BYTES]].append(slot)

    def size(self, slot: int) -> int:
        """Return the bytes of a record's head and data."""
        return 0 if slot == MISSING else int(sum(_SLOT.unpack_from(self._map, slot + 1)[2:]))

    def _mark_incomplete(self) -> int:
        if not self._missing:
            _log.warning("the takeover records' disk is full; a crash now would lose unsynced changes. Free some space")
        self._missing += 1
        # Without this flag, a successor would trust the remaining records, and lose a change without reporting it.
        self._map[_INCOMPLETE_AT] = 1
        return MISSING

    def _grow(self, size_class: int) -> bool:
        """Add a slab with slots of this size class. Returns False if the file or the disk is full."""
        slab = self._sizes.find(0)
        if slab < 0:
            return False
        slots = _slots_of(slab, size_class)
        try:
            # Allocate the blocks now. On a full disk, a write to the mapping would kill the process with SIGBUS.
            os.posix_fallocate(self._fd, slots.start, _SLAB_BYTES)
        except OSError:
            return False
        # Mark all slots as free before the table lists the slab. If `trim` could not punch a hole for the slab, the slab still
        # has old bytes, which a successor would read as records.
        self._map[slots.start : slots.stop : slots.step] = bytes(len(slots))
        self._map[_TABLE_AT + slab] = self._sizes[slab] = size_class
        self._free[size_class].extend(reversed(slots))
        return True

    def trim(self) -> None:
        """Free the memory of empty slabs, except for one of each size."""
        for size_class, free in enumerate(self._free):
            slots_per_slab = _SLAB_BYTES // (17 << size_class)
            if len(free) < 2 * slots_per_slab:
                continue
            counts = Counter([(slot - _HEADER_BYTES) // _SLAB_BYTES for slot in free])
            empty = set(sorted(slab for slab, count in counts.items() if count == slots_per_slab)[1:])
            free[:] = [slot for slot in free if (slot - _HEADER_BYTES) // _SLAB_BYTES not in empty]
            for slab in empty:
                self._map[_TABLE_AT + slab] = self._sizes[slab] = 0
                with contextlib.suppress(OSError):  # this file system cannot punch holes
                    self._map.madvise(mmap.MADV_REMOVE, _HEADER_BYTES + slab * _SLAB_BYTES, _SLAB_BYTES)

    def close(self) -> None:
        self._map.close()
        os.close(self._fd)


class Section:
    """The part of the file that one volume uses. `records` are its existing records, oldest first."""

    def __init__(self, slots: Slots, number: int, records: Sequence[SlotRecord] = ()) -> None:
        self.number = number
        self.put, self.drop, self.data, self.size = slots.put, slots.drop, slots.data, slots.size
        self.put_table, self.table, self.memory = slots.put_table, slots.table, slots.memory
        last_order = records[-1].order if records else number << _ORDER_BITS
        self.next_order = itertools.count(last_order + 1).__next__
        self._served_at = _SERVED_AT + number * _SERVED.size

    def served_s(self) -> float:
        """Return the last value of `set_served`, or 0."""
        return float(_SERVED.unpack_from(self.memory, self._served_at)[0]) if self._served_at < _HEADER_BYTES else 0.0

    def set_served(self, served_s: float) -> None:
        """Save Session.served_s. It is in the header, so that renewals need no free space."""
        if self._served_at < _HEADER_BYTES:
            self.memory[self._served_at : self._served_at + _SERVED.size] = _SERVED.pack(served_s)


def _slots_of(slab: int, size_class: int) -> range:
    start = _HEADER_BYTES + slab * _SLAB_BYTES
    return range(start, start + _SLAB_BYTES, 17 << size_class)


def _create(path: Path) -> None:
    draft = path.with_suffix(".new")
    with open(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
        file.write(_START.pack(_MAGIC, FORMAT_VERSION).ljust(_HEADER_BYTES, b"\0"))
        file.truncate(_FILE_BYTES)
    draft.replace(path)


def _require_readable(fd: int, path: Path) -> None:
    magic, version = _START.unpack(os.pread(fd, _START.size, 0).ljust(_START.size, b"\0"))
    if magic == _MAGIC and version != FORMAT_VERSION:
        raise ClientError(
            f"{path} has format {version}, and this release of KeelFS reads format {FORMAT_VERSION}; "
            "continue the mount with the release that wrote it. To change the release, unmount and mount again"
        )
    if magic != _MAGIC or os.fstat(fd).st_size != _FILE_BYTES:
        raise DamagedRecords("it is not a file of takeover records, or was truncated")
