"""Sends a session's requests: decides when the queued ones go out as a frame.

- Neither requests nor frames need a task. `_pump` runs once per event loop iteration that has new requests, and sends all
  queued requests as one frame.
- After a frame, further requests are collected until something is answered, but at most for HOLD_BACK_S. So a single request
  is sent at once, and many share the cost of a frame.
- Write-back changes and *releases* (reports that a file is closed) wait briefly, so that they can share a frame with other
  requests.
- Without a stream, requests wait in the Session. They wait indefinitely, unless `Timeouts` sets a limit.
"""

from __future__ import annotations

import asyncio
from typing import Final

from keelfs.base.clock import Alarm, Clock
from keelfs.base.errors import FsError
from keelfs.client.session import terms_check
from keelfs.client.session.attachment import Attachment
from keelfs.client.session.cache_lease import CacheLease, lease_time
from keelfs.client.session.session import NEVER, Session
from keelfs.client.session.terms import Terms
from keelfs.client.session.timeouts import Timeouts
from keelfs.protocol.client_stream import ClientStream
from keelfs.protos import meta_pb2 as pb

HOLD_BACK_S: Final = 0.002  # the longest that a request is held back while another frame is unanswered
WRITE_BACK_S: Final = 0.025  # how long a write-back change is delayed; large batches save the servers' CPU
RELEASE_WAIT_S: Final = 0.1  # a release waits this long for a frame that can carry it
RELEASE_TRIES: Final = 10  # after this many waits, new opens are held back so that the releases can be sent
POSTPONED_S: Final = 0.5  # the delay before a request that was answered with EINPROGRESS is sent again
HEARTBEATS_PER_TTL: Final = 4
_HAS_LEASE: Final = pb.ClientFrame(has_lease=True).SerializeToString()


