"""The format of an object: a block's segments, followed by a trailer that lets a reader verify any run of them.

                 version 2: plain                        version 3: compressed, encrypted or both
    segments     the payload, in segments of 64 KiB      each one compressed if it shrinks, then encrypted
    table        u32 CRC32C of each segment              the same, of the stored bytes; then u32 stored length of each
    key          -                                       if encrypted: the object's own key, wrapped by a data key
    identity     IDENTITY below: which block this is
    footer       FOOTER below; its last field is the CRC32C of the trailer up to that field

Integers are little-endian. The trailer identifies the block, so an object stored under the wrong name is refused. Readers
refuse unknown flags. Writing a plain object does not copy the payload: `encode` returns parts.
docs/internals/objects.md describes the
format, too.

Code that only moves objects needs no key: it uses `check`, `object_bytes_max` and `is_length`. Code that needs the payload uses
the volume's Codec (codec.py). A reader with a data key accepts only objects that were encrypted with it.

Checksums and keys do not stop a member of a cache group from forging an object. A block's digest in the metadata does: it is
the SHA-256 of the object's hashes and trailer. The hashes are the SHA-256 of each stored segment. Anybody can compute them.

Only this module encodes and decodes the format. It does no I/O.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Sequence
from functools import lru_cache
from itertools import accumulate, pairwise
from typing import Final, NamedTuple

import google_crc32c

from keelfs.base.errors import ClientError
from keelfs.objects import cipher
from keelfs.objects.cipher import TAG_BYTES, WRAPPED_BYTES, Cipher
from keelfs.objects.compression import Compression, compress, decompress

Buffer = bytes | bytearray | memoryview

SEGMENT_BYTES: Final = 64 << 10
BLOCK_BYTES_MAX: Final = 64 << 20
PLAIN_VERSION: Final = 2
ENCODED_VERSION: Final = 3
DIGEST_BYTES: Final = 32
MAGIC: Final = b"KEELBLK\n"
#: In place of a block's object, a store may have a reference to a foreign object (foreign/reference.py).
REFERENCE_VERSION: Final = 4
REFERENCE_BYTES: Final = 3000

#: First half of the SHA-256 of the writing volume's uuid, slice, block.
IDENTITY: Final = struct.Struct("<16sQI")
#: The last bytes of an object of any version: magic, version, flags, log2 of the segment size, reserved, bytes of the stored
#: segments, bytes of the payload, CRC32C.
FOOTER: Final = struct.Struct("<8sBBBBIII")
_SEGMENT_LOG2: Final = 16
_CRC_BYTES: Final = 4
_METHODS: Final = (Compression.NONE, Compression.LZ4, Compression.ZSTD)  # by the two lowest flags
_ENCRYPTED: Final = 4
_FLAGS: Final = {PLAIN_VERSION: (0,), ENCODED_VERSION: (1, 2, _ENCRYPTED, _ENCRYPTED | 1, _ENCRYPTED | 2)}
#: After a segment that does not shrink, this many are stored without trying. Model weights and media rarely shrink.
_SKIPPED: Final = 7
#: Lengths are remembered for so many sizes, because a small read needs several.
_SIZES_MAX: Final = 64

_crc32c = google_crc32c.value


class BlockCorrupt(ClientError):
    """The data is damaged or forged: a checksum or an authentication tag is wrong, or it is not a block at all."""


class BlockId(NamedTuple):
    """Identifies the block in an object. It stays the same in all copies of the object, in any store and for any volume."""

    volume: str  # the uuid of the volume that wrote it
    slice: int  # its number in that volume, without an origin
    number: int  # of the block in the slice
    size: int  # of the payload


class Trailer(NamedTuple):
    payload_bytes: int
    crcs: tuple[int, ...]  # one per segment
    starts: Sequence[int]  # the offset of each segment in the object, and then that of the trailer
    flags: int
    wrapped_key: bytes
    cipher: Cipher | None = None


class Proof(NamedTuple):
    digest: bytes
    hashes: bytes


def checksums_are_fast() -> bool:
    """Whether CRC32C is computed in C; the pure Python fallback is a thousand times slower."""
    return bool(google_crc32c.implementation == "c")


# --- lengths ---


def segment_count(payload_bytes: int) -> int:
    return -(-payload_bytes // SEGMENT_BYTES)


@lru_cache(_SIZES_MAX)
def trailer_bytes(payload_bytes: int, flags: int = 0) -> int:
    """Length of the trailer for a payload of this size; by default that of a plain object."""
    table = segment_count(payload_bytes) * _CRC_BYTES * (2 if flags else 1)
    return table + (WRAPPED_BYTES if flags & _ENCRYPTED else 0) + IDENTITY.size + FOOTER.size


@lru_cache(_SIZES_MAX)
def trailer_bytes_max(payload_bytes: int) -> int:
    return trailer_bytes(payload_bytes, _ENCRYPTED)


def object_bytes(payload_bytes: int) -> int:
    """Length of the plain object for a payload of this size."""
    return payload_bytes + trailer_bytes(payload_bytes)


@lru_cache(_SIZES_MAX)
def object_bytes_max(payload_bytes: int) -> int:
    """Length of the longest object for a payload of this size: one that is encrypted and not compressed."""
    return payload_bytes + segment_count(payload_bytes) * TAG_BYTES + trailer_bytes_max(payload_bytes)


@lru_cache(_SIZES_MAX)
def hashes_bytes(payload_bytes: int) -> int:
    return segment_count(payload_bytes) * DIGEST_BYTES


def is_length(length: int, payload_bytes: int, *, compressed: bool = False) -> bool:
    """Whether the object for this payload can have this length. `compressed`: the volume may have compressed objects."""
    if length == REFERENCE_BYTES:
        return True
    if compressed:
        return trailer_bytes(payload_bytes) < length <= object_bytes_max(payload_bytes)
    return length in (object_bytes(payload_bytes), object_bytes_max(payload_bytes))


def stated_bytes(tail: bytes, payload_bytes: int) -> int:
    """Length of an object according to the trailer at the end of `tail`. Raises BlockCorrupt."""
    _, stored, trailer = _footer(tail, payload_bytes)
    return stored + len(trailer)


# --- writing ---


def encode(
    payload: Buffer, block: BlockId, compression: Compression = Compression.NONE, data_key: bytes | None = None
) -> Sequence[Buffer]:
    """The parts of the object. Those of a plain one are the payload itself, and its trailer. Each call with a key gives other
    bytes."""
    size = len(payload)
    if size != block.size:
        raise ValueError(f"{block} has a payload of {size} bytes")
    if not 0 < size <= BLOCK_BYTES_MAX:
        raise ValueError(f"a block holds 1 to {BLOCK_BYTES_MAX} bytes, not {size}")
    with memoryview(payload) as view:
        segments: list[bytes | memoryview] = [view[at : at + SEGMENT_BYTES] for at in range(0, size, SEGMENT_BYTES)]
    flags, wrapped_key = 0, b""
    if compression is not Compression.NONE and _shrink(segments, compression):
        flags = _METHODS.index(compression)
    if data_key is not None:
        flags |= _ENCRYPTED
        key = cipher.new_key()
        wrapped_key, encrypt = cipher.wrap(data_key, key), _cipher(key, block, flags).encrypt
        segments = [encrypt(number, segment) for number, segment in enumerate(segments)]
    # The checksum function accepts only bytes objects. Copying a segment costs less than a quarter of its checksum, and avoids
    # a copy of the whole block.
    lengths = [len(segment) for segment in segments]
    table = [_crc32c(bytes(segment)) for segment in segments] + (lengths if flags else [])
    footer = FOOTER.pack(MAGIC, ENCODED_VERSION if flags else PLAIN_VERSION, flags, _SEGMENT_LOG2, 0, sum(lengths), size, 0)
    head = struct.pack(f"<{len(table)}I", *table) + wrapped_key + _identity(block) + footer[:-_CRC_BYTES]
    return *(segments if flags else [payload]), head + _crc32c(head).to_bytes(_CRC_BYTES, "little")


def _shrink(segments: list[bytes | memoryview], compression: Compression) -> bool:
    """Replace the segments that compression shortens by a sixteenth or more. Returns whether there are any."""
    number, has_shrunk = 0, False
    while number < len(segments):
        packed, size = compress(compression, segments[number]), len(segments[number])
        if len(packed) < size - size // 16:
            segments[number], has_shrunk = packed, True
        else:
            number += _SKIPPED
        number += 1
    return has_shrunk


# --- reading ---


def check(data: Buffer, block: BlockId) -> None:
    """Verify the checksums and the identity of a whole object of any kind, without a key. This finds damage, but not forgery.
    Raises BlockCorrupt."""
    trailer = _parse(_tail(data, block), block)
    with memoryview(data) as view:
        _require_length(view, trailer)
        for number, (start, end) in enumerate(pairwise(trailer.starts)):
            _checked(trailer, number, view[start:end])


def split(data: Buffer, block: BlockId, data_key: bytes | None = None) -> list[bytes]:
    """The verified segments of a whole object's payload. Raises BlockCorrupt."""
    trailer = parse_trailer(_tail(data, block), block, data_key)
    with memoryview(data) as view:
        _require_length(view, trailer)
        return verify(trailer, 0, view[: trailer.starts[-1]])


