"""What members say to each other: a handshake, then one request at a time (docs/internals/cache-group-protocol.md).

Objects travel exactly as they are stored, followed by their hashes (objects/block.py). All functions raise MemberFailed.
"""

from __future__ import annotations

import enum
import hmac
import secrets
import struct
from typing import Final, NamedTuple

from keelfs.client.blocks.memory import BlockRef
from keelfs.client.blocks.url_source import Place
from keelfs.client.group.channel import Channel, MemberFailed, MemberUnfit
from keelfs.client.group.membership import GroupMembership
from keelfs.client.group.placement import Member
from keelfs.client.group.relay import Transfer
from keelfs.objects import block
from keelfs.protos.group_limits import KEY_BYTES

MAGIC: Final = b"KEELGRP2"
#: Objects up to this size are not worth a relay, a thread or sendfile.
SMALL_BYTES: Final = 256 << 10
_STORED_MAX: Final = block.object_bytes_max(block.SEGMENT_BYTES)  # a bound for one segment
_NONCE_BYTES: Final = 16
_PROOF_BYTES: Final = 32
#: Operation, slice, block, size, inode, offset, first segment, number of segments.
REQUEST: Final = struct.Struct("<BQIIQQHH")
#: Kind, bytes of all DATA frames of the answer, bytes that follow in this frame.
FRAME: Final = struct.Struct("<BII")


class Op(enum.IntEnum):
    PING = 0
    FETCH = 1  # as its owner, get the block if necessary and send it, or name a relay
    DIRECT = 2  # the same without a relay
    FRESH = 3  # the same from the store, because your copy is damaged
    RELAY = 4  # pass on the block that you are receiving
    COPY = 5  # send the block only if you have it
    HOLDS = 6
    WARM = 7  # get the block and keep it
    EVICT = 8
    PUT = 9  # keep this block. After YES, DATA follows, and another answer


class Kind(enum.IntEnum):
    NO = 0
    YES = 1
    WAIT = 2  # still working
    DATA = 3  # NO may still follow, if the answer is not complete
    ELSEWHERE = 4  # the key of a relay follows


NO, YES, WAIT = (FRAME.pack(kind, 0, 0) for kind in (Kind.NO, Kind.YES, Kind.WAIT))


class Request(NamedTuple):
    """With `segments`, the answer holds only that many from `first` on, followed by the trailer and the hashes."""

    op: int
    ref: BlockRef
    place: Place | None = None
    first: int = 0
    segments: int = 0

    @property
    def end_bytes(self) -> int:
        """So many bytes at the end of an answer include the trailer and the hashes."""
        return block.trailer_bytes_max(self.ref.size) + block.hashes_bytes(self.ref.size)

    @property
    def answer_bytes_max(self) -> int:
        if self.segments:
            return self.segments * _STORED_MAX + self.end_bytes
        return block.object_bytes_max(self.ref.size) + block.hashes_bytes(self.ref.size)

    def encode(self) -> bytes:
        return REQUEST.pack(self.op, *self.ref, *(self.place or (0, 0)), self.first, self.segments)


def decode(raw: memoryview) -> Request:
    op, slice_id, number, size, ino, offset, first, count = REQUEST.unpack(raw)
    return Request(op, BlockRef(slice_id, number, size), Place(ino, offset) if ino else None, first, count)


def data_frame(total: int, length: int) -> bytes:
    return FRAME.pack(Kind.DATA, total, length)


async def read_answer(channel: Channel, into: Transfer | None) -> bool | bytes:
    """Read one answer: whether it is YES or complete data, or the key of a relay."""
    while True:
        kind, total, length = FRAME.unpack(await channel.receive(FRAME.size))
        if kind == Kind.DATA and into is not None and (room := into.room(total, length)) is not None:
            await channel.fill(room, into.advance)
            if into.is_complete:
                return True
        elif kind == Kind.NO or (kind == Kind.YES and into is None):
            return bool(kind)
        elif kind == Kind.ELSEWHERE and into is not None and not into.filled:
            return bytes(await channel.receive(KEY_BYTES))
        elif kind != Kind.WAIT:
            raise MemberUnfit("it does not follow the protocol")


async def greet(channel: Channel, membership: GroupMembership, member: Member) -> None:
    """The handshake of the side that connects."""
    hello = MAGIC + membership.key + secrets.token_bytes(_NONCE_BYTES)
    await channel.send(hello)
    answer = bytes(await channel.receive(_NONCE_BYTES + _PROOF_BYTES))
    said, secret = hello + member.key + answer[:_NONCE_BYTES], membership.secret_with(member)
    if secret is None or not hmac.compare_digest(answer[_NONCE_BYTES:], proof(secret, b"server", said)):
        raise MemberUnfit("it cannot prove that it is this member")
    await channel.send(proof(secret, b"client", said))


async def admit(channel: Channel, membership: GroupMembership) -> Member:
    """The handshake of the side that listens. Returns the member at the other end."""
    hello = bytes(await channel.receive(len(MAGIC) + KEY_BYTES + _NONCE_BYTES))
    key = hello[len(MAGIC) : -_NONCE_BYTES]
    member = await membership.find(key, channel.silence_s / 2) if hello.startswith(MAGIC) else None
    if member is None or (secret := membership.secret_with(member)) is None:
        raise MemberFailed("it is not a member")
    nonce = secrets.token_bytes(_NONCE_BYTES)
    said = hello + membership.key + nonce
    await channel.send(nonce, proof(secret, b"server", said))
    if not hmac.compare_digest(await channel.receive(_PROOF_BYTES), proof(secret, b"client", said)):
        raise MemberFailed("it cannot prove that it is this member")
    return member


def proof(secret: bytes, role: bytes, said: bytes) -> bytes:
    """Shows that one side knows the secret. `said`: the handshake so far, with both keys and both random numbers."""
    return hmac.digest(secret, role + said, "sha256")
