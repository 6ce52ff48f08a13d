"""The connection between a proxy and the leader, at either end (protos/link.proto).

All items that are sent in one iteration of the event loop share a frame. While the connection is congested, each mount's frames
wait in an Outlet, and count toward that mount's limits. Attaches wait too, but control items, such as renewals, bypass the
queue. So a client that floods the link slows only itself, and a link is closed only if the other end has stopped.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, Protocol, cast

from google.protobuf.message import DecodeError

from keelfs.base import dialing
from keelfs.base.errors import FormatError
from keelfs.base.log import get_logger
from keelfs.metaserver.access.caller import RemoteCaller
from keelfs.metaserver.config import split_address
from keelfs.protocol.client_stream import names_a_node
from keelfs.protos import decoding, link_pb2, meta_pb2
from keelfs.protos.framing import MAGIC, SERVER_FRAME_BYTES_MAX, Deframer, framed

if TYPE_CHECKING:
    import ssl

    from keelfs.metaserver.session.turns import Lane
    from keelfs.tls.verified import Verified

_log = get_logger(__name__)

#: The first frame of a proxy.
REQUEST: Final = meta_pb2.ClientFrame(link=True).SerializeToString()
UNSENT_BYTES_MAX: Final = 256 << 20
HELD_FRAME_BYTES: Final = 40  # memory overhead of a queued frame
_FRAME_BYTES_AIM: Final = 1 << 20
_ITEMS_MAX: Final = 4096  # per frame
#: The limit on protobuf fields per frame: 16 for each item, plus enough for three megabytes of numbers.
FIELDS_MAX: Final = 1 << 18


def opening_for(caller: RemoteCaller, frame: bytes = b"", node: str = "") -> link_pb2.Open:
    """Build the message that tells the leader who has connected. The leader checks the token and the grant itself."""
    opening = link_pb2.Open(frame=frame, identity=caller.identity, address=caller.address, node=node)
    opening.expires_s, opening.insecure = caller.expires_s, caller.insecure
    if (verified := caller.certificate) is not None:
        opening.certificate.CopyFrom(link_pb2.Certificate(ca=verified.ca, expires_s=verified.expires_s, roots=verified.roots))
    return opening


def caller_of(opening: link_pb2.Open) -> RemoteCaller:
    """The inverse of `opening_for`."""
    certificate = opening.certificate
    verified = _verified(certificate.ca, certificate.expires_s, *certificate.roots) if certificate.expires_s else None
    return RemoteCaller(opening.identity, opening.address, opening.expires_s, insecure=opening.insecure, certificate=verified)


@lru_cache(maxsize=4096)  # thousands of mounts can share one object
def _verified(ca: str, expires_s: int, *roots: bytes) -> Verified:
    from keelfs.tls.verified import Verified  # slow to import, and a server without TLS does not need it

    return Verified(ca, expires_s, frozenset(roots))


class LinkEnd(Protocol):
    """Receives the events of a link."""

    def frame(self, frame: link_pb2.LinkFrame) -> None: ...

    def closed(self) -> None:
        """Called once, as the last event."""


class Sender(Protocol):
    """Waits for its turn on a congested link."""

    def send_next(self) -> None: ...


class ProxyLink(asyncio.Protocol):
    """One end of a link. Call `start` first.

    `on_fatal` receives any exception that the LinkEnd raises. Each outgoing frame carries the log index that `index` returns.
    """

    def __init__(
        self,
        on_fatal: Callable[[BaseException], None],
        index: Callable[[], int] = int,
        on_gone: Callable[[], None] = lambda: None,
    ) -> None:
        self.is_open = False
        self.is_congested = False
        self.waiting: Final[deque[Sender]] = deque()  # senders blocked by congestion, in sending order
        self._on_fatal = on_fatal
        self._index = index
        self._on_gone = on_gone
        self._deframer = Deframer(SERVER_FRAME_BYTES_MAX)
        self._transport: asyncio.Transport  # set in `connection_made`
        self._end: LinkEnd | None = None
        self._unsent = link_pb2.LinkFrame()
        self._unsent_bytes = 0
        self._flush_due = False

    @classmethod
    async def connect(
        cls, address: str, tls: ssl.SSLContext | None, timeout_s: float, on_fatal: Callable[[BaseException], None]
    ) -> ProxyLink:
        """Ask the node at this client address for a link. If it refuses, the link closes. Raises OSError."""

        async def attempt(dial: dialing.Dial) -> tuple[asyncio.Transport, ProxyLink]:
            async with asyncio.timeout(timeout_s):
                return await dial.connect(lambda: cls(on_fatal), tls)

        transport, link = await dialing.reach(*split_address("advertise-client", address), attempt)
        if tls is not None and not names_a_node(transport.get_extra_info("peercert")):
            link.close()
            raise ConnectionError("its certificate belongs to the cluster, but not to a node")
        if link.is_open:
            transport.write(framed(REQUEST))
        return link

    def accept(self, transport: asyncio.Transport) -> None:
        """Take over a connection on which REQUEST has arrived. The caller passes any further bytes to `data_received`."""
        transport.set_protocol(self)
        self._deframer.feed(MAGIC)
        self.connection_made(transport)

    def start(self, end: LinkEnd) -> None:
        self._end = end

    def send(self, *, can_wait: bool = False, **item: Any) -> None:
        """Queue a LinkItem with these fields. It is dropped if the link is closed.

        With `can_wait`, the item is delayed until the next urgent one, because each frame wakes the other node.
        """
        if not self.is_open:
            return
        if not (self._flush_due or can_wait):
            self._flush_due = True
            asyncio.get_running_loop().call_soon(self._flush)
        self._unsent_bytes += self._unsent.items.add(**item).ByteSize()
        if self._unsent_bytes >= _FRAME_BYTES_AIM or len(self._unsent.items) >= _ITEMS_MAX:
            self._write()

    @property
    def is_free(self) -> bool:
        """Whether a mount's frame may be sent at once. Otherwise its sender joins `waiting`."""
        return not self.is_congested and not self.waiting

    def set_reading(self, *, reads: bool) -> None:
        if not self.is_open:
            return
        if reads:
            self._transport.resume_reading()
        else:
            self._transport.pause_reading()

    def close(self) -> None:
        """Abort the link, and discard what is queued."""
        if self.is_open:
            self.is_open = False
            self._transport.abort()
            if self._end is not None:
                self._end.closed()
            self.resume_writing()  # empties the outlets

    def _send_waiting(self) -> None:
        while self.waiting and not self.is_congested:
            self.waiting.popleft().send_next()

    def _flush(self) -> None:
        self._flush_due = False
        if self._unsent.items:
            self._write()
        if self.is_open and self._transport.get_write_buffer_size() > UNSENT_BYTES_MAX:
            _log.warning("closing the link to a node that does not read it")
            self.close()

    def _write(self) -> None:
        frame, self._unsent = self._unsent, link_pb2.LinkFrame()
        self._unsent_bytes = 0
        frame.index = self._index()
        if self.is_open and not self._transport.is_closing():
            self._transport.write(framed(frame.SerializeToString()))

    # asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport, self.is_open = cast("asyncio.Transport", transport), True
        self._transport.set_write_buffer_limits(_FRAME_BYTES_AIM)
        self._transport.write(MAGIC)

    def pause_writing(self) -> None:
        self.is_congested = self.is_open

    def resume_writing(self) -> None:
        self.is_congested = False
        asyncio.get_running_loop().call_soon(self._send_waiting)

    def data_received(self, data: bytes) -> None:
        try:
            frames = [decoding.decode(link_pb2.LinkFrame, raw, FIELDS_MAX) for raw in self._deframer.feed(data)]
        except (FormatError, DecodeError) as error:
            _log.warning("closing the link to a node, because its frames cannot be read", reason=str(error))
            self.close()
            return
        try:
            for frame in frames:
                if self.is_open and self._end is not None:
                    self._end.frame(frame)
        except Exception as error:
            self._on_fatal(error)

    def connection_lost(self, exc: Exception | None) -> None:
        self._on_gone()
        self.close()