def views(data: bytes, block: BlockId, data_key: bytes | None = None) -> Sequence[Buffer]:
    """Like `split`, but plain segments are views of `data`: new memory for copies costs more than the checksums."""
    trailer, view = parse_trailer(_tail(data, block), block, data_key), memoryview(data)
    if trailer.flags:
        return split(data, block, data_key)
    _require_length(view, trailer)
    segments = [view[start:end] for start, end in pairwise(trailer.starts)]
    for number, segment in enumerate(segments):
        _checked(trailer, number, segment)
    return segments


def parse_trailer(tail: bytes, block: BlockId, data_key: bytes | None = None) -> Trailer:
    """Parse the trailer at the end of `tail`. `data_key`: None if the block must be plain. Raises BlockCorrupt if the trailer
    is damaged, belongs to another block, or does not match the key."""
    trailer = _parse(tail, block)
    if data_key is None:
        if trailer.wrapped_key:
            raise BlockCorrupt("the object is encrypted, but the volume's settings say that its block is plain")
        return trailer
    if not trailer.wrapped_key:
        raise BlockCorrupt("the object is not encrypted, but its block was: it has been replaced")
    key = cipher.unwrap(data_key, trailer.wrapped_key)
    if key is None:
        raise BlockCorrupt("the key in the object's trailer was not made with this volume's key: the object has been changed")
    return trailer._replace(cipher=_cipher(key, block, trailer.flags))


