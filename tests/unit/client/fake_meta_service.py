"""A fake metadata service for client tests. It speaks the framed stream on a loopback port, and the test decides the rest.

It provides the one guarantee that the client relies on, a stored result for each (session, seq), and records what it receives.
`answer` decides what a request gets: a Response, or None to keep it waiting until the test calls `Stream.send`. Several
services that share one `State` form a cluster, whose leader is the service that accepts attaches.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from typing import NamedTuple

from keelfs.protos import meta_pb2 as pb
from keelfs.protos.framing import CLIENT_FRAME_BYTES_MAX, MAGIC, PING, PROTOCOL, Deframer, framed

TTL_MS = 30_000
ROOT = 2
SETTINGS = '{"store": "file:///objects", "block_bytes": 1048576, "inline_bytes": 2048, "color": "red"}'


class Refusal(NamedTuple):
    code: pb.End.Code.ValueType
    reason: str
    leader: str = ""


class State:
    """The state that the nodes of a fake cluster share."""

    def __init__(self) -> None:
        self.sessions = 0
        self.results: dict[tuple[int, int], pb.Response] = {}
        self.applied: list[tuple[int, int, bytes]] = []  # (session, seq, name) in the order of application


def requests_of(frame: pb.ClientFrame) -> list[pb.Request]:
    return [pb.Request.FromString(raw) for raw in frame.requests]


class Stream(asyncio.Protocol):
    """One connection as the server sees it."""

    def __init__(self, service: FakeMeta) -> None:
        self.service = service
        self.attach = pb.Attach()
        self.frames: list[pb.ClientFrame] = []
        self.pings = 0
        self.over = False
        self.broken = False  # the connection is closed
        self._deframer = Deframer(CLIENT_FRAME_BYTES_MAX)
        self._transport: asyncio.Transport

    @property
    def requests(self) -> list[pb.Request]:
        return [request for frame in self.frames for request in requests_of(frame)]

    @property
    def released(self) -> list[int]:
        return [ino for frame in self.frames for ino in frame.released]

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        self.service.connections.append(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self.over = self.broken = True

    def data_received(self, data: bytes) -> None:
        if self.service.frozen:
            self.service.thaw.append(lambda: self.data_received(data))
            return
        for raw in self._deframer.feed(data):
            frame = pb.ClientFrame.FromString(raw)
            if not raw:
                self.pings += 1
                self._transport.write(PING)
            elif frame.HasField("attach"):
                self._attach(frame.attach)
            else:
                self.frames.append(frame)
                answers = [self.service.answer(self, request) for request in requests_of(frame)]
                responses = [answer for answer in answers if answer is not None]
                if responses:
                    self.send(*responses)
                if frame.detach:
                    self.end(pb.End.OK)

    def _attach(self, attach: pb.Attach) -> None:
        service = self.service
        self.attach = attach
        service.attaches.append(attach)
        refusal = service.refuse_attach(attach)
        if refusal is not None:
            self._transport.write(MAGIC)
            self.end(*refusal)
            return
        resumed = bool(attach.session)
        if not resumed:
            service.state.sessions += 1
            attach.session = service.state.sessions
        service.streams.append(self)
        attached = pb.Attached(
            session=attach.session,
            secret=b"secret-%d" % attach.session,
            root=service.root,
            settings_json=SETTINGS,
            ttl_ms=service.ttl_ms,
            resumed=resumed,
            protocol=PROTOCOL,
            volume_id=service.volume_id,
            addresses=service.addresses,
        )
        self._transport.write(MAGIC)
        self.write(pb.ServerFrame(attached=attached))

    def write(self, frame: pb.ServerFrame) -> None:
        if not self.over:
            self._transport.write(framed(frame.SerializeToString()))

    def send(self, *responses: pb.Response, notifications: list[pb.Notification] | None = None) -> None:
        self.write(pb.ServerFrame(responses=responses, notifications=notifications))

    def send_raw(self, data: bytes) -> None:
        self._transport.write(data)

    def end(self, code: pb.End.Code.ValueType = pb.End.UNAVAILABLE, reason: str = "", leader: str = "") -> None:
        """End the stream with this status."""
        if self.over:
            return
        end = pb.End(code=code, reason=reason, detail="ended by the test" if code else "", leader=leader)
        self.write(pb.ServerFrame(end=end))
        self.over = True
        self._transport.close()

    def cut(self) -> None:
        """Abort the connection without an End frame."""
        self._transport.abort()


class FakeMeta:
    def __init__(self, state: State | None = None, tls: ssl.SSLContext | None = None) -> None:
        self.state = state or State()
        self.streams: list[Stream] = []  # the connections that have attached
        self.connections: list[Stream] = []
        self.attaches: list[pb.Attach] = []  # including refused attaches
        self.refuse_attach: Callable[[pb.Attach], Refusal | tuple[pb.End.Code.ValueType, str] | None] = lambda attach: None
        self.answer: Callable[[Stream, pb.Request], pb.Response | None] = self.apply
        self.root = ROOT
        self.volume_id = 9
        self.ttl_ms = TTL_MS
        self.addresses: list[str] = []
        self.frozen = False  # accepts connections, but handles no data until `wake`
        self.thaw: list[Callable[[], None]] = []
        self.port = 0
        self._tls = tls
        self._server: asyncio.Server | None = None

    @property
    def applied(self) -> list[tuple[int, int, bytes]]:
        return self.state.applied

    async def start(self) -> None:
        loop = asyncio.get_running_loop()
        self._server = await loop.create_server(lambda: Stream(self), "127.0.0.1", self.port, ssl=self._tls)
        self.port = self._server.sockets[0].getsockname()[1]

    async def stop(self) -> None:
        """Stop as in a crash, aborting all streams. `start` reuses the same port."""
        if self._server is not None:
            server, self._server = self._server, None
            server.close()
            for connection in self.connections:
                connection.cut()
            await server.wait_closed()

    def wake(self) -> None:
        self.frozen = False
        thaw, self.thaw = self.thaw, []
        for step in thaw:
            step()

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    @property
    def live(self) -> Stream:
        """The newest stream."""
        return self.streams[-1]

    def follow(self, leader: str = "") -> None:
        """Act as a follower: refuse attaches, and redirect them to `leader`."""
        self.refuse_attach = lambda attach: Refusal(pb.End.UNAVAILABLE, "not-leader", leader)

    def lead(self) -> None:
        self.refuse_attach = lambda attach: None

    def apply(self, stream: Stream, request: pb.Request) -> pb.Response:
        """Answer a request. A change is applied only once, and a retry gets the stored result."""
        key = (stream.attach.session, request.seq)
        if not request.seq:
            return pb.Response(id=request.id, attr=attr(request.getattr.ino))
        results = self.state.results
        if key not in results:
            self.applied.append((*key, request.mkdir.name))
            results[key] = pb.Response(attr=attr(len(self.applied)))
        response = pb.Response()
        response.CopyFrom(results[key])
        response.id = request.id
        return response


def attr(ino: int) -> bytes:
    return ino.to_bytes(8, "little") + bytes(120)


def mkdir(name: bytes = b"d") -> pb.Request:
    return pb.Request(mkdir=pb.MkDir(parent=1, name=name))


def getattr_of(ino: int = 5) -> pb.Request:
    return pb.Request(getattr=pb.GetAttr(ino=ino))


def silent(stream: Stream, request: pb.Request) -> None:
    """An `answer` function that never responds."""
