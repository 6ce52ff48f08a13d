"""Attaches to a node, and classifies why a stream has ended, so that the rest of the client knows what to do next."""

from __future__ import annotations

import asyncio
import contextlib
import enum
import errno
import socket
import ssl
import struct
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from google.protobuf.message import DecodeError

from keelfs.base import dialing, pods
from keelfs.base.errors import ClientError
from keelfs.client.session.cache_lease import lease_time
from keelfs.client.session.redial import LEARNED_MAX
from keelfs.client.session.tls import NO_TLS, TLS_ADVICE, ConnectionSecurity
from keelfs.client.volume_url import Address, parse_address
from keelfs.protocol.client_stream import ClientStream, Disconnected, NotANode
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.framing import PROTOCOL, FrameTooLong, NotOurs

_TLS_ALERT: Final = b"\x15\x03"
_EXPIRED: Final = 10  # OpenSSL's X509_V_ERR_CERT_HAS_EXPIRED
_TCP_INFO_RTT: Final = struct.Struct("68xI")  # tcpi_rtt of Linux, in microseconds
_CLOSED: Final = "the server ended the connection"


class StreamEnd(enum.Enum):
    """Why there is no stream (any more), classified by what to do next."""

    LOST = "lost"  # reconnect and resume the session
    MOVING = "moving"  # the client has found a better node
    SESSION_OVER = "session over"  # attach with a new session
    TAKEN_OVER = "taken over"  # another process has the session
    NO_VOLUME = "no volume"
    NO_DIRECTORY = "no directory"
    DENIED = "denied"
    NO_GRANT = "no grant"  # the client has no grant or no valid token; the server's text says what to do
    FULL = "full"  # a limit of sessions is reached; try again later
    STALLED = "stalled"  # a request of this client has stalled the leader; try again later, without that request
    INCOMPATIBLE = "incompatible"  # the two sides do not speak the same protocol


_BY_REASON: Final = {
    "no-session": StreamEnd.SESSION_OVER,
    "gone-back": StreamEnd.SESSION_OVER,
    "session-expired": StreamEnd.SESSION_OVER,
    "bad-frame": StreamEnd.SESSION_OVER,  # a bug in the client: resending the frame would fail again
    "taken-over": StreamEnd.TAKEN_OVER,
    "no-volume": StreamEnd.NO_VOLUME,
    "no-subdir": StreamEnd.NO_DIRECTORY,
    "not-a-directory": StreamEnd.NO_DIRECTORY,
    "junction": StreamEnd.NO_DIRECTORY,
    "denied": StreamEnd.NO_GRANT,
    "too-many-sessions": StreamEnd.FULL,
    "stalled": StreamEnd.STALLED,
    "wrong-secret": StreamEnd.DENIED,
    "protocol": StreamEnd.INCOMPATIBLE,
}
#: Classifies an End frame that has no reason.
_BY_CODE: Final = {
    pb.End.INVALID_ARGUMENT: StreamEnd.INCOMPATIBLE,
    pb.End.NOT_FOUND: StreamEnd.NO_VOLUME,
    pb.End.PERMISSION_DENIED: StreamEnd.DENIED,
}

#: How often to try a node that closes the connection without an answer. A node that rejects the certificate does so every time,
#: and an overloaded node only sometimes, so a second try tells the two apart.
_TRIES_IF_CUT: Final = 2
#: A node rejects a certificate at once. An overloaded one keeps a connection waiting for seconds before it closes it.
_REJECTED_WITHIN_S: Final = 2.0


class StreamEnded(ClientError):
    """The stream has ended. `end` classifies the cause, and the text is for users.

    - `verdict` is set if the service itself reported the cause, which then applies to the whole cluster and not only to this
      connection.
    - `hint` is the leader, according to this node.
    - `pending` is set if there was no answer, so the attach may still take effect.
    - `reset` is set if the node has reset the connection, as a busy follower does.
    """

    # From the server's End frame: the machine-readable reason, and for the reason "junction", a description of that junction.
    reason = junction = ""
    confirms_detach = False  # the server has closed the session, as the client asked

    def __init__(
        self,
        end: StreamEnd,
        text: str,
        *,
        verdict: bool = False,
        hint: Address | None = None,
        pending: bool = False,
        reset: bool = False,
        request: int = 0,
        referral: tuple[Address, ...] = (),
    ) -> None:
        super().__init__(text)
        self.end = end
        self.verdict = verdict
        self.hint = hint
        self.pending = pending
        self.reset = reset
        self.request = request  # with STALLED, the ID of the request that must not be sent again
        self.referral = referral  # the nodes of the Raft group that has the volume


