"""The client's end of a session stream, for mounts and for mirrors: one connection that sends and receives frames.

    data_received -> Deframer -> ServerFrame -> the receiver          in one call, no task and no wake-up per frame

Call `connect`, `attach` and `start`, in this order. Frames that arrive before `start` are buffered. When the stream ends, for
whatever reason, the receiver gets exactly one Disconnected. If `stays` is then true, the connection can be reused for another
`attach`. docs/internals/client-protocol.md describes the protocol.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from typing import TYPE_CHECKING, Any, Final, Protocol, cast

from google.protobuf.message import DecodeError

from keelfs.base import dialing
from keelfs.base.errors import FormatError
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.framing import MAGIC, PING, SERVER_FRAME_BYTES_MAX, Deframer, FrameTooLong, NotOurs, framed

if TYPE_CHECKING:
    import ssl

NODE_URI: Final = "keelfs:node:"
_WRITE_HIGH_BYTES: Final = 4 << 20
_LEAVE_S: Final = 1.0
#: TCP keepalive for standby connections. It keeps firewalls from dropping them, and detects a node that has lost power.
_KEEPALIVE: Final = (
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 30),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 10),
    (socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 3),
)


class NotANode(FormatError):
    """The server's certificate was issued by the cluster's CA, but not to a node."""


class Disconnected(Exception):
    """A stream has ended, or could not be opened.

    `end` is the server's final frame. If there was none, `cause` is the error that broke the stream. If both are None, the
    server closed the connection.
    """

    def __init__(self, end: pb.End | None = None, cause: Exception | None = None) -> None:
        super().__init__(f"{end.detail} ({end.reason})" if end is not None else str(cause or "the connection was closed"))
        self.end = end
        self.cause = cause


class Receiver(Protocol):
    """Receives the events of a stream."""

    def frame(self, frame: pb.ServerFrame) -> None: ...

    def writable(self) -> None:
        """Called when `ClientStream.writable` is true again."""

    def ended(self, ended: Disconnected) -> None:
        """Called once, as the last event."""


class ClientStream(asyncio.Protocol):
    """One connection to a node's client port."""

    def __init__(self) -> None:
        loop = asyncio.get_running_loop()
        self.writable = True
        self.received = 0  # frames so far, including the server's answers to pings
        self._deframer = Deframer(SERVER_FRAME_BYTES_MAX)
        self._transport: asyncio.Transport  # set by `connection_made`
        self._receiver: Receiver | None = None
        self._buffered_frames: list[pb.ServerFrame] = []
        self._ended: Disconnected | None = None
        self._attached: asyncio.Future[pb.Attached] = loop.create_future()
        self._closed: asyncio.Future[None] = loop.create_future()

    @classmethod
    async def connect(cls, host: str, port: int, tls: ssl.SSLContext | None) -> ClientStream:
        """Connect to a node, at any of its host's addresses. Raises Disconnected, TimeoutError."""
        try:
            return await dialing.reach(host, port, lambda dial: cls.open(dial, tls))
        except socket.gaierror as error:
            raise Disconnected(cause=error) from None

    @classmethod
    async def open(cls, dial: dialing.Dial, tls: ssl.SSLContext | None) -> ClientStream:
        """Make one connection, as an attempt of `dialing.reach`. Raises Disconnected, TimeoutError."""
        try:
            transport, stream = await dial.connect(cls, tls)
        except TimeoutError:
            raise
        except OSError as error:  # includes ssl.SSLError
            raise Disconnected(cause=error) from None
        # The cluster's CA also signs client certificates, so a valid chain alone does not prove that the peer is a node.
        if tls is not None and not names_a_node(transport.get_extra_info("peercert")):
            stream.abort()
            raise Disconnected(cause=NotANode("its certificate belongs to the cluster, but not to a node"))
        return stream

    @property
    def stays(self) -> bool:
        """Whether the stream has ended, and the node waits for another attach on this connection."""
        end = self._ended.end if self._ended is not None else None
        return end is not None and end.stays and not self._closed.done()

    async def attach(self, attach: pb.Attach) -> pb.Attached:
        """Open or resume a session. Raises Disconnected."""
        if self.stays:
            self._receiver, self._buffered_frames, self._ended = None, [], None
            self._attached = asyncio.get_running_loop().create_future()
        try:
            self.write(pb.ClientFrame(attach=attach).SerializeToString())
            return await self._attached
        except BaseException:
            self.abort()
            raise

    async def stand_by(self, request: pb.Standby) -> None:
        """Have the node keep a new connection open for a later `attach`. Raises Disconnected."""
        try:
            with contextlib.suppress(OSError):
                if (sock := self._transport.get_extra_info("socket")) is not None:
                    for option in _KEEPALIVE:
                        sock.setsockopt(*option)
            self.write(pb.ClientFrame(standby=request).SerializeToString())
            await asyncio.wait([self._attached])
            if not self.stays:
                raise self._ended or Disconnected()
        except BaseException:
            self.abort()
            raise

    def start(self, receiver: Receiver) -> None:
        """Deliver all events to `receiver` from now on, starting with those that have already arrived."""
        self._receiver = receiver
        frames, self._buffered_frames = self._buffered_frames, []
        for frame in frames:
            receiver.frame(frame)
        if self._ended is not None:
            receiver.ended(self._ended)

    def write(self, frame: bytes) -> None:
        """Send a frame. It is always accepted, but callers should wait while `writable` is false."""
        if self._ended is None:
            self._transport.write(framed(frame))

    def ping(self) -> None:
        """Send a ping, which the server answers."""
        if self._ended is None:
            self._transport.write(PING)

    def mute(self) -> None:
        """Deliver no more events."""
        self._receiver = None

    def abort(self) -> None:
        """End the stream without notifying the server or the receiver."""
        self._receiver = None
        self._finish(Disconnected())
        self._transport.abort()

    async def leave(self) -> None:
        """Tell the node that the client has dropped its caches, and close the connection."""
        self.write(pb.ClientFrame(leaving=True).SerializeToString())
        # Wait for the node to close the connection, because aborting it now could drop the frame.
        await asyncio.wait([self._closed], timeout=_LEAVE_S)
        await self.close()

    async def close(self) -> None:
        """Abort the stream and wait until the connection is closed."""
        self.abort()
        await asyncio.shield(self._closed)  # a cancelled caller must not cancel the future for other waiters

    # asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._transport.set_write_buffer_limits(_WRITE_HIGH_BYTES)
        self._transport.write(MAGIC)

    def data_received(self, data: bytes) -> None:
        if self._ended is not None:
            return
        try:
            for raw in self._deframer.feed(data):
                self.received += 1
                if raw:
                    self._handle_frame(pb.ServerFrame.FromString(raw))
        except (NotOurs, FrameTooLong, DecodeError) as error:
            self._finish(Disconnected(cause=error))

    def pause_writing(self) -> None:
        self.writable = False

    def resume_writing(self) -> None:
        self.writable = True
        if self._receiver is not None:
            self._receiver.writable()

    def connection_lost(self, exc: Exception | None) -> None:
        self._closed.set_result(None)
        self._finish(Disconnected(cause=exc))

    def _handle_frame(self, frame: pb.ServerFrame) -> None:
        if self._ended is not None:
            return
        if frame.HasField("end"):
            self._finish(Disconnected(frame.end))
        elif not self._attached.done():
            self._attached.set_result(frame.attached)
        elif self._receiver is not None:
            self._receiver.frame(frame)
        else:
            self._buffered_frames.append(frame)

    def _finish(self, ended: Disconnected) -> None:
        if self._ended is not None:
            return
        self._ended = ended
        if not self.stays:
            self._transport.abort()
        if not self._attached.done():
            self._attached.set_exception(ended)
            self._attached.exception()  # mark it as retrieved, or asyncio logs it when there is no waiter
        if self._receiver is not None:
            self._receiver.ended(ended)


def names_a_node(certificate: dict[str, Any] | None) -> bool:
    """Return whether a certificate, as returned by ssl's `getpeercert`, identifies a node."""
    names = (certificate or {}).get("subjectAltName", ())
    return any(kind == "URI" and str(value).startswith(NODE_URI) for kind, value in names)
