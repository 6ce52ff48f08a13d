"""The file of a dump, for those who write and those who read one: messages of dump.proto in checked frames. No files here.

    file    = MAGIC version:u32 frame*
    frame   = kind:u8 length:u32 crc:u32 body

Numbers are big-endian. `length` is that of the body, a zlib stream (RFC 1950) that holds one message: first a HEADER, then any
number of BATCHes, and an END last. `crc` is the CRC-32 of the body, begun with the crc of the frame before (0 for the first):
so a frame that is missing, doubled or moved is noticed like a flipped bit. What has no END was cut.

A reader holds one frame at a time. Sizes are judged before anything is allocated for them.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from keelfs.base.errors import FormatError

MAGIC: Final = b"KEELDUMP"
VERSION: Final = 2
HEADER: Final = 1
BATCH: Final = 2
END: Final = 3

#: Of a message: a file's 64 MiB in as many pieces as there may be, with all that goes with them. Servers take no more at once.
MESSAGE_BYTES_MAX: Final = 12 << 20

_LEVEL: Final = 1  # of zlib: higher ones cost three times as much for a tenth less
_START: Final = struct.Struct(">8sI")
_HEAD: Final = struct.Struct(">BII")


class DumpDamaged(FormatError):
    """Not what was written. The text says what is wrong and where."""


class Frame(NamedTuple):
    """`message`: serialized, of the type that `kind` says."""

    kind: int
    message: bytes


class FrameWriter:
    """Makes the bytes of one file, in order."""

    def __init__(self) -> None:
        self._crc = 0

    def start(self) -> bytes:
        return _START.pack(MAGIC, VERSION)

    def frame(self, kind: int, message: bytes) -> bytes:
        """Raises ValueError for a message that no reader would take."""
        if len(message) > MESSAGE_BYTES_MAX:
            raise ValueError(f"a message of {len(message)} bytes; the limit is {MESSAGE_BYTES_MAX}")
        body = zlib.compress(message, _LEVEL)
        self._crc = zlib.crc32(body, self._crc)
        return _HEAD.pack(kind, len(body), self._crc) + body


def frames(read: Callable[[int], bytes]) -> Iterator[Frame]:
    """Every frame, the END last. `read(n)` gives n bytes, fewer only at the end. Raises DumpDamaged."""
    start = read(_START.size)
    if len(start) < _START.size or not start.startswith(MAGIC):
        raise DumpDamaged("it is no dump of a KeelFS volume")
    version = _START.unpack(start)[1]
    if version != VERSION:
        raise DumpDamaged(f"it has version {version}, and this program knows {VERSION}")
    at, crc, kind = _START.size, 0, 0
    while kind != END:
        head = read(_HEAD.size)
        if len(head) < _HEAD.size:
            raise DumpDamaged(f"it was cut: it ends at byte {at + len(head)}, in the middle")
        before, (kind, length, wanted) = kind, _HEAD.unpack(head)
        if (kind == HEADER) != (before == 0) or kind not in (HEADER, BATCH, END) or length > MESSAGE_BYTES_MAX + (64 << 10):
            raise DumpDamaged(f"at byte {at} there is no frame")
        body = read(length)
        if len(body) < length:
            raise DumpDamaged(f"it was cut: it ends at byte {at + len(head) + len(body)}, in the middle")
        crc = zlib.crc32(body, crc)
        if crc != wanted:
            raise DumpDamaged(f"the frame at byte {at} is not what was written there")
        yield Frame(kind, _inflated(body, at))
        at += len(head) + length
    if read(1):
        raise DumpDamaged(f"it goes on after its end, at byte {at}")


def _inflated(body: bytes, at: int) -> bytes:
    stream = zlib.decompressobj()
    try:
        message = stream.decompress(body, MESSAGE_BYTES_MAX + 1)
    except zlib.error as error:
        raise DumpDamaged(f"the frame at byte {at} cannot be decompressed: {error}") from error
    if len(message) > MESSAGE_BYTES_MAX or not stream.eof or stream.unused_data:
        raise DumpDamaged(f"the frame at byte {at} holds no single message of at most {MESSAGE_BYTES_MAX} bytes")
    return message