def segment_range(trailer: Trailer, first: int, count: int) -> tuple[int, int]:
    """Offset and length in the object of `count` segments from number `first` on."""
    start = trailer.starts[first]
    return start, trailer.starts[min(first + count, len(trailer.crcs))] - start


def locate(tail: Buffer, size: int, first: int, count: int) -> tuple[int, int]:
    """Like segment_range for a payload of `size` bytes, without a key. It does not verify the trailer at the end of `tail`: the
    reader of the range does. Raises BlockCorrupt."""
    try:
        flags = FOOTER.unpack_from(tail, -FOOTER.size)[2]
        if not flags:
            return first * SEGMENT_BYTES, min(count * SEGMENT_BYTES, size - first * SEGMENT_BYTES)
        lengths = struct.unpack_from(f"<{first + count}I", tail, segment_count(size) * _CRC_BYTES - trailer_bytes(size, flags))
    except struct.error as error:
        raise BlockCorrupt("the trailer is too short") from error
    return sum(lengths[:first]), min(sum(lengths[first:]), count * (SEGMENT_BYTES + TAG_BYTES))


def verify(trailer: Trailer, first: int, data: Buffer) -> list[bytes]:
    """Verify `data`, which holds whole stored segments from number `first` on, and return their payload. Raises
    BlockCorrupt."""
    starts, segments = trailer.starts, []
    payload_of = _decoded if trailer.flags else _checked
    number, at = first, 0
    with memoryview(data) as view:
        while at < len(view):
            if number >= len(trailer.crcs):
                raise BlockCorrupt(f"the block has no segment {number}")
            end = at + starts[number + 1] - starts[number]
            segments.append(payload_of(trailer, number, view[at:end]))
            number, at = number + 1, end
    return segments


