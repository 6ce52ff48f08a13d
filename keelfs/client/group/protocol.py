"""The messages that members exchange after the handshake. A connection carries one request at a time.

A block travels as a *holding*: the object exactly as it is stored, followed by its hashes (objects/block.py). The block's
*owner* is the member that caches it. A *relay* is a member that passes the block on while receiving it (relay.py). Coroutines
raise MemberFailed.
"""

from __future__ import annotations

import asyncio
import enum
import struct
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from keelfs.base.buffers import Buffer
from keelfs.client.blocks.memory import BlockRef
from keelfs.client.blocks.url_source import FilePosition
from keelfs.client.group.channel import MemberChannel, MemberUnfit
from keelfs.client.group.relay import Transfer
from keelfs.objects import block
from keelfs.protos.group_limits import KEY_BYTES

#: A function that reads a range of bytes, given an offset and a length, like ObjectStore.get.
Get = Callable[[int, int], Buffer]

#: An answer up to this size is sent as one message, without using a thread. Two segments fit, with the usual trailer and
#: hashes.
SHORT_BYTES: Final = 144 << 10
#: Blocks up to this size are not worth a relay.
SMALL_BYTES: Final = 256 << 10
_STORED_MAX: Final = block.object_bytes_max(block.SEGMENT_BYTES)  # the largest stored size of one segment
#: Operation, slice, block, size, inode, offset, first segment, number of segments.
REQUEST: Final = struct.Struct("<BQIIQQHH")
#: The header of an answer's frame: the FrameKind, the total size of the answer's data, and the size of the data in this frame.
#: That data follows in the same message, or else as bulk data.
FRAME: Final = struct.Struct("<BII")


class MemberOp(enum.IntEnum):
    PING = 0
    FETCH = 1  # asks the owner to send the block, loading it if necessary, or to name a relay
    DIRECT = 2  # like FETCH, but never name a relay
    FRESH = 3  # like DIRECT, but fetch from the store again, because the cached copy is damaged
    RELAY = 4  # pass on the block that you are receiving
    COPY = 5  # send the block only if you have it
    HOLDS = 6
    WARM = 7  # get the block and keep it, because a user has asked for it
    EVICT = 8
    PUT = 9  # keep this block; if the answer is YES, DATA frames follow and get a second answer
    PREFETCH = 10  # like WARM, but evict no block that is in use


class FrameKind(enum.IntEnum):
    NO = 0
    YES = 1
    WAIT = 2  # still working
    DATA = 3  # NO may still follow, if the answer is not complete
    ELSEWHERE = 4  # the key of a relay follows


NO, YES, WAIT = (FRAME.pack(kind, 0, 0) for kind in (FrameKind.NO, FrameKind.YES, FrameKind.WAIT))


class BlockRequest(NamedTuple):
    """A request to a member.

    If `segments` is not 0, the answer contains only that many segments, starting at `first`, followed by the trailer and the
    hashes.
    """

    op: int
    ref: BlockRef
    place: FilePosition | None = None
    first: int = 0
    segments: int = 0

    @property
    def end_bytes(self) -> int:
        """The number of bytes at the end of an answer that suffice to include the trailer and the hashes."""
        return block.trailer_bytes_max(self.ref.size) + block.hashes_bytes(self.ref.size)

    @property
    def answer_bytes_max(self) -> int:
        if self.segments:
            return self.segments * _STORED_MAX + self.end_bytes
        return block.object_bytes_max(self.ref.size) + block.hashes_bytes(self.ref.size)

    @property
    def is_short(self) -> bool:
        return self.answer_bytes_max <= SHORT_BYTES

    def encode(self) -> bytes:
        return REQUEST.pack(self.op, *self.ref, *(self.place or (0, 0)), self.first, self.segments)


def decode(raw: memoryview) -> BlockRequest:
    """Decode a member's request. Raises MemberUnfit."""
    if len(raw) != REQUEST.size:
        raise MemberUnfit("it does not follow the protocol")
    op, slice_id, number, size, ino, offset, first, count = REQUEST.unpack(raw)
    return BlockRequest(op, BlockRef(slice_id, number, size), FilePosition(ino, offset) if ino else None, first, count)


def data_frame(total: int, length: int) -> bytes:
    return FRAME.pack(FrameKind.DATA, total, length)


def parts_for(request: BlockRequest, get: Get) -> list[Buffer]:
    """Return the parts of a holding that answer a request. Raises BlockCorrupt, and any error of `get`."""
    if not request.segments:
        return [get(0, request.answer_bytes_max)]
    size, length = request.ref.size, request.end_bytes
    end = get(-length, length)
    return [get(*block.locate(end[: -block.hashes_bytes(size)], size, request.first, request.segments)), end]


def getter(data: Buffer) -> Get:
    """Return a function that reads ranges of a holding in memory."""
    return lambda offset, length: memoryview(data)[offset:][:length]


async def send_data(channel: MemberChannel, parts: Sequence[Buffer]) -> None:
    """Send a whole answer."""
    total = sum(map(len, parts))
    if total <= SHORT_BYTES:
        await channel.send(data_frame(total, total), *parts)
        return
    for part in filter(len, parts):
        await send_part(channel, total, part)


async def send_part(channel: MemberChannel, total: int, part: Buffer) -> None:
    """Send the next bytes of an answer of `total` bytes."""
    await channel.send(data_frame(total, len(part)))
    await channel.send_bulk(part)


async def read_answer(channel: MemberChannel, into: Transfer | None) -> bool | bytes:
    """Read one answer. Return True for YES or complete data (stored in `into`), False for NO, or the key of a relay."""
    likely = FRAME.size + (into.limit if into is not None and into.limit <= SHORT_BYTES else KEY_BYTES)
    while len(message := await channel.receive(FRAME.size + SHORT_BYTES, likely)) >= FRAME.size:
        kind, total, length = FRAME.unpack_from(message)
        rest = message[FRAME.size :]
        if kind == FrameKind.DATA and into is not None:
            if rest and total == length == len(rest) and into.take(rest):
                return True
            if rest or (target := into.buffer_for(total, length)) is None:
                break
            await channel.receive_bulk(target, into.advance)
            if into.is_complete:
                return True
        elif kind == FrameKind.NO or (kind == FrameKind.YES and into is None):
            return bool(kind)
        elif kind == FrameKind.ELSEWHERE and into is not None and not into.filled and len(rest) == KEY_BYTES:
            return bytes(rest)
        elif kind == FrameKind.WAIT:
            await asyncio.sleep(0)  # yield to the event loop: thousands of WAIT frames may have arrived at once
        else:
            break
    raise MemberUnfit("it does not follow the protocol")
