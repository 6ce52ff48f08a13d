"""Receives the frames of one stream at a time, and ends a stream that can no longer be trusted.

- An answer goes from the socket to its future in one call, without a task.
- The notifications of a frame are emitted before its responses are delivered. So code that acts on a response never sees cache
  entries that the same frame has invalidated. cache/staleness.py covers the other cases.
- Caches are valid under a lease, which is renewed here (cache_lease.py). When it lapses, the stream ends, and LOST is emitted.
- If a request waits for long, `Pulse` has the other nodes asked in parallel, and a node that leads replaces the current one.
  A leader that was frozen is deposed when it wakes; changes that it made all the same are recognized by their seq.
- A proxy follows the leader by itself. The client leaves it when it grants no renewals.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Final

from keelfs.base.clock import Clock, Timer
from keelfs.base.log import get_logger
from keelfs.client.session.acknowledger import Acknowledger
from keelfs.client.session.cache_lease import CacheLease, lease_time
from keelfs.client.session.dialer import Dialer, Found, NotFound
from keelfs.client.session.events import LOST, SessionEvents
from keelfs.client.session.meta_stream import StreamEnd, StreamEnded, explained
from keelfs.client.session.redial import TICK_S, Doubt, Pulse
from keelfs.client.session.sender import RequestSender
from keelfs.client.session.server_time import ServerTime
from keelfs.client.session.session import Session
from keelfs.protocol.client_stream import ClientStream, Disconnected
from keelfs.protos import meta_pb2 as pb

_LATE_S: Final = 0.01  # callers get this long to use answers that arrive without a lease
_PIGGYBACK_FROM: Final = 1024  # sessions
_RENEW: Final = pb.ClientFrame(renew=True).SerializeToString()

_log = get_logger(__name__)


class FrameReceiver:
    """Implements client_stream.Receiver. `answered` counts the frames with responses."""

    def __init__(self, session: Session, sender: RequestSender, dialer: Dialer, events: SessionEvents, clock: Clock) -> None:
        self.time = ServerTime()
        self.lease = CacheLease()
        self.connected = False
        self.answered = 0
        self._session = session
        self._sender = sender
        self._dialer = dialer
        self._events = events
        self._clock = clock
        self._loop = asyncio.get_running_loop()
        self._stream: ClientStream | None = None
        self._outcome: asyncio.Future[StreamEnded | Found] | None = None
        self._pulse = Pulse()
        self._acknowledger = Acknowledger(sender.write, events)
        self._probe: asyncio.Task[None] | None = None
        self._tick_timer: Timer | None = None
        self._piggyback = b""  # a serialized ClientFrame, which becomes part of the next renewal

    def begin_lease(self, found: Found) -> None:
        """Begin the lease of a stream that has just attached."""
        self.lease = CacheLease(found.asked_s) if found.attached.renews else CacheLease()
        self._tick_timer = self._tick_timer or self._clock.call_later(TICK_S, self._tick)

    def drop_lease(self) -> None:
        """The caller is about to reset the caches, and nothing fills them until the next stream."""
        self.lease = CacheLease()

    async def serve(self, stream: ClientStream) -> StreamEnded | Found:
        """Send and receive until the stream ends, or another node is found to lead. Returns which. The caller closes the
        stream."""
        self._stream = stream
        self._outcome = self._loop.create_future()
        self._pulse = Pulse()
        self._acknowledger = Acknowledger(self._sender.write, self._events)
        self.connected = True
        self._sender.start(stream)
        stream.start(self)
        self._renew()
        self._events.stream_started.emit()
        try:
            return await self._outcome
        finally:
            self.connected = False
            self._stream = None
            stream.mute()
            self._sender.stop()
            self._acknowledger.close()
            probe, self._probe = self._probe, None
            if probe is not None:
                probe.cancel()
                await asyncio.wait([probe])

    def stop(self, outcome: StreamEnded | Found) -> bool:
        """Make `serve` return this. False: it has an outcome already."""
        if self._outcome is None or self._outcome.done():
            return False
        self._sender.stop()
        self._outcome.set_result(outcome)
        return True

    def close(self) -> None:
        if self._tick_timer is not None:
            self._tick_timer.cancel()

    # client_stream.Receiver

    def frame(self, frame: pb.ServerFrame) -> None:
        lease, now_s = self.lease, lease_time()
        if now_s >= lease.lapses_s:  # the frame may be old, too; its requests are sent again
            self.check_lease()
            return
        self.time.observe(frame.now_ns)
        if frame.renewed:
            lease.renewed()
        notifications = frame.notifications
        expired = self._notify(notifications) if notifications else None
        responses = frame.responses
        if responses:
            self.answered += 1
            lease.used()
            if now_s >= lease.lapses_s:
                self._loop.call_later(_LATE_S, self.check_lease)
            self._session.take(responses, now_s)
            self._sender.answered()
        if frame.notice:
            self._acknowledger.take(frame)
        if expired is not None:
            self.stop(expired)
        if notifications:
            self._events.frame_delivered.emit(notifications)

    def writable(self) -> None:
        self._sender.wake()

    def ended(self, ended: Disconnected) -> None:
        self.stop(explained(ended))

    def _notify(self, notifications: Iterable[pb.Notification]) -> StreamEnded | None:
        """Emit notifications. Returns the stream's end if one of them says that the session is over."""
        over: StreamEnded | None = None
        for notification in notifications:
            match notification.WhichOneof("what"):
                case "members":
                    self._dialer.learn(notification.members.addresses, notification.members.sessions)
                case "session_expired":
                    over = StreamEnded(StreamEnd.SESSION_OVER, notification.session_expired.reason or "expired")
                case "group_changed":
                    self._events.group_changed.emit(notification.group_changed)
                case "deletes_waiting":
                    self._events.deletes_waiting.emit()
                case _:
                    self._events.notification.emit(notification)
        return over

    # the lease on the caches

    def check_lease(self) -> None:
        """If the lease has lapsed, end the stream and reset the caches before returning."""
        if lease_time() < self.lease.lapses_s:
            return
        self.stop(StreamEnded(StreamEnd.LOST, "the lease on the caches was not renewed in time"))
        if self._stream is not None:
            self._stream.abort()
        self.connected = False
        # The lease stays lapsed until the connector has seen the end: callers may still cache answers that came before.
        self._events.reset.emit(LOST)

    def lease_left_s(self) -> float:
        return self.lease.left_s()

    def piggyback(self, frame: pb.ClientFrame) -> None:
        """Send a frame that can wait. At a leader with thousands of sessions, it travels with the next renewal, unless a newer
        one replaces it."""
        if self._dialer.placement.sessions < _PIGGYBACK_FROM:
            self._sender.send_frame(frame)
        else:
            self._piggyback = frame.SerializeToString()

    def _renew(self) -> None:
        if self.lease.ask(lease_time()):
            self._sender.write(_RENEW + self._piggyback)
            self._piggyback = b""

    # a stream that may be dead

    def _tick(self) -> None:
        """Renew the lease, and check whether the server still answers."""
        self._tick_timer = self._clock.call_later(TICK_S, self._tick)
        stream = self._stream
        if stream is None:
            return
        self.check_lease()
        if self._dialer.is_proxied and self.lease.is_refused(lease_time()):
            self.stop(StreamEnded(StreamEnd.LOST, "the node grants no renewals; it may be cut off from the leader"))
        waiting = not self._dialer.is_proxied and (self._session.in_flight > 0 or self.lease.is_renewing)
        doubt = self._pulse.tick(stream.received, self.answered, waiting=waiting, patience_s=self._dialer.crowd_s)
        self._renew()
        if doubt is Doubt.NONE:
            return
        if Doubt.LOST in doubt:
            self.stop(StreamEnded(StreamEnd.LOST, "the server has fallen silent"))
        elif Doubt.PROBE in doubt and self._probe is None and self._dialer.has_others and not self._sender.is_detaching:
            self._probe = asyncio.create_task(self._ask_others(), name="meta client's search for another leader")
        if Doubt.PING in doubt:
            stream.ping()

    async def _ask_others(self) -> None:
        """Ask whether another node leads by now. If so, it replaces the one in use."""
        try:
            found = await self._dialer.search(others_only=True)
        except NotFound as failed:
            _log.debug("no other node leads", why=str(failed))
        else:
            if not self.stop(found):
                found.stream.abort()
        finally:
            self._probe = None
