"""The wire format between nodes: the only translator between protos/peer.proto and messages.py.

Rules:
- `_ROWS` lists the fields of each kind of frame, and their bounds. Both encoding and decoding check the bounds, so a node never
  sends a frame that its peer would refuse.
- Decoding is total: any bytes give a value or a WireError, and every length is checked against a limit before it is used.
- Append and AppendReply are sent for every entry, so they have fixed layouts, which cost far less CPU time than protobuf. They
  are recognized by their first byte, which is not a valid protobuf tag.

Pure. peer_connection.py decides who may send what when.
"""

from __future__ import annotations

import re
import struct
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, cast

from google.protobuf.message import DecodeError

from keelfs.base.names import NAME
from keelfs.protos import decoding
from keelfs.protos import peer_pb2 as pb
from keelfs.raft.consensus import messages as m
from keelfs.raft.errors import ReplicationError
from keelfs.raft.log.record import KINDS, PAYLOAD_MAX, LogEntry
from keelfs.raft.membership import ADDRESS_MAX

PROTOCOL: Final = 4
FRAME_BYTES_MAX: Final = PAYLOAD_MAX + (2 << 20)
STRANGER_BYTES_MAX: Final = 4096  # size limit of a frame during the handshake
ENTRIES_MAX: Final = 1 << 18  # in one Append
NUMBER_MAX: Final = (1 << 63) - 1
DIGEST_MAX: Final = 64
NONCE_SIZE: Final = 16
REASON_MAX: Final = 32
DETAIL_MAX: Final = 1024
GREETING_MAX: Final = 1024
PREFIX: Final = struct.Struct(">I")

_APPEND: Final = b"\x01"
_APPEND_REPLY: Final = b"\x02"
_APPEND_HEAD: Final = struct.Struct(">cQQQQQI")  # term, prev_index, prev_term, commit, round, number of entries
_ENTRY_HEAD: Final = struct.Struct(">QBI")  # term, kind, length of the payload that follows
_REPLY_HEAD: Final = struct.Struct(">cQ?QQQ")  # term, success, match, round, point; the digest follows

_UUID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.ASCII)


class WireError(ReplicationError):
    """These bytes are not a frame, or this value cannot be encoded. The text says why and contains none of the data."""


@dataclass(frozen=True, slots=True)
class Hello:
    """The first frame in each direction. It identifies the sender and its disk, and gives the end of its log."""

    cluster_id: str
    name: str
    incarnation: str
    start: int  # how many times a node has been started on this disk
    start_nonce: bytes
    term: int
    last_index: int  # the last durable entry of the sender's log
    last_term: int
    membership_index: int  # the index of the sender's newest membership, or 0 if it has none
    protocol: int = PROTOCOL
    state_format: int = 0  # the newest format that the sender's state machine supports
    peer: str = ""  # the sender's current addresses, as in Member; empty if unknown
    client: str = ""
    admin: str = ""
    machine: int = 0  # identifies the sender's machine; 0 if unknown
    greeting: bytes = b""  # see ClusterControl.greeting


@dataclass(frozen=True, slots=True)
class Welcome:
    """Accepts the peer's Hello. If two nodes have two connections, the one with the larger `serial` is kept."""

    serial: int


@dataclass(frozen=True, slots=True)
class PeerRefusal:
    """The sender's reason for closing the connection: a peer_admission.Reason, and a human-readable explanation."""

    reason: str
    detail: str


@dataclass(frozen=True, slots=True)
class Ping:
    """A liveness check. The Pong echoes `id`."""

    id: int


@dataclass(frozen=True, slots=True)
class Pong:
    id: int


Control = Hello | Welcome | PeerRefusal | Ping | Pong


class _Number(NamedTuple):
    minimum: int = 0
    maximum: int = NUMBER_MAX


class _Bytes(NamedTuple):
    minimum: int = 0
    maximum: int = DIGEST_MAX


