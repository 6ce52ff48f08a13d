"""Receives the frames of one stream at a time, and ends a stream that can no longer be trusted.

- An answer goes from the socket to its future in one call, without a task.
- The notifications of a frame are emitted before its responses are delivered. So code that acts on a response never sees cache
  entries that the same frame has invalidated. cache/staleness.py covers the other cases.
- Caches are valid under a lease, which is renewed here (cache_lease.py). When it lapses, the stream ends, and LOST is emitted.
- If a request waits too long, the failure detector (`Pulse`) triggers a parallel probe of the other nodes. If one of them
  leads, the client switches to it. A frozen leader is deposed when it wakes. Any changes that it did commit are recognized by
  their seq, and are not applied twice.
- A proxy finds a new leader by itself, so the client leaves a proxy when the proxy stops granting renewals. In a large cluster
  the client waits longer before it leaves, because thousands of new TLS handshakes would overload the other nodes too.
- Thousands of idle mounts would keep their nodes busy with renewals. So their leases *rest*: they are renewed only on demand
  (docs/internals/proxies.md).
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Iterable
from typing import Final

from keelfs.base.clock import Alarm, Clock
from keelfs.base.log import get_logger
from keelfs.base.printable import plain
from keelfs.base.tasks import BackgroundTasks
from keelfs.client.session.acknowledger import Acknowledger
from keelfs.client.session.cache_lease import CacheLease, lease_time
from keelfs.client.session.dialer import AttachedStream, Dialer, NotFound
from keelfs.client.session.events import LOST, SessionEvents
from keelfs.client.session.meta_stream import StreamEnd, StreamEnded, classify_disconnect
from keelfs.client.session.redial import TICK_S, LivenessAction, Pulse
from keelfs.client.session.sender import RequestSender
from keelfs.client.session.server_time import ServerTime
from keelfs.client.session.session import Session
from keelfs.protocol.client_stream import ClientStream, Disconnected
from keelfs.protos import meta_pb2 as pb

_LATE_S: Final = 0.01  # if answers arrive after the lease has expired, callers get this long to use them
_RENEW: Final = {rests: pb.ClientFrame(renew=True, rests=rests).SerializeToString() for rests in (False, True)}
#: A resting lease is still renewed after this time, to send the mount report and check the node. The shorter time applies while
#: a request is waiting.
_REST_S: Final = 14.0
_REST_WAITING_S: Final = 4.0
_RESTS_PER_TTL: Final = 4  # a resting lease is renewed at least this many times within the session's TTL

_log = get_logger(__name__)


class FrameReceiver:
    """Implements client_stream.Receiver. `answered` counts the frames with responses."""

    def __init__(self, session: Session, sender: RequestSender, dialer: Dialer, events: SessionEvents, clock: Clock) -> None:
        self.time = ServerTime()
        self.lease = CacheLease()
        self.connected = False
        self.answered = 0
        self._former_ends_s = 0.0  # when the previous stream's lease expires; reset by the next stream
        self._session = session
        self._sender = sender
        self._dialer = dialer
        self._events = events
        self._loop = asyncio.get_running_loop()
        self._stream: ClientStream | None = None
        self._outcome: asyncio.Future[StreamEnded | AttachedStream] | None = None
        self._pulse = Pulse()
        self._renewals = 0  # the number of granted renewals
        self._acknowledger = Acknowledger(sender, events)
        self._probing = BackgroundTasks()
        self._ticks = Alarm(self._tick, clock)
        self._rest_s = _REST_S
        self._piggyback = b""  # a serialized ClientFrame, which becomes part of the next renewal
        # Frames that wait for a renewal. The first has answers that arrived after a resting lease had expired.
        self._deferred_frames: list[pb.ServerFrame] = []
        self._renewal = asyncio.Event()  # pulsed when a renewal is granted or the stream ends; never stays set

    def begin_lease(self, connection: AttachedStream) -> None:
        """Begin the lease of a stream that has just attached."""
        self.lease = CacheLease(connection.asked_s) if connection.attached.renews else CacheLease()
        self._former_ends_s = 0.0
        self._session.set_served(connection.asked_s)
        self._rest_s = min(_REST_S, connection.attached.ttl_ms / 1000 / _RESTS_PER_TTL)
        self._ticks.reset(TICK_S)

    def drop_lease(self, left_max_s: float = math.inf) -> None:
        """Discard the lease. The caller is about to reset the caches, and nothing fills them until the next stream.

        `trusted_s` continues to report the lease's remaining time, but at most `left_max_s`.
        """
        self._former_ends_s = lease_time() + min(self.trusted_s(), left_max_s)
        self.lease = CacheLease()

    def trusted_s(self) -> float:
        """Return the seconds left on the latest stream's lease, even if that stream has ended (see MetaApi)."""
        return (self.lease.ends_s or self._former_ends_s) - lease_time()

    def absent_s(self) -> float:
        """Return the longest time that may have passed since a node last served this client."""
        return lease_time() - self._session.served_s

    async def serve(self, stream: ClientStream) -> StreamEnded | AttachedStream:
        """Send and receive until the stream ends, or another node turns out to be the leader.

        Return why the stream has ended, or the stream to the new leader. The caller must close `stream`.
        """
        self._stream = stream
        self._outcome = self._loop.create_future()
        self._pulse = Pulse()
        self._acknowledger = Acknowledger(self._sender, self._events)
        self.connected = True
        self._sender.start(stream, self.lease)
        stream.start(self)
        self._renew()
        self._events.stream_started.emit()
        try:
            return await self._outcome
        finally:
            self.connected = False
            self._stream = None
            # The requests that deferred frames would answer are still pending, and are sent again on the next stream.
            self._deferred_frames = []
            self._wake_waiters()
            stream.mute()
            self._sender.stop()
            # Frames with invalidations are numbered per stream. A late acknowledgement on the next stream would confirm the
            # wrong invalidations.
            self._acknowledger.close()
            self._probing.cancel()
            # Wait for the cancelled probe without cancelling it a second time, because it still has to abort its streams.
            await self._probing.wait()

    def stop(self, outcome: StreamEnded | AttachedStream) -> bool:
        """Make `serve` return `outcome`. Return False if it is not running, or already has an outcome."""
        if self._outcome is None or self._outcome.done():
            return False
        self._sender.stop()
        self._outcome.set_result(outcome)
        return True

    def close(self) -> None:
        self._ticks.close()

    # client_stream.Receiver

    def frame(self, frame: pb.ServerFrame) -> None:
        lease, now_s = self.lease, lease_time()
        # Check the lease before using the frame. If the process was suspended, the frame may be stale, and the timer might not
        # have fired yet. Dropping the frame is safe, because its requests are sent again.
        if now_s >= lease.lapses_s and self._end_if_lapsed():
            return
        if frame.renewed:
            self._renewals += 1
            # Not the time of the frame's arrival, because the process may have been frozen since the frame was sent.
            self._session.set_served(lease.renewal_sent_s or self._session.served_s)
            lease.renewed()
            self._wake_waiters()
        if not self._deferred_frames and not (lease.rests and frame.responses):
            self._deliver(frame, now_s)
            return
        # Answers must not be used under an expired lease, so they may have to wait for a renewal. Later frames queue behind
        # them, to preserve the order of answers and invalidations.
        self._deferred_frames.append(frame)
        if not self._must_wait(now_s):
            frames, self._deferred_frames = self._deferred_frames, []
            for deferred in frames:
                self._deliver(deferred, now_s)

    def _deliver(self, frame: pb.ServerFrame, now_s: float) -> None:
        lease = self.lease
        self.time.observe(frame.now_ns)
        if frame.position > self._session.position:
            self._session.set_position(frame.position)
        notifications = frame.notifications
        # Notifications come first, so that code which acts on an answer sees no cache entry that this frame invalidates.
        expired = self._notify(notifications) if notifications else None
        responses = frame.responses
        if responses:
            self.answered += 1
            lease.used()
            if now_s >= lease.lapses_s:
                # The stream's first answers took longer than its lease. Deliver them before ending the stream, or a slow
                # cluster would never make progress.
                self._loop.call_later(_LATE_S, self._end_if_lapsed)
            was_explained = self._session.why_postponed
            self._session.take(responses, now_s)
            if self._session.why_postponed and not was_explained:
                _log.warning("waiting: %s", plain(self._session.why_postponed))  # a command prints this
            self._sender.answered()
        if frame.held or frame.declined or frame.logged:
            self._events.early_reply.emit(frame)
        if frame.notice:
            self._acknowledger.take(frame)
        if expired is not None:
            self.stop(expired)
        if notifications:
            self._events.frame_delivered.emit(notifications)

    def writable(self) -> None:
        self._sender.wake()

    def ended(self, ended: Disconnected) -> None:
        self.stop(classify_disconnect(ended))

    def _notify(self, notifications: Iterable[pb.Notification]) -> StreamEnded | None:
        """Emit notifications. Return a StreamEnded if one of them reports that the session has expired."""
        expired: StreamEnded | None = None
        for notification in notifications:
            match notification.WhichOneof("what"):
                case "members":
                    self._dialer.learn(notification.members.addresses, notification.members.sessions)
                case "session_expired":
                    expired = StreamEnded(StreamEnd.SESSION_OVER, notification.session_expired.reason or "expired")
                case "group_changed":
                    self._events.group_changed.emit(notification.group_changed)
                case "deletes_waiting":
                    self._events.deletes_waiting.emit()
                case _:
                    self._events.notification.emit(notification)
        return expired

    # the lease on the caches

    def check_lease(self) -> Awaitable[None] | None:
        """Check the lease before the caches are used, as MetaApi describes.

        Each call reads the clock, because after SIGCONT or a suspend a timer would fire too late.
        """
        lease, now_s = self.lease, lease_time()
        if lease.rests and self._must_wait(now_s):
            return self._until_renewed()
        if now_s >= lease.lapses_s:
            self._end_if_lapsed()
        return None

    async def _until_renewed(self) -> None:
        while self._must_wait(lease_time()):
            await self._renewal.wait()
        # The wait also ends without a renewal, if the stream ends or the lease may no longer rest. The caller must not use the
        # old caches then.
        self._end_if_lapsed()

    def _wake_waiters(self) -> None:
        self._renewal.set()
        self._renewal.clear()

    def _must_wait(self, now_s: float) -> bool:
        """Renew the lease if that is due, and return whether a use of the caches has to wait for the renewal."""
        if self.connected and self._renew():
            self._ticks.reset(TICK_S)
        return self.lease.is_over(now_s) and self._is_resting()

    def _is_resting(self) -> bool:
        return self.lease.rests and self._may_rest()

    def _may_rest(self) -> bool:
        placement = self._dialer.placement
        return placement.is_crowd and placement.has_proxies and self.connected and not any(self._events.needs_lease.ask())

    def _end_if_lapsed(self) -> bool:
        """End the stream and reset the caches if the lease has lapsed and does not rest. Returns whether it did."""
        if lease_time() < self.lease.lapses_s or self._is_resting():
            return False
        self.stop(StreamEnded(StreamEnd.LOST, "the lease on the caches was not renewed in time"))
        if self._stream is not None:
            self._stream.abort()
        self.connected = False
        # Reset the caches now, because a caller of `check_lease` may be about to use them. The lease stays lapsed until the
        # connector has handled the end of the stream, because callers may still cache answers that arrived earlier.
        self._events.reset.emit(LOST)
        return True

    def piggyback(self, frame: pb.ClientFrame) -> None:
        """Send a frame that is not urgent. In a crowd, it is sent with the next renewal, unless a newer frame replaces it."""
        if self._dialer.placement.is_crowd:
            self._piggyback = frame.SerializeToString()
        else:
            self._sender.send_frame(frame)

    def _renew(self) -> bool:
        """Send a renewal if one is due, and return whether one was sent."""
        if not self.lease.ask(lease_time()):
            return False
        self.lease.rests = self._may_rest()
        self._sender.write(_RENEW[self.lease.rests] + self._piggyback)
        self._piggyback = b""
        return True

    # detecting a dead stream

    def _tick(self) -> None:
        """Renew the lease, and check whether the server still answers."""
        if self._is_resting() and (overdue_s := self.lease.overdue_s(lease_time())) >= 0:
            rest_s = min(self._rest_s, _REST_WAITING_S if self._session.unanswered else _REST_S) - overdue_s
            if rest_s > TICK_S:
                self._ticks.reset(rest_s)
                return
        self._ticks.reset(TICK_S)
        stream = self._stream
        if stream is None:
            return
        self._end_if_lapsed()
        if self._dialer.is_proxied and self.lease.is_refused(lease_time() - self._dialer.crowd_s):
            self.stop(StreamEnded(StreamEnd.LOST, "the node grants no renewals; it may be cut off from the leader"))
        # A proxy finds a new leader by itself, so only a client of the leader probes the other nodes.
        waiting = not self._dialer.is_proxied and (self._session.in_flight > 0 or self.lease.is_renewing)
        # Count renewals as answers, because a renewal proves that the node still leads. Probing the other nodes would only add
        # handshakes to a busy cluster's work.
        action = self._pulse.tick(
            stream.received, self.answered + self._renewals, waiting=waiting, probe_delay_s=self._dialer.crowd_s
        )
        self._renew()
        if action is LivenessAction.NONE:
            return
        if LivenessAction.LOST in action:
            self.stop(StreamEnded(StreamEnd.LOST, "the server has stopped responding"))
        elif (
            LivenessAction.PROBE in action
            and not self._probing.is_busy
            and self._dialer.has_others
            and not self._sender.is_detaching
        ):
            self._probing.start(self._probe_other_nodes(), name="meta client's search for another leader")
        if LivenessAction.PING in action:
            stream.ping()

    async def _probe_other_nodes(self) -> None:
        """Check whether another node has become the leader, and if so, switch to it."""
        try:
            connection = await self._dialer.search(others_only=True)
        except NotFound as failure:
            _log.debug("no other node leads", why=str(failure))
        else:
            if not self.stop(connection):
                connection.stream.abort()