async def open_stream(
    address: Address, attach: pb.Attach, timeout_s: float, access: ConnectionSecurity, last: ClientStream | None = None
) -> tuple[ClientStream, pb.Attached, float]:
    """Connect to a node and attach. Raises StreamEnded.

    Return the stream, the node's answer, and the `lease_time` at which the attach was sent. `last` is an earlier stream to this
    node, whose connection is reused if the node has kept it open.
    """
    if (reason := access.refusal(address)) is not None:
        raise StreamEnded(StreamEnd.DENIED, reason)
    tls = access.tls.current() if access.tls is not None else None

    def attempt(dial: dialing.Dial) -> Awaitable[tuple[ClientStream, pb.Attached, float] | None]:
        return _open(partial(ClientStream.open, dial, tls), attach, timeout_s, tls)

    for _ in range(_TRIES_IF_CUT):
        try:
            if last is not None and last.stays:
                opened = await _open(last, attach, timeout_s, tls)
            else:
                opened = await dialing.reach(address.host, address.port, attempt, _is_conclusive)
        except socket.gaierror as error:
            raise classify_disconnect(Disconnected(cause=error)) from None
        if opened is not None:
            return opened
    reason = "it does not accept this client's certificate (--tls-cert), or this is not its port for clients"
    raise StreamEnded(StreamEnd.DENIED, f"{_CLOSED}: {reason}")


def _is_conclusive(error: Exception) -> bool:
    """Whether the other addresses of a name need not be tried. They may be other nodes, which may know more than this one."""
    if not isinstance(error, StreamEnded):
        return True
    return error.verdict and (error.end is not StreamEnd.LOST or error.hint is not None or bool(error.referral))


async def _open(
    source: ClientStream | Callable[[], Awaitable[ClientStream]],
    attach: pb.Attach,
    timeout_s: float,
    tls: ssl.SSLContext | None,
) -> tuple[ClientStream, pb.Attached, float] | None:
    """Try once to connect and attach. Return None if the node has closed a TLS connection at once, without an answer."""
    stream, began_s = None, lease_time()
    try:
        async with asyncio.timeout(timeout_s):  # noqa: TID251  # always runs in a task
            stream = source if isinstance(source, ClientStream) else await source()
            # The lease counts from here, after the connect. A busy node can delay a connection for longer than a lease lasts.
            asked_s = lease_time()
            if tls is None:  # without a handshake, any delay so far was the network's, not the node's
                began_s = asked_s
            attached = await stream.attach(attach)
    except TimeoutError:
        raise StreamEnded(StreamEnd.LOST, f"no answer within {timeout_s:g} s", pending=True) from None
    except Disconnected as ended:
        # A server closes the connection if it expects TLS, or if it rejects the client's certificate after the client has
        # finished its handshake. Depending on the timing, the client sees a clean close or a reset, so treat both alike.
        if ended.end is not None or not isinstance(ended.cause, ConnectionResetError | BrokenPipeError | None):
            raise classify_disconnect(ended) from None
        if (waited_s := lease_time() - began_s) > _REJECTED_WITHIN_S:
            reason = f"{_CLOSED} after {waited_s:.0f} s without an answer; it may be overloaded"
            raise StreamEnded(StreamEnd.LOST, reason, pending=True, reset=True) from None
        if tls is None:
            raise StreamEnded(StreamEnd.LOST, f"{_CLOSED} without an answer. {TLS_ADVICE}") from None
        if stream is None:  # during the handshake, so the node has not seen the certificate
            raise classify_disconnect(ended) from None
        return None
    if attached.protocol != PROTOCOL or not attached.session or not attached.root:
        stream.abort()
        raise StreamEnded(StreamEnd.INCOMPATIBLE, f"it uses protocol {attached.protocol}, and this client uses {PROTOCOL}")
    return stream, attached, asked_s