class _Text(NamedTuple):
    maximum: int = 64
    pattern: re.Pattern[str] = re.compile(r".+", re.DOTALL)


class _Flag(NamedTuple):
    pass


_Bound = _Number | _Bytes | _Text | _Flag
_ANY: Final = _Number()
_POSITIVE: Final = _Number(minimum=1)
_FLAG: Final = _Flag()


class _Row(NamedTuple):
    """Describes one kind of frame.

    `term` has the bounds of the frame's term, or is None if it has no term. `fields` are in the same order as in the dataclass
    `value`.
    """

    value: type[Any]
    kind: str
    term: _Number | None
    fields: dict[str, _Bound]


#: Messages from a candidate or a leader have a positive term. Replies may come from a node that is still in term 0.
_ROWS: Final = (
    _Row(m.PreVote, "pre_vote", _POSITIVE, {"last_index": _ANY, "last_term": _ANY}),
    _Row(m.PreVoteReply, "pre_vote_reply", _ANY, {"granted": _FLAG}),
    _Row(m.Vote, "vote", _POSITIVE, {"last_index": _ANY, "last_term": _ANY, "transfer": _FLAG}),
    _Row(m.VoteReply, "vote_reply", _ANY, {"granted": _FLAG}),
    _Row(m.TimeoutNow, "timeout_now", _POSITIVE, {}),
    _Row(m.ReadIndex, "read_index", _ANY, {"id": _ANY}),
    _Row(m.ReadIndexReply, "read_index_reply", _ANY, {"id": _ANY, "index": _ANY}),
    _Row(
        m.ImageOffer,
        "image_offer",
        _POSITIVE,
        {"index": _POSITIVE, "index_term": _ANY, "size": _POSITIVE, "checksum": _Bytes(minimum=1)},
    ),
    _Row(m.ImagePull, "image_pull", _ANY, {"index": _POSITIVE, "index_term": _ANY, "offset": _ANY}),
    _Row(
        m.ImagePiece,
        "image_piece",
        _ANY,
        {"index": _POSITIVE, "index_term": _ANY, "offset": _ANY, "data": _Bytes(maximum=PAYLOAD_MAX)},
    ),
    _Row(m.DivergenceNotice, "diverged", _POSITIVE, {"index": _POSITIVE}),
    _Row(m.StateReport, "state_report", _POSITIVE, {"index": _POSITIVE, "digest": _Bytes(minimum=1)}),
    _Row(m.Probe, "probe", _ANY, {"id": _ANY, "strain": _ANY}),
    _Row(m.ProbeReply, "probe_reply", _ANY, {"id": _ANY}),
    _Row(
        Hello,
        "hello",
        None,
        {
            "cluster_id": _Text(pattern=_UUID),
            "name": _Text(pattern=NAME),
            "incarnation": _Text(pattern=_UUID),
            "start": _POSITIVE,
            "start_nonce": _Bytes(NONCE_SIZE, NONCE_SIZE),
            "term": _ANY,
            "last_index": _ANY,
            "last_term": _ANY,
            "membership_index": _ANY,
            "protocol": _Number(1, (1 << 32) - 1),
            "state_format": _Number(0, (1 << 32) - 1),
            **dict.fromkeys(("peer", "client", "admin"), _Text(ADDRESS_MAX, re.compile(r"[!-~]*"))),
            "machine": _Number(0, (1 << 64) - 1),
            "greeting": _Bytes(maximum=GREETING_MAX),
        },
    ),
    _Row(Welcome, "welcome", None, {"serial": _POSITIVE}),
    _Row(PeerRefusal, "refusal", None, {"reason": _Text(REASON_MAX), "detail": _Text(DETAIL_MAX)}),
    _Row(Ping, "ping", None, {"id": _ANY}),
    _Row(Pong, "pong", None, {"id": _ANY}),
)
_BY_VALUE: Final = {row.value: row for row in _ROWS}
_BY_KIND: Final = {row.kind: row for row in _ROWS}