class RequestSender:
    """Sends a session's requests.

    While `error` is set, every request fails with it at once. `final_frame` is a serialized ClientFrame that is merged into the
    detach frame.
    """

    def __init__(self, session: Session, clock: Clock, timeouts: Timeouts) -> None:
        self.error: FsError | None = None
        self.final_frame = b""
        self.is_detaching = False
        self._session = session
        self._clock = clock
        self._timeouts = timeouts
        self._loop = asyncio.get_running_loop()
        self._stream: ClientStream | None = None
        self._lease = CacheLease()  # the lease of `_stream`
        self._terms: Terms | None = None  # set only if the grant restricts requests
        self._pump_due = False
        self._unanswered_frame = False  # nothing was answered since the last frame
        self._urgent = False  # a caller waits for a request that has not been sent yet
        self._frame_due = False  # the next frame goes out even if it is empty
        self._sent_since_heartbeat = False
        self._detach_sent = False
        self._release_tries = 0
        self._heartbeat_s = 0.0
        self._all_answered: asyncio.Future[None] | None = None
        self._hold_back_timer: asyncio.TimerHandle | None = None
        self._write_back_timer: asyncio.TimerHandle | None = None
        self._releases = Alarm(self._send_releases, clock)
        self._postponed = Alarm(self._send_postponed, clock)
        self._deadlines = Alarm(self._pass_deadlines, clock)
        self._heartbeats = Alarm(self._heartbeat, clock)

    # requests. Their futures raise FsError.

    def send(
        self, request: pb.Request, *, change: bool, answer: asyncio.Future[pb.Response] | None = None
    ) -> asyncio.Future[pb.Response]:
        """Send a request to the service, bypassing exclusive leases.

        If `answer` is given, it is used as the returned future.
        """
        return self.submit(request, change, self._timeouts.change_s if change else self._timeouts.read_s, answer=answer)

    def write_back(self, request: pb.Request) -> asyncio.Future[pb.Response]:
        """Queue a change that no caller waits for. It is sent with the next frame, at `flush`, or after WRITE_BACK_S."""
        return self.submit(request, True, None, deferred=True)

    def flush(self) -> None:
        """Send the queued write-back changes now."""
        if self._write_back_timer is not None:
            self._write_back_timer.cancel()
            self._write_back_timer = None
            self._session.time_batch(lease_time())
        self._urgent = True
        self.wake()

    def submit(
        self,
        request: pb.Request,
        change: bool,
        timeout_s: float | None,
        *,
        deferred: bool = False,
        answer: asyncio.Future[pb.Response] | None = None,
    ) -> asyncio.Future[pb.Response]:
        """Queue a request, unless the grant's terms refuse it. A `timeout_s` of None waits indefinitely."""
        error, terms = self.error, self._terms
        # A change under a lease (`at_ns`) is never refused here, because the server must see every such change.
        if terms is not None and error is None and not request.at_ns:
            if terms.squash:
                terms.map_user(request, change=change)
            error = terms_check.refusal(terms, request, change=change)
        if error is not None:
            refused: asyncio.Future[pb.Response] = answer or self._loop.create_future()
            if not refused.done():  # its caller may have been cancelled while it waited in the journal
                refused.set_exception(type(error)(error.errno, error.detail))
            return refused
        deadline_s = NEVER if timeout_s is None else self._deadline(timeout_s)
        asked_s = 0.0 if deferred or self._session.round_trips is None else lease_time()
        future = self._session.submit(request, change=change, deadline_s=deadline_s, answer=answer, asked_s=asked_s)
        if not deferred:
            self._urgent = True
            self.wake()
        elif self._write_back_timer is None:
            self._write_back_timer = self._loop.call_later(WRITE_BACK_S, self.flush)
        return future

    def release(self, ino: int) -> None:
        """Drop a reference to an inode. The last release is reported with the next frame, or after RELEASE_WAIT_S."""
        self._session.release(ino)
        if not self._releases.is_set and self._session.has_releases:
            self._releases.set(RELEASE_WAIT_S)

    # frames without requests

    def send_frame(self, frame: pb.ClientFrame) -> None:
        """Send a frame ahead of the queued requests. Does nothing without a stream."""
        self.write(frame.SerializeToString())

    def write(self, frame: bytes) -> None:
        """Send a serialized frame, unless there is no stream or the session has detached."""
        # A frame after the detach would make the server end the stream and keep the session.
        if self._stream is not None and not self._detach_sent:
            self._stream.write(frame)

    # streams

    def start(self, stream: ClientStream, lease: CacheLease) -> None:
        self._stream, self._lease = stream, lease
        self._unanswered_frame = self._frame_due = False
        self.wake()

    def stop(self) -> None:
        self._stream = None

    def follow(self, attachment: Attachment) -> None:
        """Adopt the grant's terms from a new attach, and start the heartbeats that keep the session from expiring."""
        self._terms = attachment.terms if attachment.terms.restricts else None
        self._heartbeat_s = attachment.ttl_s / HEARTBEATS_PER_TTL
        self._heartbeats.set(self._heartbeat_s)

    def answered(self) -> None:
        """Stop holding requests back and wake any waiter, after the session has taken responses."""
        self._unanswered_frame = False
        if self._hold_back_timer is not None:
            self._hold_back_timer.cancel()
            self._hold_back_timer = None
        if self._urgent and self._session.wants_frame:
            self.wake()
        if self._session.postponed:
            self._postponed.set(POSTPONED_S)
        if self._all_answered is not None and not self._session.unanswered and not self._all_answered.done():
            self._all_answered.set_result(None)

    def all_answered(self) -> asyncio.Future[None]:
        """Return a future that completes when the last unanswered request gets its response."""
        self._all_answered = self._loop.create_future()
        return self._all_answered

    def detach(self) -> None:
        """End the session after the queued requests. The server then ends the stream."""
        self.is_detaching = True
        self.wake()

    def close(self) -> None:
        for alarm in (self._heartbeats, self._releases, self._deadlines, self._postponed):
            alarm.close()

    def wake(self) -> None:
        """Send what is queued, in the event loop's next iteration."""
        if not self._pump_due:
            self._pump_due = True
            self._loop.call_soon(self._pump)

    def _pump(self) -> None:
        self._pump_due = False
        stream, session = self._stream, self._session
        if stream is None:
            return
        while stream.writable:
            # Collect requests while a frame is unanswered, because on both sides a frame costs as much as several requests. The
            # timer keeps one slow request from delaying all others.
            if self._unanswered_frame and session.wants_frame:
                if self._hold_back_timer is None:
                    self._hold_back_timer = self._loop.call_later(HOLD_BACK_S, self._end_hold_back)
                return
            due, self._frame_due = self._frame_due, False
            frame = session.next_frame(due=due)
            if frame is None:
                # Any remaining requests are blocked by the limits on requests in flight. `answered` must wake the pump for
                # them.
                self._urgent = session.wants_frame
                if self.is_detaching and not self._detach_sent:
                    self._detach_sent = True
                    stream.write(session.detach_frame() + self.final_frame)
                return
            self._sent_since_heartbeat = True
            self._unanswered_frame = session.unanswered > 0
            # `has_lease` lets the leader answer reads without confirming its leadership. It is decided when the frame is
            # written, because the lease may have expired while the requests were queued.
            stream.write(frame + _HAS_LEASE if self._lease.is_valid(lease_time()) else frame)

    # timers

    def _end_hold_back(self) -> None:
        self._unanswered_frame, self._hold_back_timer = False, None
        if self._urgent and self._session.wants_frame:
            self.wake()

    def _deadline(self, timeout_s: float) -> float:
        if not self._deadlines.is_set:
            self._deadlines.set(min(1.0, timeout_s / 2))
        return self._clock.time() + timeout_s

    def _pass_deadlines(self) -> None:
        self._session.pass_deadlines(self._clock.time())
        if self._session.unanswered:
            shortest = min(timeout_s for timeout_s in (self._timeouts.read_s, self._timeouts.change_s) if timeout_s is not None)
            self._deadlines.set(min(1.0, shortest / 2))

    def _send_postponed(self) -> None:
        self._session.queue_postponed()
        self.flush()

    def _send_releases(self) -> None:
        if not self._session.has_releases:
            self._release_tries = 0
            return
        self._release_tries += 1
        # Releases cannot be sent while an open is in flight, so a steady flow of opens would delay them forever.
        if self._release_tries >= RELEASE_TRIES:
            self._session.force_releases()
        self._frame_due = True
        self.wake()
        self._releases.set(RELEASE_WAIT_S)

    def _heartbeat(self) -> None:
        """Send a frame if none was sent since the last call. This also keeps the server's acked_seq up to date."""
        if not self._sent_since_heartbeat:
            self._frame_due = True
            self.wake()
        self._sent_since_heartbeat = False
        self._heartbeats.set(self._heartbeat_s)
