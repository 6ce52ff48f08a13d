"""One connection to another node: TLS, frames, the handshake, and its end (docs/internals/peer-protocol.md).

    SECURING -> GREETING -> WELCOMING -> OPEN -> CLOSED
        \\___________\\___________\\_________\\-> LINGERING -^

- SECURING: TLS, where there is any. GREETING: our Hello is out, theirs is awaited. WELCOMING: theirs is accepted, their Welcome
  is awaited. OPEN: messages pass. LINGERING: we have said why we end it, and wait a moment so that they can read it: a socket
  closed with unread data in it takes its last words along.
- Whatever arrives before OPEN is at most 4 KiB long, and OPEN must be reached within the handshake's time.
- What is sent leaves at once, in order: the caller may block in a sync of its log right after it. What the network does not
  take waits in the transport, up to a limit beyond which the connection ends: consensus sends again what matters.
- The owner is told of everything; after `lost`, of nothing more. It is not called from inside `send`.

It does not know who is a member, nor about other connections.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import socket
import ssl
import struct
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Protocol, cast

from keelfs.raft.api import LinkCounts
from keelfs.raft.consensus.messages import Message
from keelfs.raft.peer.peer_admission import Reason
from keelfs.raft.peer.peer_wire import (
    FRAME_BYTES_MAX,
    Control,
    FrameSplitter,
    Hello,
    PeerRefusal,
    Ping,
    Pong,
    Welcome,
    WireError,
    decode,
    encode,
    framed,
)
from keelfs.raft.peer.tls_session import TlsFailed, TlsSession
from keelfs.tls.verified import Verified

LINGER_BYTES_MAX: Final = 64 << 10
_TCP_INFO: Final = struct.Struct("68xI28xI52xI56xI")  # tcpi_rtt, tcpi_total_retrans, tcpi_data_segs_out, tcpi_dsack_dups


class ConnectionState(enum.Enum):
    SECURING = "securing"
    GREETING = "greeting"
    WELCOMING = "welcoming"
    OPEN = "open"
    LINGERING = "lingering"
    CLOSED = "closed"


@dataclass(frozen=True, slots=True)
class ConnectionLimits:
    queue_bytes_max: int = 64 << 20  # what waits to be sent
    handshake_s: float = 5.0
    linger_s: float = 1.0


class ConnectionOwner(Protocol):
    """The interface that a connection needs from its owner (peer_transport.py)."""

    def made(self, connection: PeerConnection) -> None:
        """Called when the socket is connected."""

    def hello(self) -> Hello:
        """This node's current Hello."""

    def judge(self, connection: PeerConnection, hello: Hello) -> PeerRefusal | None:
        """Whether that node may connect: None accepts it, and the connection then has a `hello`."""

    def next_serial(self) -> int:
        """A number larger than all before."""

    def opened(self, connection: PeerConnection) -> None:
        """Called when the connection is ready for messages."""

    def message(self, connection: PeerConnection, message: Message) -> None: ...

    def drained(self) -> None:
        """Called when all messages of one read from a socket have been passed on."""

    def refused(self, connection: PeerConnection, refusal: PeerRefusal) -> None:
        """Called when the other side has refused this node."""

    def lost(self, connection: PeerConnection) -> None:
        """Called exactly once for every connection that was made, when it has ended; `why` has the reason."""


