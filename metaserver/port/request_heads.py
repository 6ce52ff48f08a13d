"""Parses the request headers (*heads*) of an HTTP/2 connection, and forwards only those that cannot crash gRPC for Python.

A path that is not UTF-8 stops the whole server of grpc.aio. The headers of a gRPC request are printable ASCII, except for the
values of binary metadata, whose names end in `-bin`. Anything else does not come from a gRPC library, and the connection is
closed.

gRPC buffers a whole request before the gate (admin/gate.py) can authorize it. So the bytes of unfinished requests are counted
here, which lets the port limit them.
"""

from __future__ import annotations

import re
from typing import Final
from urllib.parse import quote

from hpack import Decoder, Encoder, HPACKError

from keelfs.metaserver.errors import AdminError, MetaserverError
from keelfs.protos.framing import TOKEN_BYTES_MAX

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
SETTINGS: Final = b"\0\0\0\4\0\0\0\0\0"  # an empty frame, which a server sends first
HEAD_BYTES_MAX: Final = 64 << 10
#: How many bytes a client without a certificate may send up to the end of its first head.
FIRST_BYTES_MAX: Final = TOKEN_BYTES_MAX + (4 << 10)
# The limit on frames per head. It is needed because a head is rescanned whenever more of it arrives.
_FRAMES_MAX: Final = 64

# RFC 9113, section 6
_DATA: Final = 0
_HEADERS: Final = 1
_RST_STREAM: Final = 3
_SETTINGS: Final = 4
_GOAWAY: Final = 7
_CONTINUATION: Final = 9
_END_STREAM: Final = 0x1
_END_HEADERS: Final = 0x4
_PADDED: Final = 0x8
_PRIORITY: Final = 0x20
_FRAME_HEADER: Final = 9
_MAX_CONCURRENT_STREAMS: Final = b"\0\3"
# Characters that are not percent-encoded in a status message, because Node.js would not decode most of them.
_UNQUOTED: Final = " #$&+,/:;=?@"
_NOT_PRINTABLE: Final = re.compile(rb"[^ -~]")


class BadHead(MetaserverError):
    """The connection must be closed. The message says what was sent."""


class NotHttp2(BadHead):
    """The connection does not begin like HTTP/2."""


class RequestHeads:
    """Filters the request heads of one connection. `begun` is set once a complete head has been accepted."""

    def __init__(self) -> None:
        self.begun = False
        self.authorization: str | None = None  # the `authorization` header of the first request
        self._decoder = Decoder(HEAD_BYTES_MAX)
        self._held = b""  # an incomplete frame header, or an incomplete head
        self._ahead = 0  # remaining bytes of the current frame, which need no inspection
        self._greeted = False
        self.unfinished_bytes = 0
        self._unfinished: dict[bytes, int] = {}  # by stream
        self._arriving = 0  # bytes of a request whose last frame has only partly arrived
        self._reply_held, self._reply_ahead = b"", 0  # the same as `_held` and `_ahead`, for gRPC's frames

    def feed(self, data: bytes) -> bytes:
        """Process received data, and return the part that may be forwarded. Raises BadHead."""
        # Frames without a head pass as they arrive, so large messages are never buffered here. A head is held back until it is
        # whole, because gRPC must not see any part of a bad one.
        if len(data) < self._ahead:
            self._ahead -= len(data)
            return data
        self.unfinished_bytes -= self._arriving
        self._arriving = 0
        data, offset = self._held + data, self._ahead
        if not self._greeted:
            if not PREFACE.startswith(data[: len(PREFACE)]):
                raise NotHttp2("it does not speak HTTP/2, which gRPC needs")
            if len(data) < len(PREFACE):
                self._held = data
                return b""
            self._greeted, offset = True, len(PREFACE)
        while (end := self._end(data, offset)) is not None:
            self._count(data[offset : offset + _FRAME_HEADER], end - offset, is_whole=end <= len(data))
            offset = end
        self._ahead = max(offset - len(data), 0)
        self._held = data[offset:]
        if len(self._held) > HEAD_BYTES_MAX:
            raise BadHead(f"the head of a request is longer than {HEAD_BYTES_MAX} bytes")
        return data[:offset]

    def note_replies(self, data: bytes) -> None:
        """Scan gRPC's output for stream resets, and stop counting those requests as unfinished.

        gRPC resets a call that ends before its request has fully arrived, and the client then never sends the rest.
        """
        data, offset = self._reply_held + data, self._reply_ahead
        while len(data) - offset >= _FRAME_HEADER:
            if data[offset + 3] == _RST_STREAM:
                self.unfinished_bytes -= self._unfinished.pop(data[offset + 5 : offset + _FRAME_HEADER], 0)
            offset += _FRAME_HEADER + int.from_bytes(data[offset : offset + 3], "big")
        self._reply_held, self._reply_ahead = data[offset:], max(offset - len(data), 0)

    def _count(self, header: bytes, size: int, *, is_whole: bool) -> None:
        """Add a frame's size to `unfinished_bytes`. A request stops counting once its last frame has fully arrived."""
        kind, stream = header[3], bytes([header[5] & 0x7F]) + header[6:]
        if kind == _HEADERS or (kind == _DATA and stream in self._unfinished):  # gRPC discards other data
            size = HEAD_BYTES_MAX if kind == _HEADERS else size  # a short head can decode to this much
            self._unfinished[stream] = self._unfinished.get(stream, 0) + size
            self.unfinished_bytes += size
        if kind == _RST_STREAM or (kind in (_DATA, _HEADERS) and header[4] & _END_STREAM):
            finished = self._unfinished.pop(stream, 0)
            if is_whole:
                self.unfinished_bytes -= finished
            else:
                self._arriving = finished

    def _end(self, data: bytes, offset: int) -> int | None:
        """Return the end of the frame at `offset`, or of all its frames if it starts a head. None if more data is needed."""
        block, kind = b"", _HEADERS
        for _ in range(_FRAMES_MAX):
            if len(data) - offset < _FRAME_HEADER:
                return None
            end = offset + _FRAME_HEADER + int.from_bytes(data[offset : offset + 3], "big")
            flags = data[offset + 4]
            if data[offset + 3] != kind:
                if kind == _CONTINUATION:
                    raise BadHead("the head of a request is interrupted")
                return end
            if len(data) < end:
                return None
            block += _fragment(data[offset + _FRAME_HEADER : end], flags if kind == _HEADERS else 0)
            offset, kind = end, _CONTINUATION
            if flags & _END_HEADERS:
                self._check(block)
                return offset
        raise BadHead(f"the head of a request has more than {_FRAMES_MAX} frames")

    def _check(self, block: bytes) -> None:
        """Decode and check a request's head. HPACK keeps a table across heads, so decode each exactly once, in order."""
        try:
            head = self._decoder.decode(block, raw=True)
        except HPACKError as error:  # report only the type, because the error's text may quote a token
            raise BadHead(f"the head of a request cannot be read: {type(error).__name__}") from error
        for name, value in head:
            if _NOT_PRINTABLE.search(name) or (_NOT_PRINTABLE.search(value) and not name.endswith(b"-bin")):
                raise BadHead(f"the head of a request holds {bytes(name[:40])!r}, whose name or value is not ASCII text")
            if name == b"authorization" and not self.begun:
                self.authorization = bytes(value).decode()
        self.begun = True