async def round_trip_s(address: Address, timeout_s: float) -> float | None:
    """Return the duration of a TCP handshake, or None if the node does not answer.

    The kernel's measurement is used, because a busy process would add its own delays.
    """

    async def attempt(dial: dialing.Dial) -> asyncio.Transport:
        # Otherwise a dead first address would use up the time of the others.
        limit_s = timeout_s + dialing.HEAD_START_S * (len(dial.untried) - 1)
        async with asyncio.timeout(limit_s):  # noqa: TID251  # always runs in a task
            return (await dial.connect(asyncio.Protocol))[0]

    with contextlib.suppress(OSError):  # includes TimeoutError
        transport = await dialing.reach(address.host, address.port, attempt)
        with contextlib.closing(transport):
            info = transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO_RTT.size)
        return float(_TCP_INFO_RTT.unpack(info)[0]) / 1e6
    return None


def classify_disconnect(ended: Disconnected) -> StreamEnded:
    """Translate a disconnect into a StreamEnded, which classifies the cause and explains it to the user."""
    if ended.end is not None:
        return _from_end_frame(ended.end)
    match ended.cause:
        case NotOurs(received=received):
            return _not_ours(received)
        case NotANode():
            return StreamEnded(StreamEnd.DENIED, str(ended.cause))
        case ssl.SSLError() as error:
            return _tls_failure(error)
        case socket.gaierror() as error:
            return StreamEnded(StreamEnd.LOST, f"its name cannot be resolved: {error.strerror}")
        case FrameTooLong() | DecodeError():
            return StreamEnded(StreamEnd.LOST, f"the server sent an invalid frame: {ended.cause}")
        case OSError() as error:
            return StreamEnded(StreamEnd.LOST, error.strerror or str(error) or _CLOSED, reset=error.errno == errno.ECONNRESET)
        case _:
            return StreamEnded(StreamEnd.LOST, _CLOSED)


def _from_end_frame(end: pb.End) -> StreamEnded:
    """Translate the server's last frame."""
    cause = _BY_REASON.get(end.reason)
    if cause is None:
        cause = StreamEnd.LOST if end.reason else _BY_CODE.get(end.code, StreamEnd.LOST)
    detail = end.detail or _CLOSED
    hint = None
    if end.leader:
        try:
            hint = parse_address(end.leader)
        except ClientError:
            detail = f"{detail} (it names {end.leader[:80]!r} as the leader, which is not an address)"
    referral = []
    for text in end.referral[:LEARNED_MAX]:
        with contextlib.suppress(ClientError):
            referral.append(parse_address(text))
    text = f"{detail} ({end.reason})" if end.reason else detail
    ended = StreamEnded(cause, text, verdict=True, hint=hint, request=end.request, referral=tuple(referral))
    ended.reason, ended.junction = end.reason, end.junction
    ended.confirms_detach = end.code == pb.End.OK and not end.reason
    return ended


def _tls_failure(error: ssl.SSLError) -> StreamEnded:
    if isinstance(error, ssl.SSLCertVerificationError):
        detail = error.verify_message
        if error.verify_code == _EXPIRED:
            advice = pods.renew_certificate("make a new one for the node with: keelfs cluster certs renew")
            return StreamEnded(StreamEnd.DENIED, f"its certificate has expired; {advice}")
        return StreamEnded(StreamEnd.DENIED, f"its certificate was not signed by the CA in --tls-ca: {detail}")
    reason = (error.reason or str(error)).lower().replace("_", " ")
    if "alert" in reason:
        return StreamEnded(StreamEnd.DENIED, f"it does not accept this client's certificate (--tls-cert): {reason}")
    if error.reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE"):  # OpenSSL gives the second since 3.2
        return StreamEnded(StreamEnd.LOST, f"it {NO_TLS}")
    return StreamEnded(StreamEnd.LOST, f"the TLS connection has failed: {reason}")


def _not_ours(received: bytes) -> StreamEnded:
    if received.startswith(_TLS_ALERT):
        return StreamEnded(StreamEnd.LOST, "it expects TLS: give --tls-ca (and --tls-cert, --tls-key)")
    return StreamEnded(StreamEnd.INCOMPATIBLE, "it is not the port for clients of a KeelFS server")