# --- digests ---


def prove(parts: Sequence[Buffer], block: BlockId) -> Proof:
    """The digest and the hashes of an object that is whole, or in the parts that `encode` returns. Raises BlockCorrupt."""
    tail = _tail(parts[-1], block)
    with memoryview(parts[0]) as view:
        segments = parts[:-1] if len(parts) > 2 else [view[start:end] for start, end in pairwise(_parse(tail, block).starts)]
        hashes = b"".join([hashlib.sha256(segment).digest() for segment in segments])
    return Proof(digest_of(tail, hashes, block.size), hashes)


def digest_of(tail: bytes, hashes: bytes, payload_bytes: int) -> bytes:
    """The digest of the object with these hashes, and with the trailer at the end of `tail`. Raises BlockCorrupt."""
    return hashlib.sha256(hashes + _footer(tail, payload_bytes)[2]).digest()


def plain_layout(tail: bytes, payload_bytes: int) -> Trailer | None:
    """All that `verify_by_hashes` needs of a plain object's trailer, which the digest has confirmed. None for other objects."""
    return None if FOOTER.unpack_from(tail, len(tail) - FOOTER.size)[2] else _plain_layout(payload_bytes)


@lru_cache(_SIZES_MAX)
def _plain_layout(size: int) -> Trailer:
    return Trailer(size, (), (*range(0, size, SEGMENT_BYTES), size), 0, b"")


def verify_by_hashes(trailer: Trailer, hashes: bytes, first: int, count: int, data: memoryview) -> list[Buffer]:
    """The payload of `count` stored segments from number `first` on, with which `data` begins. The block's digest must have
    confirmed the trailer and the hashes. Plain segments are views of `data`. Raises BlockCorrupt."""
    starts, segments = trailer.starts, list["Buffer"]()
    for number in range(first, first + count):
        stored = data[starts[number] - starts[first] : starts[number + 1] - starts[first]]
        if hashlib.sha256(stored).digest() != hashes[number * DIGEST_BYTES : (number + 1) * DIGEST_BYTES]:
            raise BlockCorrupt(f"segment {number} does not match its hash")
        segments.append(_decoded(trailer, number, stored) if trailer.flags else stored)
    return segments


# --- parts of an object ---


def _checked(trailer: Trailer, number: int, stored: memoryview) -> bytes:
    segment = bytes(stored)
    if _crc32c(segment) != trailer.crcs[number]:
        raise BlockCorrupt(f"segment {number} does not match its checksum")
    return segment


def _decoded(trailer: Trailer, number: int, stored: memoryview) -> bytes:
    """An authentication tag proves more than the checksum, so only one of them is verified."""
    segment = trailer.cipher.decrypt(number, stored) if trailer.cipher else _checked(trailer, number, stored)
    if segment is None:
        _checked(trailer, number, stored)
        raise BlockCorrupt(f"segment {number} matches its checksum, but fails authentication: the object has been changed")
    size = min(SEGMENT_BYTES, trailer.payload_bytes - number * SEGMENT_BYTES)
    if len(segment) != size:
        segment = decompress(_METHODS[trailer.flags & ~_ENCRYPTED], segment, size)
        if segment is None:
            raise BlockCorrupt(f"segment {number} does not decompress to {size} bytes")
    return segment


