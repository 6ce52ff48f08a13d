"""The file of the takeover records. They are in shared memory, and outlast the process at any instruction.

    header, 64 KiB      magic, format version; at 64: whether records are missing; from 1024: the slot size of each slab
    slabs, 1088 KiB     slots of 17 * 2**k bytes, so that a write of 2**n bytes fits with its header
    slot                kind (0: free), checksum, order, two lengths, head, data

The top 16 bits of an order are the number of the record's section. Each attached volume has one; the rest is in section 0.

A record exists from the moment that its first byte is stored, and until that byte is cleared (invariant T1). Records never
move or change. Nothing is synced: the records end with the machine, as the mount does.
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
FORMAT_VERSION: Final = 4
SLABS_MAX: Final = 512
MISSING: Final = -1  # instead of the slot of a record that found no room

_MAGIC: Final = b"KeelTkvr"
_START: Final = struct.Struct("<8sI")
_INCOMPLETE_AT: Final = 64
_TABLE_AT: Final = 1024
_HEADER_BYTES: Final = 64 << 10
_SMALLEST, _LARGEST = 3, 16
_SLAB_BYTES: Final = 17 << _LARGEST
_FILE_BYTES: Final = _HEADER_BYTES + SLABS_MAX * _SLAB_BYTES
_SLOT: Final = struct.Struct("<IQII")  # after the kind: checksum, order, bytes of the head, bytes of data
_HEAD_AT: Final = 1 + _SLOT.size
_ORDER_BITS: Final = 48
_PRIME: Final = 2**32 - 5  # folds the numbers of a slot into the checksum's first value
_CHECKED_BYTES: Final = 512  # of the data; all of it would slow large writes down

_log = get_logger(__name__)


class DamagedRecords(ClientError):
    """The records do not show what the mount has answered."""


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
        """All records by section, oldest first. Call this once, before `put`. Raises DamagedRecords."""
        if self._map[_INCOMPLETE_AT]:
            raise DamagedRecords("it had no room for some records")
        records = []
        for slab, size in enumerate(self._sizes):
            if size and not _SMALLEST <= size <= _LARGEST:
                raise DamagedRecords(f"slab {slab} has no valid size")
            for at in _slots_of(slab, size) if size else ():
                if self._map[at]:
                    records.append(self._read(at, 17 << size))
                else:
                    self._free[size].append(at)
        return sorted(records, key=lambda record: record.order)

    def _read(self, at: int, capacity: int) -> SlotRecord:
        checksum, order, head_bytes, data_bytes = _SLOT.unpack_from(self._map, at + 1)
        start = at + _HEAD_AT
        checked = self._map[start : start + min(head_bytes + min(data_bytes, _CHECKED_BYTES), capacity)]
        kind = self._map[at]
        if _HEAD_AT + head_bytes + data_bytes > capacity or crc32(checked, (kind + order + data_bytes) % _PRIME) != checksum:
            raise DamagedRecords(f"the record at byte {at} has a wrong checksum")
        return SlotRecord(at, kind, order, checked[:head_bytes])

    def data(self, at: int) -> bytes:
        _, _, head_bytes, data_bytes = _SLOT.unpack_from(self._map, at + 1)
        start = at + _HEAD_AT + head_bytes
        return self._map[start : start + data_bytes]

    def put(self, kind: int, order: int, head: bytes, data: bytes | memoryview = b"") -> int:
        """Add a record, and return its slot. Without space, the file is incomplete until that record is dropped."""
        data_at, count = _HEAD_AT + len(head), len(data)
        size = max(((data_at + count - 1) // 17).bit_length(), _SMALLEST)
        if size > _LARGEST or not (self._free[size] or self._grow(size)):
            return self._miss()
        at, memory = self._free[size].pop(), self._map
        checksum = crc32(head, (kind + order + count) % _PRIME)
        if count:
            checksum = crc32(data[:_CHECKED_BYTES], checksum)
            memory[at + data_at : at + data_at + count] = data
        memory[at + 1 : at + data_at] = _SLOT.pack(checksum, order, len(head), count) + head
        memory[at] = kind
        return at

    def drop(self, at: int) -> None:
        if at == MISSING:
            self._missing -= 1
            self._map[_INCOMPLETE_AT] = bool(self._missing)
        else:
            self._map[at] = 0
            self._free[self._sizes[(at - _HEADER_BYTES) // _SLAB_BYTES]].append(at)

    def _miss(self) -> int:
        if not self._missing:
            _log.warning("the takeover records' disk is full; a crash now would lose unsynced changes. Free some space")
        self._missing += 1
        self._map[_INCOMPLETE_AT] = 1
        return MISSING

    def _grow(self, size: int) -> bool:
        slab = self._sizes.find(0)
        if slab < 0:
            return False
        slots = _slots_of(slab, size)
        try:
            os.posix_fallocate(self._fd, slots.start, _SLAB_BYTES)  # a full disk would kill a process that writes to a mapping
        except OSError:
            return False
        self._map[slots.start : slots.stop : slots.step] = bytes(len(slots))
        self._map[_TABLE_AT + slab] = self._sizes[slab] = size
        self._free[size].extend(reversed(slots))
        return True

    def trim(self) -> None:
        """Return the memory of empty slabs, except for one of each size."""
        for size, free in enumerate(self._free):
            slots = _SLAB_BYTES // (17 << size)
            if len(free) < 2 * slots:
                continue
            counts = Counter([(at - _HEADER_BYTES) // _SLAB_BYTES for at in free])
            empty = set(sorted(slab for slab, count in counts.items() if count == slots)[1:])
            free[:] = [at for at in free if (at - _HEADER_BYTES) // _SLAB_BYTES not in empty]
            for slab in empty:
                self._map[_TABLE_AT + slab] = self._sizes[slab] = 0
                with contextlib.suppress(OSError):  # this file system cannot punch holes
                    self._map.madvise(mmap.MADV_REMOVE, _HEADER_BYTES + slab * _SLAB_BYTES, _SLAB_BYTES)

    def close(self) -> None:
        self._map.close()
        os.close(self._fd)


class Section:
    """The part of the file that one volume uses. `found`: its records, oldest first."""

    def __init__(self, slots: Slots, number: int, found: Sequence[SlotRecord] = ()) -> None:
        self.number = number
        self.put, self.drop, self.data = slots.put, slots.drop, slots.data
        self.next_order = itertools.count((found[-1].order if found else number << _ORDER_BITS) + 1).__next__


def _slots_of(slab: int, size: int) -> range:
    start = _HEADER_BYTES + slab * _SLAB_BYTES
    return range(start, start + _SLAB_BYTES, 17 << size)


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
            "continue the mount with the release that wrote it"
        )
    if magic != _MAGIC or os.fstat(fd).st_size != _FILE_BYTES:
        raise DamagedRecords("it is not a file of takeover records, or was truncated")