# -- values to bytes -----------------------------------------------------------------------------------------------------


def encode(value: m.Message | Control) -> bytes:
    """Encode a frame, without its length prefix. Raises WireError for any value that `decode` would reject."""
    try:
        if type(value) is m.Append:
            data = _encode_append(value)
        elif type(value) is m.AppendReply:
            data = _encode_reply(value)
        else:
            data = _encode_row(value)
    except (TypeError, ValueError, struct.error) as error:
        raise WireError(f"{type(value).__name__}: {error}") from error
    if len(data) > FRAME_BYTES_MAX:
        raise WireError(f"{type(value).__name__}: a frame of {len(data)} bytes; the limit is {FRAME_BYTES_MAX}")
    return data


def framed(data: bytes) -> bytes:
    """The frame with its length prefix, ready to send."""
    return PREFIX.pack(len(data)) + data


def _encode_append(append: m.Append) -> bytes:
    _check_append(append)
    entries = append.entries
    parts = [
        _APPEND_HEAD.pack(_APPEND, append.term, append.prev_index, append.prev_term, append.commit, append.round, len(entries))
    ]
    for _, term, payload, kind in entries:
        parts += (_ENTRY_HEAD.pack(term, kind, len(payload)), payload)
    return b"".join(parts)


def _encode_reply(reply: m.AppendReply) -> bytes:
    _check_reply(reply)
    return _REPLY_HEAD.pack(_APPEND_REPLY, reply.term, reply.success, reply.match, reply.round, reply.point) + reply.digest


def _encode_row(value: Any) -> bytes:
    row = _BY_VALUE.get(type(value))
    if row is None:
        raise WireError(f"{type(value).__name__} is not a message")
    frame = pb.Frame()
    body = getattr(frame, row.kind)
    body.SetInParent()
    if row.term is not None:
        frame.term = _within(row, "term", row.term, value.term)
    for name, bound in row.fields.items():
        setattr(body, name, _within(row, name, bound, getattr(value, name)))
    return frame.SerializeToString()


# -- bytes to values -----------------------------------------------------------------------------------------------------


def decode(data: bytes) -> m.Message | Control:
    """Decode a frame without its length prefix. Raises WireError, and nothing else, for invalid bytes."""
    if len(data) > FRAME_BYTES_MAX:
        raise WireError(f"a frame of {len(data)} bytes; the limit is {FRAME_BYTES_MAX}")
    try:
        if data[:1] == _APPEND:
            return _decode_append(data)
        if data[:1] == _APPEND_REPLY:
            return _decode_reply(data)
        return _decode_row(decoding.decode(pb.Frame, data))
    except (DecodeError, struct.error, ValueError) as error:  # some protobuf versions raise ValueError for bad UTF-8
        raise WireError(f"invalid frame of {len(data)} bytes") from error


def _decode_row(frame: pb.Frame) -> m.Message | Control:
    kind = frame.WhichOneof("kind")
    if kind is None:
        raise WireError("a frame of a kind that this version does not know")
    row = _BY_KIND[kind]
    body = getattr(frame, kind)
    values = [_within(row, name, bound, getattr(body, name)) for name, bound in row.fields.items()]
    if row.term is None:
        if frame.term:
            raise WireError(f"{kind}: it has no term of its own")
        return cast("Control", row.value(*values))
    term = _within(row, "term", row.term, frame.term)
    return cast("m.Message", row.value(term, *values))


def _decode_append(data: bytes) -> m.Append:
    _, term, prev_index, prev_term, commit, round_, count = _APPEND_HEAD.unpack_from(data)
    if count > ENTRIES_MAX:
        raise WireError(f"append: {count} entries; the limit is {ENTRIES_MAX}")
    entries, end = [], _APPEND_HEAD.size
    for index in range(prev_index + 1, prev_index + 1 + count):
        entry_term, kind, length = _ENTRY_HEAD.unpack_from(data, end)
        end += _ENTRY_HEAD.size + length
        entries.append(LogEntry(index, entry_term, data[end - length : end], kind))
    if end != len(data):
        raise WireError(f"append: its entries cover {end} bytes of a frame of {len(data)}")
    append = m.Append(term, prev_index, prev_term, commit, round_, tuple(entries))
    _check_append(append)
    return append