def _tail(data: Buffer, block: BlockId) -> bytes:
    return bytes(data[-trailer_bytes_max(block.size) :])


def _require_length(data: memoryview, trailer: Trailer) -> None:
    length = trailer.starts[-1] + trailer_bytes(trailer.payload_bytes, trailer.flags)
    if len(data) != length:
        raise BlockCorrupt(f"the object has {len(data)} bytes, not {length}")


def _parse(tail: bytes, block: BlockId) -> Trailer:
    size, count = block.size, segment_count(block.size)
    flags, stored, data = _footer(tail, size)
    identity_at = len(data) - FOOTER.size - IDENTITY.size
    if data[identity_at : -FOOTER.size] != _identity(block):
        raise BlockCorrupt(_foreign(data, identity_at, block))
    starts, wrapped_key = [*range(0, size, SEGMENT_BYTES), size], b""
    if flags:
        lengths = struct.unpack_from(f"<{count}I", data, count * _CRC_BYTES)
        tag = TAG_BYTES if flags & _ENCRYPTED else 0
        if not all(0 < length - tag <= end - start for length, (start, end) in zip(lengths, pairwise(starts), strict=True)):
            raise BlockCorrupt("the trailer gives a segment an impossible length")
        starts, wrapped_key = [0, *accumulate(lengths)], data[2 * count * _CRC_BYTES : identity_at]
    if starts[-1] != stored:
        raise BlockCorrupt(f"the segments are said to be {stored} bytes long, not {starts[-1]}")
    return Trailer(size, struct.unpack_from(f"<{count}I", data), starts, flags, wrapped_key)


def _footer(tail: bytes, size: int) -> tuple[int, int, bytes]:
    """The flags, the length of the stored segments, and the intact trailer of a payload of `size` bytes."""
    if len(tail) < FOOTER.size:
        raise BlockCorrupt(f"the trailer is {len(tail)} bytes long, not {trailer_bytes(size)}")
    magic, version, flags, segment_log2, _, stored, raw, crc = FOOTER.unpack_from(tail, len(tail) - FOOTER.size)
    if magic != MAGIC:
        raise BlockCorrupt("this is not a block, or its end is cut off: the magic number is missing")
    if version == REFERENCE_VERSION:
        raise BlockCorrupt("the object is a reference to an imported object, but it is damaged or does not belong here")
    if version not in _FLAGS:
        known = " or ".join(map(str, _FLAGS))
        raise BlockCorrupt(
            f"the object has format version {version}, and this keelfs reads version {known}; use the keelfs that wrote it"
        )
    if flags not in _FLAGS[version] or segment_log2 != _SEGMENT_LOG2:
        raise BlockCorrupt(f"damaged, or written by a newer KeelFS: flags {flags:#x}, segments 2**{segment_log2}")
    if raw != size:
        raise BlockCorrupt(f"the payload is said to be {raw} bytes long, not {size}")
    length = trailer_bytes(size, flags)
    data = tail[-length:]
    if len(data) != length or _crc32c(data[:-_CRC_BYTES]) != crc:
        raise BlockCorrupt("the trailer's checksum is wrong")
    return flags, stored, data


def _cipher(key: bytes, block: BlockId, flags: int) -> Cipher:
    return Cipher(key, _identity(block) + struct.pack("<IB", block.size, flags))


def _identity(block: BlockId) -> bytes:
    return IDENTITY.pack(_digest(block.volume), block.slice, block.number)


@lru_cache(maxsize=256)
def _digest(volume: str) -> bytes:
    return hashlib.sha256(volume.encode()).digest()[:16]


def _foreign(data: bytes, at: int, block: BlockId) -> str:
    volume, slice_id, number = IDENTITY.unpack_from(data, at)
    whose = "" if volume == _digest(block.volume) else " of another volume"
    return f"the object holds block {number} of slice {slice_id}{whose}, not block {block.number} of slice {block.slice}"
