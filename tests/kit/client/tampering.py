"""Changes encrypted objects as an attacker would."""

from __future__ import annotations

import struct
from itertools import pairwise

from crc32c import crc32c

from keelfs.objects import block
from keelfs.objects.block import BlockId


def with_checksums(data: bytes | bytearray, wanted: BlockId) -> bytes:
    """An encrypted object as an attacker leaves it: with the wanted identity, and all checksums right."""
    count, length = block.segment_count(wanted.size), block.trailer_bytes_max(wanted.size)
    body, trailer = bytes(data[:-length]), bytearray(data[-length:])
    starts = [0]
    for one in struct.unpack_from(f"<{count}I", trailer, 4 * count):
        starts.append(starts[-1] + one)
    struct.pack_into(f"<{count}I", trailer, 0, *(crc32c(body[start:end]) for start, end in pairwise(starts)))
    identity = slice(-block.FOOTER.size - block.IDENTITY.size, -block.FOOTER.size)
    trailer[identity] = bytes(block.encode(bytes(wanted.size), wanted))[identity]
    trailer[-4:] = crc32c(bytes(trailer[:-4])).to_bytes(4, "little")
    block.check(body + trailer, wanted)  # so only the key can tell
    return body + trailer