class FirstHead(RequestHeads):
    """Reads a connection only up to the end of its first head, so that an unknown client causes little work."""

    def __init__(self) -> None:
        super().__init__()
        self._bytes_left = FIRST_BYTES_MAX
        self._stream = bytes(4)

    def read(self, data: bytes) -> bool:
        """Process received data, and return whether the head is complete. Raises BadHead."""
        self.feed(data[: self._bytes_left])
        self._bytes_left -= len(data)
        if not self.begun and self._bytes_left <= 0:
            raise BadHead(f"it has shown neither a certificate nor, within {FIRST_BYTES_MAX} bytes, a token")
        return self.begun

    def _end(self, data: bytes, offset: int) -> int | None:
        if self.begun:
            return None
        self._stream = data[offset + 5 : offset + _FRAME_HEADER]
        return super()._end(data, offset)

    def refusal(self, code: int, error: AdminError) -> bytes:
        """The frames that fail the first call with a gRPC status, and send later calls to a new connection."""
        head: dict[bytes | str, bytes | str] = {":status": "200", "content-type": "application/grpc", "grpc-status": str(code)}
        head |= {"grpc-message": quote(str(error)[:1000], _UNQUOTED, errors="replace")}
        head |= {"keelfs-errno": str(error.errno), "keelfs-reason": error.reason}
        trailers = _frame(_HEADERS, _END_HEADERS | _END_STREAM, self._stream, Encoder().encode(head, huffman=False))
        return SETTINGS + _frame(_GOAWAY, 0, bytes(4), self._stream + bytes(4)) + trailers


def limit_streams(first: bytes, count: int) -> bytes:
    """Add a limit of concurrent calls to the settings in a server's first data. Other data is returned unchanged."""
    end = _FRAME_HEADER + int.from_bytes(first[:3], "big")
    if len(first) < end or first[3] != _SETTINGS:
        return first
    settings = first[_FRAME_HEADER:end] + _MAX_CONCURRENT_STREAMS + count.to_bytes(4, "big")
    return _frame(_SETTINGS, 0, bytes(4), settings) + first[end:]


def _frame(kind: int, flags: int, stream: bytes, payload: bytes) -> bytes:
    return len(payload).to_bytes(3, "big") + bytes((kind, flags)) + stream + payload


def _fragment(payload: bytes, flags: int) -> bytes:
    """The frame's fragment of the header block, without padding and priority."""
    padding, start = 0, 0
    if flags & _PADDED and payload:
        padding, start = payload[0], 1
    if flags & _PRIORITY:
        start += 5
    return payload[start : max(len(payload) - padding, start)]
