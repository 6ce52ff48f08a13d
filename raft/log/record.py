"""The byte format of a log record, without I/O. docs/internals/wal.md shows the layout.

A record is a 32-byte header, the payload, and zeros up to a multiple of 8. Rules:
- `tag` identifies the segment file (segment.py derives it from the segment's unique fields). It is the first field of every
  record and seeds the CRC, so old records in a recycled file are never mistaken for records of this segment.
- The CRC32C covers the rest of the header and the payload; the padding must be zero. So any flipped bit is detected.
- `position` is the record's index minus the last index that was durable when the record was written. So it shows which earlier
  records had been synced. Recovery needs this to distinguish damage to acknowledged entries from a torn batch, whose pages may
  have reached the disk in any order.
- `kind` distinguishes the state machine's entries from the cluster's own. An unknown kind is damage.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

from crc32c import crc32c

PAYLOAD_MAX = 16 << 20
HEADER_SIZE = 32
ALIGNMENT = 8
POSITION_MAX = (1 << 24) - 1

DATA: Final = 1  # a command for the state machine
NOOP: Final = 2  # a new leader's first entry: it commits the entries of earlier terms (Raft, section 5.4.2)
MEMBERSHIP: Final = 3  # the membership from here on, as written by membership.encode
MARKER: Final = 4  # makes every node compute a digest of its state, for comparison
KINDS: Final = frozenset((DATA, NOOP, MEMBERSHIP, MARKER))

_KIND_SHIFT = 24  # the kind is the high byte of the word that also holds the position
_PREFIX = struct.Struct("<II")  # tag, crc
_BODY = struct.Struct("<IIQQ")  # payload length, kind and position, index, term
_HEADER = struct.Struct("<IIIIQQ")
_PADDING = tuple(bytes(n) for n in range(ALIGNMENT))


class LogEntry(NamedTuple):
    """One entry of the log."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody needs here
    term: int
    payload: bytes
    kind: int = DATA


class RecordHeader(NamedTuple):
    """A record's well-formed header; only `payload_at` proves that the record is intact."""

    crc: int
    length: int
    position: int
    index: int  # type: ignore[assignment]  # as in LogEntry
    term: int
    kind: int

    @property
    def size(self) -> int:
        return record_size(self.length)

    @property
    def durable(self) -> int:
        """The last index that was known to be durable when this record was written."""
        return self.index - self.position


class RecordRun(NamedTuple):
    """Consecutive intact records."""

    offsets: list[int]
    end: int  # offset of the next record
    last: RecordHeader | None
    terms: list[tuple[int, int]]  # (index, term) wherever the term changes
    memberships: list[int]  # the indexes of MEMBERSHIP entries


def record_size(length: int) -> int:
    """The size in the file of a record with `length` bytes of payload."""
    return HEADER_SIZE + length + (-length & 7)


def encode_batch(tag: int, entries: Sequence[LogEntry], durable: int) -> tuple[bytes, list[int]]:
    """Encode a batch of entries, and return its bytes and the offset of each record.

    `durable` is the last durable index, which the batch follows.
    """
    parts: list[bytes] = []
    offsets: list[int] = []
    offset = 0
    for index, term, payload, kind in entries:
        length = len(payload)
        padding = _PADDING[-length & 7]
        body = _BODY.pack(length, kind << _KIND_SHIFT | (index - durable), index, term)
        parts += (_PREFIX.pack(tag, crc32c(payload, crc32c(body, tag))), body, payload, padding)
        offsets.append(offset)
        offset += HEADER_SIZE + length + len(padding)
    return b"".join(parts), offsets


def header_at(buffer: bytes, offset: int, tag: int) -> RecordHeader | None:
    """Parse the record header at `offset`. Returns None if the bytes there are not a well-formed header."""
    if len(buffer) - offset < HEADER_SIZE:
        return None
    stored_tag, crc, length, word, index, term = _HEADER.unpack_from(buffer, offset)
    position, kind = word & POSITION_MAX, word >> _KIND_SHIFT
    if stored_tag != tag or length > PAYLOAD_MAX or kind not in KINDS or not 0 < position <= index:
        return None
    return RecordHeader(crc, length, position, index, term, kind)


def payload_at(buffer: bytes, offset: int, tag: int, header: RecordHeader) -> bytes | None:
    """Return the payload of the record at `offset`, or None if the record is incomplete or damaged."""
    start = offset + HEADER_SIZE
    stop = start + header.length
    end = offset + header.size
    if len(buffer) < end or crc32c(buffer[offset + _PREFIX.size : stop], tag) != header.crc:
        return None
    return buffer[start:stop] if buffer[stop:end] == _PADDING[end - stop] else None


def run_of_records(buffer: bytes, tag: int, index: int, count_max: int, term: int) -> RecordRun:
    """Parse the intact records at the start of `buffer`. The first must have `index`, and follows an entry of `term`.

    The checks of `header_at` and `payload_at` are inlined for speed, because a node reads its whole log at startup.
    """
    offsets: list[int] = []
    terms: list[tuple[int, int]] = []
    memberships: list[int] = []
    offset = 0
    expected = index
    size = len(buffer)
    last = (0, 0, 0, 0, 0)
    while offset + HEADER_SIZE <= size and len(offsets) < count_max:
        stored_tag, crc, length, word, record_index, record_term = _HEADER.unpack_from(buffer, offset)
        stop = offset + HEADER_SIZE + length
        end = stop + (-length & 7)
        if stored_tag != tag or record_index != expected or end > size or length > PAYLOAD_MAX:
            break
        if not 0 < word & POSITION_MAX <= record_index or (kind := word >> _KIND_SHIFT) not in KINDS:
            break
        if crc32c(buffer[offset + 8 : stop], tag) != crc or buffer[stop:end] != _PADDING[end - stop]:
            break
        if record_term != term:
            term = record_term
            terms.append((record_index, term))
        if kind == MEMBERSHIP:
            memberships.append(record_index)
        last = (crc, length, word & POSITION_MAX, record_index, kind)
        offsets.append(offset)
        offset = end
        expected += 1
    crc, length, position, record_index, kind = last
    return RecordRun(
        offsets, offset, RecordHeader(crc, length, position, record_index, term, kind) if offsets else None, terms, memberships
    )