class PeerConnection(asyncio.Protocol):
    """Serves one socket. `dialed` is the node that we called, None for an incoming connection."""

    def __init__(
        self,
        owner: ConnectionOwner,
        *,
        name: str,
        dialed: str | None,
        context: ssl.SSLContext | None,
        limits: ConnectionLimits,
        clock: Callable[[], float],
    ) -> None:
        self.state = ConnectionState.SECURING
        self.dialed = dialed
        self.proven: str | None = None  # the node in the verified certificate
        self.certificate: Verified | None = None
        self.hello: Hello | None = None  # theirs, once accepted
        self.serial = 0  # assigned by the node with the lower name
        self.why = "the other side closed it"
        self.faulted = False  # it ended because of an error of the other side
        self.address = "?"
        self.last_contact_at = clock()
        self.pinged_at = clock()
        self._owner = owner
        self._name = name
        self._limits = limits
        self._clock = clock
        self._tls = TlsSession(context, server_side=dialed is None) if context is not None else None
        self._splitter = FrameSplitter()
        self._transport: asyncio.Transport | None = None
        self._deadline: asyncio.TimerHandle | None = None
        self._unread = 0  # bytes taken while lingering
        self._deaf = False  # the stream can no longer be understood

    @property
    def peer(self) -> str | None:
        """The other node's name, as far as it is known: accepted, proven, or dialed."""
        return self.hello.name if self.hello is not None else self.proven or self.dialed

    # -- what the owner does -----------------------------------------------------------------------------------------------

    def send(self, data: bytes) -> bool:
        """Send a frame made by `encode`. False when it was dropped: not open, or the queue is full, which ends the
        connection.
        """
        transport = self._transport
        if self.state is not ConnectionState.OPEN or transport is None or transport.is_closing():
            return False
        if transport.get_write_buffer_size() + len(data) > self._limits.queue_bytes_max:
            self.abort(f"{transport.get_write_buffer_size()} bytes wait to be sent and are not taken")
            return False
        return self._write(data)

    def counts(self) -> LinkCounts | None:
        """TCP's counters; None if the connection is closing, or if the kernel lacks them."""
        if self._transport is None or self._transport.is_closing():
            return None
        try:
            info = self._transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            return LinkCounts(*_TCP_INFO.unpack(info))
        except (OSError, struct.error):
            return None

    def ping(self, number: int) -> None:
        self.pinged_at = self._clock()
        self.send(encode(Ping(number)))

    def abort(self, why: str) -> None:
        """End the connection at once and drop queued data."""
        if self.state is not ConnectionState.CLOSED:
            self.state, self.why = ConnectionState.CLOSED, why
        if self._transport is not None:
            self._transport.abort()

    def close(self, why: str) -> None:
        """Send queued data, then end the connection; waits only a moment."""
        if self.state is not ConnectionState.CLOSED:
            self.state, self.why = ConnectionState.CLOSED, why
        self._half_close()

    # -- asyncio.Protocol --------------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = made = cast("asyncio.Transport", transport)
        made.set_write_buffer_limits(0)  # uvloop keeps smaller amounts until the end of the turn, after this node's own sync
        if self.state is ConnectionState.CLOSED:  # it was closed while it was being made
            self._owner.made(self)
            self._transport.abort()
            return
        self.address = _address_of(self._transport)
        line = self._transport.get_extra_info("socket")
        with contextlib.suppress(OSError):
            line.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._set_deadline(self._limits.handshake_s, self._too_slow)
        self.last_contact_at = self._clock()
        self._owner.made(self)
        if self._transport.is_closing():
            return
        if self._tls is None:
            self._greet()
        elif self.dialed is not None:
            self._tls.start()
            self._flush_tls()

    def data_received(self, data: bytes) -> None:
        self.last_contact_at = self._clock()
        if self.state is ConnectionState.CLOSED:
            return
        if self.state is ConnectionState.LINGERING:
            self._unread += len(data)
            if self._unread > LINGER_BYTES_MAX:
                self.abort(self.why)
            if self._deaf:
                return
        try:
            self._receive(data)
        except TlsFailed as failed:
            self._flush_tls()
            self._linger(str(failed), deaf=True)
        except WireError as error:
            self.refuse(PeerRefusal(Reason.PROTOCOL, str(error)), deaf=True)
        self._owner.drained()

    def eof_received(self) -> None:
        """Let asyncio send what is queued and close the connection, as it does by default."""

    def connection_lost(self, exc: Exception | None) -> None:
        if self._transport is None:
            return  # the owner knows already, or never knew it
        self._transport = None
        self._cancel_deadline()
        if exc is not None and self.state not in (ConnectionState.CLOSED, ConnectionState.LINGERING):
            self.why = f"the connection broke: {exc}"
        self.state = ConnectionState.CLOSED
        self._owner.lost(self)

    # -- receiving ---------------------------------------------------------------------------------------------------------

    def _receive(self, data: bytes) -> None:
        if self._tls is not None:
            data = self._tls.receive(data)
            self._flush_tls()
            if self.state is ConnectionState.SECURING and self._tls.established and not self._prove():
                return
        if data:
            splitter = self._splitter
            splitter.feed(data)
            while self.state is not ConnectionState.CLOSED and not self._deaf and (raw := splitter.take()) is not None:
                self._frame(decode(raw))
        if self._tls is not None and self._tls.ended:
            self.close(self.why)  # it may wait for us before it closes

    def _prove(self) -> bool:
        """Check the identity in the certificate once TLS is established, and greet the peer. False if it is refused."""
        assert self._tls is not None
        who = self._tls.principal()
        if who is None or who.kind != "node":
            text = f"its certificate is that of {who}, not of a node" if who else "its certificate names no node of a cluster"
            self.refuse(PeerRefusal(Reason.CERTIFICATE, text), deaf=True)
            return False
        self.proven, self.certificate = who.name, self._tls.certificate()
        self._greet()
        return True

    def _greet(self) -> None:
        self.state = ConnectionState.GREETING
        self._write(encode(self._owner.hello()))

    def _frame(self, frame: Message | Control) -> None:
        if isinstance(frame, PeerRefusal):
            self._on_refusal(frame)
        elif self.state is ConnectionState.OPEN:
            if isinstance(frame, Ping):
                self.send(encode(Pong(frame.id)))
            elif isinstance(frame, (Hello, Welcome)):
                raise WireError("a second handshake on one connection")
            elif not isinstance(frame, Pong):
                self._owner.message(self, frame)
        elif self.state is ConnectionState.GREETING and isinstance(frame, Hello):
            self._on_hello(frame)
        elif self.state is ConnectionState.WELCOMING and isinstance(frame, Welcome):
            self._on_welcome(frame)
        elif self.state is not ConnectionState.LINGERING:
            raise WireError(f"{type(frame).__name__} in the middle of the handshake")

    def _on_hello(self, hello: Hello) -> None:
        refusal = self._owner.judge(self, hello)
        if refusal is not None:
            self.refuse(refusal)
            return
        self.hello = hello
        self.state = ConnectionState.WELCOMING
        if hello.name < self._name:
            self._write(encode(Welcome(self._owner.next_serial())))

    def _on_welcome(self, welcome: Welcome) -> None:
        assert self.hello is not None
        if self.hello.name < self._name:
            self.serial = welcome.serial
        else:
            self.serial = self._owner.next_serial()
            self._write(encode(Welcome(self.serial)))
        self._open()

    def _open(self) -> None:
        self._cancel_deadline()
        self.state = ConnectionState.OPEN
        self._splitter.limit = FRAME_BYTES_MAX
        self._owner.opened(self)

    def _on_refusal(self, refusal: PeerRefusal) -> None:
        """Close the connection and report the other side's refusal. When both refuse, both receive the reason."""
        if self.state is not ConnectionState.LINGERING:
            self.close(f"it refused this node: {refusal.detail}")
        self._owner.refused(self, refusal)

    # -- ending ------------------------------------------------------------------------------------------------------------

    def refuse(self, refusal: PeerRefusal, *, deaf: bool = False) -> None:
        """Send the reason and end the connection."""
        if self.state in (ConnectionState.CLOSED, ConnectionState.LINGERING):
            self.abort(self.why)
            return
        if self._tls is None or self._tls.established:
            self._write(encode(refusal))
        self._linger(refusal.detail, deaf=deaf)

    def _linger(self, why: str, *, deaf: bool) -> None:
        if self.state in (ConnectionState.CLOSED, ConnectionState.LINGERING):
            self.abort(self.why)
            return
        self.state, self.why, self._deaf, self.faulted = ConnectionState.LINGERING, why, deaf, True
        self._half_close()

    def _half_close(self) -> None:
        """Close the sending side, so that the peer reads everything and closes. If it does not, abort a moment later."""
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        self._set_deadline(self._limits.linger_s, transport.abort)
        with contextlib.suppress(OSError):  # it broke already
            transport.write_eof()

    def _too_slow(self) -> None:
        step = "TLS" if self.state is ConnectionState.SECURING else "the handshake"
        self.faulted = True
        self.abort(f"{step} was not complete within {self._limits.handshake_s:g} s")

    def _set_deadline(self, seconds: float, action: Callable[[], None]) -> None:
        self._cancel_deadline()
        self._deadline = asyncio.get_running_loop().call_later(seconds, action)

    def _cancel_deadline(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()

    # -- sending -----------------------------------------------------------------------------------------------------------

    def _write(self, data: bytes) -> bool:
        transport = self._transport
        assert transport is not None
        if transport.is_closing():
            return False
        data = framed(data)
        if self._tls is not None:
            try:
                data = self._tls.send(data)
            except TlsFailed as failed:
                self.abort(str(failed))
                return False
        transport.write(data)
        return True

    def _flush_tls(self) -> None:
        assert self._tls is not None
        transport = self._transport
        if self.state in (ConnectionState.LINGERING, ConnectionState.CLOSED) or transport is None or transport.is_closing():
            return
        if data := self._tls.take():
            transport.write(data)
            if transport.get_write_buffer_size() > self._limits.queue_bytes_max:
                self.abort("it asks for TLS messages and does not take them")


def _address_of(transport: asyncio.Transport) -> str:
    name = transport.get_extra_info("peername")
    return f"{name[0]}:{name[1]}" if isinstance(name, tuple) and len(name) >= 2 else "?"