def _decode_reply(data: bytes) -> m.AppendReply:
    _, term, success, match, round_, point = _REPLY_HEAD.unpack_from(data)
    reply = m.AppendReply(term, success, match, round_, point, data[_REPLY_HEAD.size :])
    _check_reply(reply)
    return reply


# -- bounds ----------------------------------------------------------------------------------------------------------------


def _within(row: _Row, name: str, bound: _Bound, value: Any) -> Any:
    """Return `value` if it is within `bound`, and raise WireError otherwise."""
    if type(bound) is _Number:
        if bound.minimum <= value <= bound.maximum:
            return value
    elif type(bound) is _Flag:
        if isinstance(value, bool):
            return value
    elif type(bound) is _Bytes:
        if bound.minimum <= len(value) <= bound.maximum:
            return value
    elif type(bound) is _Text and len(value) <= bound.maximum and bound.pattern.fullmatch(value):
        return value
    raise WireError(f"{row.kind}: {name} is missing or out of bounds")


def _check_append(append: m.Append) -> None:
    """Check that indexes are consecutive, terms never decrease or exceed the leader's, kinds are known, and payloads fit."""
    last, last_term = append.prev_index, append.prev_term or 1
    if len(append.entries) > ENTRIES_MAX:
        raise WireError(f"append: {len(append.entries)} entries; the limit is {ENTRIES_MAX}")
    for index, term, payload, kind in append.entries:
        if index != last + 1:
            raise WireError(f"append: entry {index} does not follow {last}")
        if not last_term <= term <= append.term or kind not in KINDS:
            raise WireError("append: an entry has an impossible term or an unknown kind")
        if len(payload) > PAYLOAD_MAX:
            raise WireError(f"append: an entry of more than {PAYLOAD_MAX} bytes")
        last, last_term = index, term
    # NUMBER_MAX is all ones, so the bitwise OR exceeds it exactly if one of the numbers does.
    if not append.term or append.term | last | last_term | append.commit | append.round > NUMBER_MAX:
        raise WireError("append: a term, an index or the round is out of bounds")


def _check_reply(reply: m.AppendReply) -> None:
    if reply.term | reply.match | reply.round | reply.point > NUMBER_MAX or len(reply.digest) > DIGEST_MAX:
        raise WireError("append_reply: a number or the digest is out of bounds")


# -- a stream of bytes to frames -------------------------------------------------------------------------------------------


class FrameSplitter:
    """Splits a byte stream into length-prefixed frames.

    It buffers only one incomplete frame, of at most `limit` bytes, and the data of the last `feed`.
    """

    def __init__(self, limit: int = STRANGER_BYTES_MAX) -> None:
        self.limit = limit  # the largest size of the next frame, in bytes
        self._buffer = bytearray()
        self._offset = 0  # where the next frame begins

    def feed(self, data: bytes) -> None:
        if self._offset:
            del self._buffer[: self._offset]
            self._offset = 0
        self._buffer += data

    def take(self) -> bytes | None:
        """Return the next complete frame, or None if there is none yet. Raises WireError if its length exceeds `limit`."""
        start = self._offset + PREFIX.size
        if start > len(self._buffer):
            return None
        (length,) = PREFIX.unpack_from(self._buffer, self._offset)
        if length > self.limit:
            raise WireError(f"a frame of {length} bytes is announced; the limit is {self.limit}")
        end = start + length
        if end > len(self._buffer):
            return None
        frame = bytes(memoryview(self._buffer)[start:end])
        self._offset = end
        if end == len(self._buffer):
            self._buffer.clear()  # free the memory now, because the frame may have been large
            self._offset = 0
        return frame
