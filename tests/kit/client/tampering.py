"""Changes encrypted objects as an attacker would."""

from __future__ import annotations

import struct
from itertools import pairwise

from crc32c import crc32c

from keelfs.objects import block
from keelfs.objects.block import BlockId


def with_checksums(data: bytes | bytearray, block_id: BlockId) -> bytes:
    """Forge an encrypted object as an attacker could: give it the identity `block_id`, and recompute all checksums."""
    count, length = block.segment_count(block_id.size), block.trailer_bytes_max(block_id.size)
    body, trailer = bytes(data[:-length]), bytearray(data[-length:])
    starts = [0]
    for segment_length in struct.unpack_from(f"<{count}I", trailer, 4 * count):
        starts.append(starts[-1] + segment_length)
    struct.pack_into(f"<{count}I", trailer, 0, *(crc32c(body[start:end]) for start, end in pairwise(starts)))
    identity = slice(-block.FOOTER.size - block.IDENTITY.size, -block.FOOTER.size)
    trailer[identity] = bytes(block.encode(bytes(block_id.size), block_id))[identity]
    trailer[-4:] = crc32c(bytes(trailer[:-4])).to_bytes(4, "little")
    block.check(body + trailer, block_id)  # this passes, so only decryption can detect the forgery
    return body + trailer
