"""The client port: TCP, with or without TLS, with the framing of protos/framing.py. gRPC is served by the admin port.

    data_received -> Deframer -> SessionStreams.take       in one call, no task and no wake-up per frame
    Stream.wake -> (once per loop iteration) _flush -> transport

Rules
 - Reading pauses while the client has too much in flight (`wait_for_capacity`). Writing pauses while the client does not read.
   All buffers are bounded and counted: by the port before the attach, and by the stream's `Lane` afterwards (session/turns.py).
 - Answers go to the transport in small pieces. TLS never shrinks its buffers, so large writes would pin uncounted memory.
 - A stream stays with the SessionStreams that accepted it, even if this node loses the leadership. If a stream ends with
   `Ending.stays` set, the connection remains open and accepts another attach.
 - A connection is an *opening* until its session is attached, and *settled* afterwards (listener.py). An opening has limited
   memory, and limited time to send its first frame. A standby connection (standbys.py) has no time limit. A settled connection
   without a stream becomes an opening again when it buffers more than _ATTACH_BYTES.
 - Every client gets the reason why its connection ends, in a last frame with `end`. With TLS, a node that cannot serve
   redirects only REDIRECTS_PER_S clients a second to the leader, and drops further connections.
 - A closing connection is aborted if the client has not read the remaining data after LINGER_S.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
import time
from collections import Counter, deque
from collections.abc import Callable, Coroutine
from typing import Final, Protocol, cast

from keelfs.base.log import get_logger
from keelfs.base.tasks import BackgroundTasks
from keelfs.metaserver.access import caller
from keelfs.metaserver.port import tunnel
from keelfs.metaserver.port.listener import LINGER_S, Arrival, Listener, Opening, PortLimits
from keelfs.metaserver.port.standbys import Standbys
from keelfs.metaserver.proxy import link
from keelfs.metaserver.proxy.downlink import Downlinks
from keelfs.metaserver.serving.session_streams import SessionStreams
from keelfs.metaserver.session.endings import GONE, STARTING, Ending, broken
from keelfs.metaserver.session.sessions import LiveSession
from keelfs.metaserver.session.streams import Stream
from keelfs.protocol import wire
from keelfs.protos.framing import CLIENT_FRAME_BYTES_MAX, MAGIC, PING, Deframer, FrameTooLong, NotOurs, framed
from keelfs.protos.meta_pb2 import Attach, ClientFrame, End, Standby
from keelfs.raft.consensus.notices import LogThrottle

_log = get_logger(__name__)

_WRONG_PORT: Final = "this is the port for clients of a KeelFS metadata server; gRPC is served on its administration port"
_WRITE_HIGH_BYTES: Final = 64 << 10
_PIECE_BYTES: Final = 64 << 10
_ATTACH_BYTES: Final = 32 << 10  # an opening may always buffer this many bytes of complete frames
_TLS_READ_BYTES: Final = 256 << 10  # the maximum size of each of TLS's two receive buffers
_FRAME_BYTES: Final = 40  # memory overhead of a buffered frame
REDIRECTS_PER_S: Final = 64
#: The longest wait in the accept queue. It leaves half of a client's shortest timeout (`Timeouts.attach_s`) for the attach.
QUEUED_MAX_S: Final = 5.0
#: When a node dies, its mounts all attach at once on connections that are already open. A thousand attaches would block the
#: event loop for longer than an election timeout, so they start in batches. At this pace, half of all sessions start attaching
#: before their clients try another node (dialer.py).
ATTACH_BATCH: Final = 32
_ATTACH_BATCH_S: Final = 0.05
_ATTACH_TAG: Final = ClientFrame(attach=Attach()).SerializeToString()[:-1]  # the prefix that identifies an attach frame
_STANDBY_TAG: Final = ClientFrame(standby=Standby()).SerializeToString()[:-1]
_STANDS_BY: Final = Ending(End.OK, "standby", "", stays=True)
_NO_STANDBY: Final = Ending(End.UNAVAILABLE, "failed", "this node cannot stand by for the session; try another one")
_NO_TUNNEL: Final = Ending(End.UNAVAILABLE, "failed", "this connection cannot be passed on to the leader; try another node")
#: The reasons that count as refusals. Redirects to the leader and unknown sessions do not count.
_REFUSED: Final = (
    *("tls", "too-many-connections", "too-many-sessions", "stalled", "denied", "wrong-secret"),
    *("protocol", "bad-frame", "no-volume", "no-subdir", "not-a-directory"),
)

#: Returns the referral for a first frame whose volume is in another Raft group.
Refer = Callable[[bytes, caller.RemoteCaller], Ending | None]


class ServingNode(Protocol):
    """The part of Leadership that the port uses."""

    def current(self) -> SessionStreams | Ending: ...
    def proxy(self, *, if_in_use: bool) -> SessionStreams | None: ...
    async def reaches_leader(self) -> bool: ...
    def is_own_node(self, client: caller.RemoteCaller, /) -> bool: ...
    def downlinks(self) -> Downlinks | None: ...
    def may_stand_by(self, session: int, secret: bytes) -> bool: ...


class FramedListener(Listener):
    """The port for clients.

    `tls` returns the TLS context for the next incoming connection, and `tunnel_tls` the context for a tunnel to the leader.
    """

    def __init__(
        self,
        node: ServingNode,
        on_fatal: Callable[[BaseException], None],
        tls: Callable[[], ssl.SSLContext] | None = None,
        limits: PortLimits | None = None,
        refer: Refer = lambda raw, client: None,
        tunnel_tls: Callable[[], ssl.SSLContext] | None = None,
    ) -> None:
        super().__init__(lambda opening: _Connection(self, opening), limits=limits or PortLimits(), on_fatal=on_fatal, tls=tls)
        self.refusals: Final = _Refusals()
        self.waits: Final = BackgroundTasks()  # connections waiting for an attach or for capacity
        self.node: Final = node
        self.standbys: Final = Standbys(node.may_stand_by)
        self.refused.update(dict.fromkeys(_REFUSED, 0))
        self._refer = refer
        self._tunnel_tls = tunnel_tls
        self._redirects = (0, 0)  # (current second, redirects in that second)
        self._batch = asyncio.Semaphore(ATTACH_BATCH)

    async def close(self, grace_s: float) -> None:
        while self.standbys.close_one():
            pass
        await super().close(grace_s)
        await self.waits.close()

    def _close_spare(self) -> bool:
        return self.standbys.close_one()

    def _should_shed(self, arrival: Arrival) -> bool:
        """Whether to drop a new connection without a TLS handshake.

        A client that has waited long in the accept queue is about to time out. If the node served such clients, it would waste
        all its handshakes, and their retries would keep the queue full even after the overload has ended.

        After a failover, thousands of clients contact a node that is not the leader. Dropping them saves the handshakes, and
        they try the next node even without a redirect.
        """
        if super()._should_shed(arrival):
            return True
        if arrival.waited_s > QUEUED_MAX_S:
            self.refusals.note("this node accepts connections too slowly, and resets some; their clients retry", "overloaded")
            return True
        return (
            self._tls is not None
            and isinstance(self.node.current(), Ending)
            and self._redirects_this_second() >= REDIRECTS_PER_S
        )

    def _redirects_this_second(self) -> int:
        second, count = self._redirects
        return count if second == int(time.monotonic()) else 0

    async def attach_turn(self) -> None:
        """Wait until one more client may attach on an open connection."""
        await self._batch.acquire()
        asyncio.get_running_loop().call_later(_ATTACH_BATCH_S, self._batch.release)

    async def begin(
        self, raw: bytes, client: caller.RemoteCaller
    ) -> tuple[SessionStreams, LiveSession, Stream] | tunnel.Target | Ending:
        """Attach a client from its first frame, as the leader or else as a proxy.

        Returns the attached stream with its handler and session, or a tunnel target, or the ending that refuses the client.
        """
        as_leader = self.node.current()
        if as_leader is not STARTING and (referral := self._refer(raw, client)) is not None:
            return referral
        attach = _attach_in(raw) if isinstance(as_leader, Ending) else Attach()
        is_detour = False
        # A detour needs a live leader. If the leader is dead, the client should wait for the next one instead.
        if attach.detour:
            is_detour = await self.node.reaches_leader()
            as_leader = self.node.current()
        streams = None if isinstance(as_leader, Ending) else as_leader
        suits_proxy = attach.acknowledges and not attach.relayed
        if streams is None and suits_proxy and (attach.any_node or attach.any_proxy or is_detour):
            streams = self.node.proxy(if_in_use=not (attach.any_node or is_detour))
        if streams is None:
            assert isinstance(as_leader, Ending)
            if is_detour and as_leader.leader:
                return tunnel.Target(as_leader.leader, self._tunnel_tls() if self._tunnel_tls else None)
            return self._redirect(as_leader)
        outcome = await streams.begin(raw, client)
        if not isinstance(outcome, Ending):
            return streams, *outcome
        if (referral := self._refer(raw, client)) is not None:  # check again, since the state may have changed
            return referral
        # Apart from these two reasons, a proxy may have refused only because its state is stale, so redirect the client to the
        # leader. That is not needed for a detour, for which the proxy has just caught up.
        if isinstance(as_leader, Ending) and outcome.reason not in ("no-session", "gone-back") and not is_detour:
            # Do not count this redirect for `_should_shed`, or the mounts that are then shed would all go to the leader.
            return as_leader
        if outcome.reason in _REFUSED:
            self.refused[outcome.reason] += 1
        return outcome

    def _redirect(self, ending: Ending) -> Ending:
        self._redirects = int(time.monotonic()), self._redirects_this_second() + 1
        return ending


def _attach_in(raw: bytes) -> Attach:
    """The attach in a first frame; an empty one if the frame is invalid."""
    with contextlib.suppress(wire.FrameError):
        return wire.decode_frame(raw).attach
    return Attach()


class _Refusals:
    """Counts refused connections by reason, and logs each reason once a minute."""

    def __init__(self) -> None:
        self._counts: Counter[str] = Counter()
        self._notices = LogThrottle()

    def note(self, event: str, reason: str, **fields: str) -> None:
        self._counts[reason] += 1
        if self._notices.due(reason):
            _log.warning(event, reason=reason, refusals=self._counts[reason], **fields)


class _Connection(asyncio.Protocol):
    """One client connection, from its first frame until it closes or becomes a link or a tunnel."""

    def __init__(self, port: FramedListener, opening: Opening) -> None:
        self._port = port
        self._refusals = port.refusals
        self._opening = opening
        self._loop = asyncio.get_running_loop()
        self._deframer = Deframer(CLIENT_FRAME_BYTES_MAX)
        self._transport: asyncio.Transport  # set in `connection_made`
        self._caller: caller.RemoteCaller  # set in `connection_made`
        self._follower: caller.RemoteCaller | None = None  # the node that tunnels this connection, if any
        self._streams: SessionStreams | None = None  # the handler that accepted the client
        self._session: LiveSession | None = None
        self._stream: Stream | None = None
        self._held: deque[bytes] = deque()  # frames that wait until there is room
        self._held_bytes = 0  # an upper bound; includes the first frame until it is answered
        self._unsent: deque[memoryview] = deque()  # pieces of frames
        self._waiting: asyncio.Task[None] | None = None  # waits for the attach or for capacity
        self._flush_due = False
        self._blocked = False  # the client does not read
        self._ended = False
        self._lingers = False
        self._is_greeted = False  # MAGIC was sent
        self._standby_of = 0  # the session for which this is a standby connection, or 0
        self._timer: asyncio.TimerHandle | None = None

    # transport callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._transport.set_write_buffer_limits(_WRITE_HIGH_BYTES)
        self._caller = caller.of_connection(transport)
        self._opening.register(self._transport, self._caller.name)
        self._set_deadline(self._opening.limits.opening_s, self._too_slow)

    def data_received(self, data: bytes) -> None:
        if self._ended or (self._stream is not None and (ending := self._stream.ending) is not None and not ending.stays):
            return
        if self._follower is not None and not self._port.node.is_own_node(self._follower):
            self.abort()
            return
        try:
            frames = self._deframer.feed(data)
        except NotOurs as stranger:
            self._refuse_stranger(stranger.received)
            return
        except FrameTooLong as error:
            self._refuse(Ending(End.RESOURCE_EXHAUSTED, "bad-frame", str(error)))
            return
        self._held += frames
        if self._stream is None:
            self._handle_unattached()
        elif self._waiting is None:
            self._take_held()
        else:
            self._count_held()

    def pause_writing(self) -> None:
        self._blocked = True

    def resume_writing(self) -> None:
        self._blocked = False
        self._wake()

    def eof_received(self) -> bool:
        """Handle EOF from the client. After a `detach`, keep the connection open, since answers may be outstanding."""
        stream = self._stream
        return stream is not None and stream.detaching

    def connection_lost(self, exc: Exception | None) -> None:
        self._ended = True
        if self._timer is not None:
            self._timer.cancel()
        self._opening.unregister()
        self._port.standbys.remove(self._standby_of, self)
        self._free()
        # Never cancel an attach that has begun. Its session may already be in the log, and must be registered.
        if self._waiting is not None and (self._session is not None or self._standby_of):
            self._waiting.cancel()
        self._leave()

    # frames

    def _handle_unattached(self) -> None:
        """Handle frames while there is no stream: act on the first one, and buffer the others."""
        if self._waiting is None and not self._is_greeted and self._held and self._held[0].startswith(tunnel.TAG):
            self._accept_tunnel()
        while self._is_greeted and self._waiting is None and self._held and not self._held[0].startswith(_ATTACH_TAG):
            if self._standby_of:
                self._end(broken("only `attach` may follow `standby`"))
                return
            self._held.popleft()  # a leftover frame of the previous stream
        if self._waiting is None and self._held:
            if self._timer is not None:
                self._timer.cancel()
            if self._held[0] == link.REQUEST:
                self._become_link()
            elif self._held[0].startswith(_STANDBY_TAG):
                self._stand_by()
            elif self._has_capacity():
                self._wait(self._attach(self._held[0]))
        else:
            self._has_capacity()

    def _accept_tunnel(self) -> None:
        """Accept a follower's tunnel, and treat the connection as coming from the client that its first frame names."""
        is_allowed = self._follower is None and self._port.node.is_own_node(self._caller)
        if is_allowed and (client := tunnel.client_of(self._held.popleft())) is not None:
            self._follower, self._caller = self._caller, client
        else:
            self._end(_NO_TUNNEL)

    async def _become_tunnel(self, target: tunnel.Target) -> None:
        if self._follower is None and not (self._is_greeted or self._ended) and self._port.add_socket(self._opening):
            with contextlib.suppress(OSError):
                received = b"".join(map(framed, self._held)) + self._deframer.rest()
                await tunnel.connect(target, self._transport, self._caller, self._opening, received)
                return
        self._end(_NO_TUNNEL)

    def _become_link(self) -> None:
        downlinks = self._port.node.downlinks()
        if downlinks is None or not downlinks.admits(self._caller):
            self._end(Ending(End.UNAVAILABLE, "not-leader", "only the leader takes links, and only from its cluster's nodes"))
            return
        self._opening.settled()
        self._held.popleft()
        remaining_data = b"".join(map(framed, self._held)) + self._deframer.rest()
        downlinks.accept(self._transport, self._caller, self._opening.unregister).data_received(remaining_data)

    def _stand_by(self) -> None:
        try:
            standby = wire.decode_frame(self._held.popleft()).standby
        except wire.FrameError as error:
            self._end(broken(str(error)))
            return
        if not self._port.standbys.add(standby.session, standby.secret, self):
            self._end(_NO_STANDBY)
            return
        self._standby_of = standby.session
        self._opening.settled()
        self._transport.write(self._greeting() + framed(_STANDS_BY.frame()))
        self._handle_unattached()

    def _has_capacity(self) -> bool:
        """Account for an opening's memory. If the port's limit is exceeded, end the connection and return False."""
        self._count_held()
        if self._held_bytes + self._deframer.held_bytes > _ATTACH_BYTES:
            self._opening.reopened()  # nothing else counts the memory of a settled connection without a stream
        if not self._opening.hold(max(self._held_bytes - _ATTACH_BYTES, 0) + self._deframer.held_bytes):
            self._end(Ending(End.RESOURCE_EXHAUSTED, "starting", "too many clients are connecting; try again"))
        return not self._ended

    def _count_held(self) -> None:
        self._held_bytes = sum(map(len, self._held)) + _FRAME_BYTES * len(self._held) if self._held else 0
        self._report_memory()

    def _report_memory(self) -> None:
        """Report the connection's buffered bytes to the stream's lane, which may end the stream to free memory."""
        if (stream := self._stream) is not None:
            unsent = _PIECE_BYTES * len(self._unsent) + stream.backlog_bytes + _WRITE_HIGH_BYTES if self._blocked else 0
            received = self._held_bytes + self._deframer.held_bytes
            stream.lane.buffer(received + 2 * min(received, _TLS_READ_BYTES) + unsent)

    def _on_shed(self) -> None:
        """Stop reading and free the buffers of a shed stream. If a frame is partly sent, abort without sending the reason."""
        self._refusals.note("a client was disconnected", "memory", peer=self._opening.peer)
        if self._blocked or self._unsent:
            self._ended = True
            self.abort()
        self._transport.pause_reading()
        self._free()

    def _free(self) -> None:
        self._deframer.discard()
        self._held.clear()
        self._unsent.clear()

    def _wait(self, body: Coroutine[None, None, None]) -> None:
        self._transport.pause_reading()
        self._waiting = self._port.waits.start(body)
        self._waiting.add_done_callback(self._abort_if_failed)

    def _abort_if_failed(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and task.exception() is not None:
            self.abort()  # otherwise reading would stay paused forever

    async def _attach(self, raw: bytes) -> None:
        # Remember the handler and session of the previous stream, if any, because the new stream may get a different handler.
        streams, session = self._streams, self._session
        if streams is not None and session is not None:
            streams.forget_former_streams(session.id)
        self._session, self._opening.is_served = None, True
        if self._is_greeted:  # a reused connection, so no TLS handshake has paced this attach
            await self._port.attach_turn()
            self._port.standbys.remove(self._standby_of, self)
            self._standby_of = 0
        outcome = await self._port.begin(raw, self._caller)
        if streams is not None and session is not None:
            streams.reattached(session.id)
        if isinstance(outcome, tunnel.Target):
            await self._become_tunnel(outcome)
            return
        self._waiting, self._opening.is_served = None, False
        if isinstance(outcome, Ending):
            self._end(outcome)
            return
        self._opening.settled()
        self._streams, self._session, self._stream = outcome
        # The connection may have closed during the attach. Nothing else would end the new stream then.
        if self._ended:
            self._leave()
            return
        self._held.popleft()
        self._stream.wake, self._stream.lane.on_shed = self._wake, self._on_shed
        self._transport.write(self._greeting())
        self._flush()
        self._take_held()

    async def _until_ready(self, streams: SessionStreams, stream: Stream) -> None:
        await streams.wait_for_capacity(stream)
        self._waiting = None
        self._take_held()

    def _take_held(self) -> None:
        """Handle the held frames. Pause reading while the streams are busy."""
        streams, session, stream = self._streams, self._session, self._stream
        if self._ended or streams is None or session is None or stream is None:
            return
        while self._held:
            frame = self._held.popleft()
            if not frame and self._held and not self._held[0]:
                continue  # a run of pings counts as one
            if not frame and not self._blocked:
                self._transport.write(PING)
            streams.take(session, stream, frame)
            if streams.busy(stream):
                self._wait(self._until_ready(streams, stream))
                break
        else:
            self._transport.resume_reading()
        self._count_held()

    # sending

    def _wake(self) -> None:
        if not self._flush_due:
            self._flush_due = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        """Send the frames that the stream has queued, and close the connection when the stream ends."""
        self._flush_due = False
        stream = self._stream
        if self._ended or stream is None:
            return
        if not self._blocked and (not self._unsent or self._send_pieces()):
            for raw in map(framed, stream.gather()):
                if len(raw) <= _PIECE_BYTES and not self._blocked:
                    self._transport.write(raw)
                else:
                    self._unsent += [
                        memoryview(raw)[start : start + _PIECE_BYTES] for start in range(0, len(raw), _PIECE_BYTES)
                    ]
                    self._send_pieces()
            stream.relieve()
            if stream.ending is not None and not self._unsent:
                self._end(stream.ending)
        if self._blocked or stream.lane.memory_bytes:
            self._report_memory()
        if stream.ending is not None and self._stream is stream:
            self._linger()

    def _send_pieces(self) -> bool:
        """Write the unsent pieces, and return whether the transport has taken them all."""
        while self._unsent and not self._blocked:
            self._transport.write(self._unsent.popleft())
        return not self._unsent

    def _refuse(self, ending: Ending) -> None:
        """Send the answers that are ready, then end the connection."""
        if self._stream is None:
            self._end(ending)
            return
        self._transport.pause_reading()
        self._held.clear()
        self._stream.end(ending)

    def _end(self, ending: Ending) -> None:
        """Send the reason and close the connection."""
        if self._ended:
            return
        if ending.code in (End.INVALID_ARGUMENT, End.RESOURCE_EXHAUSTED):
            self._refusals.note("a client was refused", ending.reason, peer=self._opening.peer, detail=ending.detail)
        last_frame = self._greeting() + framed(ending.frame())
        if ending.stays and not self._lingers:
            self._await_attach()
            self._transport.write(last_frame)
        else:
            self._close(last_frame)

    def _greeting(self) -> bytes:
        was_greeted, self._is_greeted = self._is_greeted, True
        return b"" if was_greeted else MAGIC

    def _await_attach(self) -> None:
        """Leave the stream, and keep the connection for the next one."""
        if self._waiting is not None:
            self._waiting.cancel()
        self._leave()
        self._waiting = None
        self._held.clear()
        self._set_deadline(self._opening.limits.opening_s, self._too_slow)
        self._transport.resume_reading()

    def _refuse_stranger(self, received: bytes) -> None:
        """Disconnect a client that speaks another protocol."""
        self._refusals.note(
            "not a KeelFS client", "other-protocol", peer=self._opening.peer, first=received[: len(MAGIC)].hex()
        )
        self._end(broken(_WRONG_PORT))  # any answer in plain text also shows a TLS client that this server has no TLS

    def _too_slow(self) -> None:
        self._end(Ending(End.UNAVAILABLE, "failed", f"no request arrived within {self._opening.limits.opening_s:g} s"))

    def _close(self, last_frame: bytes) -> None:
        self._ended = True
        self._opening.hold(0)
        self._free()
        self._leave()
        if last_frame:
            self._transport.write(last_frame)
        self._transport.close()
        self._linger()

    def _linger(self) -> None:
        """Give unsent data a limited time to be sent."""
        if self._lingers:
            return
        self._lingers = True
        self._set_deadline(LINGER_S, self.abort)

    def _set_deadline(self, seconds: float, action: Callable[[], None]) -> None:
        """Replace the deadline with one that calls `action` after `seconds`.

        This does not use Alarm, whose reference cycle would keep the TLS buffers alive until the next full garbage collection.
        """
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(seconds, action)

    def _leave(self) -> None:
        streams, session, stream = self._streams, self._session, self._stream
        self._stream = None
        if streams is None or session is None or stream is None:
            return
        stream.wake = stream.lane.on_shed = lambda: None
        stream.drop_unsent()
        stream.lane.buffer(0)
        stream.end(GONE)  # wakes the tasks that wait for the stream's capacity
        streams.leave(session, stream)

    def abort(self) -> None:
        self._transport.abort()
