"""The format of the changelog's files: a header, then blocks of records, each with its own checksums.

    segment   magic 8 | version u32 | base: index u64, digest 16 | CRC u32
    block     magic u32 | flags u32 | size u32 | stored u32 | history u32 | records u32 | first u64 | last u64 | last_ns i64
              | digest before 16 | digest after 16 | CRC of the body u32 | CRC of all before and the history u32
              | history | body

Integers are little-endian, and CRC is CRC32C. The body is a serialized Records message, deflated if that helps. The history is
a serialized History (path_history.py). It is stored separately, so that a starting node can read it without the body. Blocks
are chained by their digests: a block that does not continue its predecessor is rejected, even if its checksums are valid. This
module does no I/O.
"""

from __future__ import annotations

import struct
import zlib
from typing import Final, NamedTuple

from crc32c import crc32c

from keelfs.core.chain import DIGEST_BYTES, NO_DIGEST
from keelfs.metaserver.errors import MetaserverError
from keelfs.raft.errors import LogCorrupt

VERSION: Final = 2

#: A block is complete when its records reach this size. A larger record gets a block of its own.
BLOCK_BYTES: Final = 512 << 10

#: No record is larger than a log entry (raft/log/record.py) and its additional fields.
BODY_MAX: Final = 80 << 20
HISTORY_MAX: Final = 64 << 20

_SEGMENT: Final = struct.Struct(f"<8sIQ{DIGEST_BYTES}sI")
_SEGMENT_MAGIC: Final = b"KEELCHNG"
_BLOCK: Final = struct.Struct(f"<6I2Qq{DIGEST_BYTES}s{DIGEST_BYTES}sII")
_BLOCK_MAGIC: Final = 0x4B434C42
_DEFLATED: Final = 1
_CRC: Final = 4
SEGMENT_HEAD_BYTES: Final = _SEGMENT.size
BLOCK_HEAD_BYTES: Final = _BLOCK.size

#: Compression is first tried on this part of a body, because file contents are often compressed already.
_SAMPLE_BYTES: Final = 16 << 10


class Damaged(MetaserverError):
    """The bytes are not what was written."""


class Point(NamedTuple):
    """A position in the history: the index of a record, and the digest of all changes up to it."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which is not needed here
    digest: bytes


START: Final = Point(0, NO_DIGEST)


class BlockHeader(NamedTuple):
    """The header of a block. `size` is the size of its records, `stored` that of the body on disk."""

    deflated: bool
    size: int
    stored: int
    history: int
    records: int
    first: int
    last_ns: int
    before: bytes
    after: Point
    body_crc: int

    @property
    def total(self) -> int:
        """Bytes from this header to the next one."""
        return BLOCK_HEAD_BYTES + self.history + self.stored


def pack_segment(base: Point) -> bytes:
    head = _SEGMENT.pack(_SEGMENT_MAGIC, VERSION, base.index, base.digest, 0)[:-_CRC]
    return head + _crc(head)


def _crc(data: bytes) -> bytes:
    return crc32c(data).to_bytes(_CRC, "little")


def parse_segment(head: bytes) -> Point:
    """Parse the header of a file.

    Raises Damaged. An unsupported version raises LogCorrupt instead, so that the file is not removed as damaged.
    """
    if len(head) != _SEGMENT.size:
        raise Damaged("the header of the file is incomplete")
    magic, version, index, digest, crc = _SEGMENT.unpack(head)
    if magic != _SEGMENT_MAGIC or crc != crc32c(head[:-_CRC]):
        raise Damaged("the header of the file is damaged")
    if version != VERSION:
        advice = "use the release that wrote it, or remove the directory `changelog` to lose its records"
        raise LogCorrupt(f"a changelog file has version {version}, and this release reads {VERSION}; {advice}")
    return Point(index, digest)


def pack(raw: bytes, records: int, history: bytes, first: int, last_ns: int, before: bytes, after: Point) -> bytes:
    """Build a block from `raw`, a serialized Records with `records` records."""
    body, deflated = deflate(raw)
    flags = _DEFLATED if deflated else 0
    sizes = (len(raw), len(body), len(history), records)
    body_crc = crc32c(body)
    head = _BLOCK.pack(_BLOCK_MAGIC, flags, *sizes, first, after.index, last_ns, before, after.digest, body_crc, 0)[:-_CRC]
    return b"".join((head, _crc(head + history), history, body))


def parse(head: bytes) -> BlockHeader:
    """Parse a block's header without verifying its CRC. Its lengths say how much to read for `check`. Raises Damaged."""
    if len(head) != _BLOCK.size:
        raise Damaged("the block is incomplete")
    magic, flags, size, stored, history, records, first, last, last_ns, before, after, body_crc, _ = _BLOCK.unpack(head)
    if magic != _BLOCK_MAGIC or max(size, stored) > BODY_MAX or history > HISTORY_MAX or first > last:
        raise Damaged("no block begins here")
    return BlockHeader(
        bool(flags & _DEFLATED), size, stored, history, records, first, last_ns, before, Point(last, after), body_crc
    )


def check(head: bytes, history: bytes) -> None:
    """Verify a block's header and history. Raises Damaged."""
    if _crc(head[:-_CRC] + history) != head[-_CRC:]:
        raise Damaged("the header of a block is damaged")


def check_body(block: BlockHeader, body: bytes) -> None:
    """Verify a block's body. Raises Damaged."""
    if len(body) != block.stored or crc32c(body) != block.body_crc:
        raise Damaged(f"the records from {block.first} to {block.after.index} are damaged")


def deflate(raw: bytes) -> tuple[bytes, bool]:
    """Compress the bytes if that helps. Returns the bytes to store or send, and whether they are compressed."""
    sample = raw[:_SAMPLE_BYTES]
    if len(zlib.compress(sample, 1)) > len(sample) * 7 // 8:
        return raw, False
    return zlib.compress(raw, 1), True


def inflate(body: bytes, size: int) -> bytes:
    """Undo `deflate`. The result must have exactly `size` bytes. Raises Damaged."""
    try:
        decompressor = zlib.decompressobj()
        raw = decompressor.decompress(body, size + 1)
    except zlib.error as error:
        raise Damaged(f"the records cannot be decompressed: {error}") from error
    if len(raw) != size:
        raise Damaged(f"the records do not have the expected size of {size} bytes")
    return raw