class Outlet:
    """Sends the frames of one channel in order. Queued frames count toward the memory of the mount's `lane`."""

    def __init__(self, link: ProxyLink, channel: int, lane: Lane) -> None:
        self._link = link
        self._channel = channel
        self._lane = lane
        self._frames: deque[bytes] = deque()

    def send(self, *frames: bytes, can_wait: bool = False) -> None:
        link, held_bytes = self._link, 0
        for raw in frames:
            if link.is_free:
                link.send(id=self._channel, frame=raw, can_wait=can_wait)
                continue
            if not self._frames:
                link.waiting.append(self)
            self._frames.append(raw)
            held_bytes += len(raw) + HELD_FRAME_BYTES
        if held_bytes:
            self._lane.suspend(held_bytes, count=0)  # ends the stream if its identity exceeds the memory limit

    def send_next(self) -> None:
        """Send this channel's next frame, and queue the channel again if it has more."""
        if self._frames:
            raw = self._frames.popleft()
            self._link.send(id=self._channel, frame=raw)
            if self._frames:
                self._link.waiting.append(self)
            self._lane.release(len(raw) + HELD_FRAME_BYTES, count=0)

    def clear(self) -> None:
        """Drop the queued frames of a stream that has ended."""
        frames, self._frames = self._frames, deque()
        if frames:
            self._lane.release(sum(map(len, frames)) + len(frames) * HELD_FRAME_BYTES, count=0)
