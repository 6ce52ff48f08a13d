"""The framing of the session stream, for both ends: bytes in, frames out. No I/O and no protobuf decoding.

    stream  = MAGIC frame*          in either direction
    frame   = length message        length: 4 bytes, big-endian, of the message alone

The message is a ClientFrame or a ServerFrame of meta.proto. A frame of length 0 is a client's ping, or the server's reply to
it. See docs/internals/client-protocol.md for the protocol.

A length is validated before anything is allocated for it, and an incomplete frame only takes memory for the bytes received.
"""

from __future__ import annotations

from typing import Final

from keelfs.base.errors import FormatError

MAGIC: Final = b"KEELFS1\n"
PROTOCOL: Final = 2  # the version of the messages, which both ends state in Attach and Attached
LENGTH_BYTES: Final = 4
PING: Final = bytes(LENGTH_BYTES)
CLIENT_FRAME_BYTES_MAX: Final = 8 << 20
TOKEN_BYTES_MAX: Final = 16 << 10
SERVER_FRAME_BYTES_MAX: Final = 16 << 20


class NotOurs(FormatError):
    """The peer speaks a different protocol. `received` holds all bytes received from it."""

    def __init__(self, received: bytes) -> None:
        super().__init__(f"the first bytes are {received[: len(MAGIC)]!r}")
        self.received = received


class FrameTooLong(FormatError):
    """A frame's length exceeds the limit. The rest of the stream cannot be parsed."""


class Deframer:
    """Splits one direction of a stream into frames. It must not be used after it has raised an exception."""

    def __init__(self, frame_bytes_max: int) -> None:
        self._frame_bytes_max = frame_bytes_max
        self._has_magic = False
        self._buffer = bytearray()  # an incomplete frame or MAGIC
        self._needed_bytes = 0  # no frame is complete until the buffer has this many bytes

    @property
    def held_bytes(self) -> int:
        """The number of buffered bytes of an incomplete frame."""
        return len(self._buffer)

    def rest(self) -> bytes:
        """Return the bytes of the next frame that have arrived so far."""
        return bytes(self._buffer)

    def discard(self) -> None:
        """Free the incomplete frame. The rest of the stream can no longer be parsed."""
        self._buffer.clear()

    def feed(self, data: bytes) -> list[bytes]:
        """Add received bytes, and return the messages that are now complete. Raises NotOurs and FrameTooLong."""
        buffer = self._buffer
        if buffer:
            buffer += data
            if self._has_magic and len(buffer) < self._needed_bytes:
                return []
            data = bytes(buffer)
            buffer.clear()
        pos = 0
        if not self._has_magic:
            if not data.startswith(MAGIC):
                if not MAGIC.startswith(data):
                    raise NotOurs(data)
                buffer += data
                return []
            self._has_magic = True
            pos = len(MAGIC)
        messages: list[bytes] = []
        end = len(data)
        self._needed_bytes = LENGTH_BYTES
        while end - pos >= LENGTH_BYTES:
            size = int.from_bytes(data[pos : pos + LENGTH_BYTES], "big")
            if size > self._frame_bytes_max:
                raise FrameTooLong(f"a frame of {size} bytes; the limit is {self._frame_bytes_max}")
            stop = pos + LENGTH_BYTES + size
            if stop > end:
                self._needed_bytes = LENGTH_BYTES + size
                break
            messages.append(data[pos + LENGTH_BYTES : stop])
            pos = stop
        if pos < end:
            buffer += data[pos:]
        return messages


def framed(message: bytes) -> bytes:
    """Return `message` with its length prefix."""
    return len(message).to_bytes(LENGTH_BYTES, "big") + message
