"""The metadata client: sends requests to the metadata service and receives answers, over one session and one stream at a time.

    FileSystem -> read()/change() -> Session (queue) -> _pump -> ClientStream -> server
                  future <---------- Session.take() <---- frame <-

 - Neither requests nor frames need a task. `_pump` runs once per event loop iteration that has new requests, and sends all
   queued requests as one frame. An answer goes from the socket to its future in one call.
 - After a frame, further requests are collected until something is answered, but at most for HOLD_BACK_S. So a single request
   is sent at once, and many share the cost of a frame.
 - A lost stream is not an error: requests wait, the session is resumed (dialer.py finds the node, redial.py decides when and in
   which order), and unanswered requests are sent again. Only `Timeouts` end the waiting earlier.
 - If a request on a stream waits for long, `Pulse` has the other nodes asked in parallel, and a node that leads replaces the
   current one. A leader that was frozen is deposed when it wakes; changes that it made all the same are recognized by seq.
 - A session that has expired is woken: only its locks and holds are lost. If the server no longer has it, the client attaches
   with a new one. Then requests that may have taken effect, or that depend on the old one (commits of data), fail with EIO.
 - `on_reset(reason)`: LOST when a stream ends (caches are no longer kept current), RECONNECTED before the first answer of the
   next one; DORMANT and EXPIRED as in meta_api.py.
 - If the server denies access DENIALS times in a row, the client gives the session up, and all requests fail with EACCES. It
   keeps asking, slowly, and continues with a new session when the grant, its directory or a valid token is back.
 - Caches are valid under a lease, which the client renews (cache_lease.py). When it lapses, `check_lease` ends the stream and
   reports LOST, perhaps several times.
 - The notifications of a frame go to `on_notification` before its responses are delivered. So code that acts on a response
   never sees cache entries that the same frame has invalidated. staleness.py covers the other cases.

A response is safe to act on because of this invariant: `Session` forgets a change only when it is answered.
"""

from __future__ import annotations

import asyncio
import errno
import random
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Self

from keelfs.base.clock import LoopClock
from keelfs.base.errors import ClientError, FsError
from keelfs.base.log import get_logger
from keelfs.client.session.acknowledger import Acknowledger
from keelfs.client.session.cache_lease import CacheLease, lease_time
from keelfs.client.session.dialer import STAGGER_S, Dialer, Found, NotFound
from keelfs.client.session.id_ranges import INODES, SLICES, IdRanges
from keelfs.client.session.meta_api import DENIED, DORMANT, EXPIRED, RECONNECTED
from keelfs.client.session.meta_stream import StreamEnd, StreamEnded, explained, open_stream
from keelfs.client.session.redial import GROWTH, TICK_S, Backoff, Doubt, Pulse
from keelfs.client.session.refusals import refusal
from keelfs.client.session.server_time import ServerTime
from keelfs.client.session.session import NEVER, Limits, Session
from keelfs.client.session.terms import Terms
from keelfs.client.session.tls import Access
from keelfs.client.session.visibility import Visibility
from keelfs.objects.volume_settings import VolumeSettings
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.attr_layout import VERSION_SHIFT
from keelfs.protos.latency import Durations

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Sequence

    from keelfs.base.clock import Clock, Timer
    from keelfs.client.group.membership import Membership
    from keelfs.client.session.acknowledger import InEffect
    from keelfs.client.volume_url import Address, VolumeUrl
    from keelfs.protocol.client_stream import ClientStream, Disconnected

LOST: Final = "lost"
HOLD_BACK_S: Final = 0.002  # the longest that a request is held back while another frame is unanswered
BEHIND_S: Final = 0.025  # how long a change waits to be sent for which nobody waits; large batches save the servers' CPU
RELEASE_WAIT_S: Final = 0.1  # a release waits this long for a frame that can carry it
RELEASE_TRIES: Final = 10  # and this many times longer for a moment without opens under way
COMPLAINT_S: Final = 10.0  # minimum interval between log messages about certificates and similar problems
HEARTBEATS_PER_TTL: Final = 4
DENIALS: Final = 3  # some two seconds, so that a token that comes slightly late costs no session
DENIED_WAITS_S: Final = (1.0, 10.0)  # the first and the longest wait after a denial
_LATE_S: Final = 0.01  # callers get this long to use answers that arrive without a lease
_PASSENGERS_FROM: Final = 1024  # sessions
_NO_SESSION: Final = 2**63 - 1  # no session ever has this number
_RENEW: Final = pb.ClientFrame(renew=True).SerializeToString()

_log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Timeouts:
    """Timeouts in seconds. `read_s`, `change_s`: None = no limit. `attach_s`: one attempt at one node. `stagger_s`: its head
    start before the next node is tried in parallel. `election_s`: how long the first attach waits for a leader.
    `full_s`: how long it waits at a limit of sessions; `crowded_s`: for a leader that is too busy to answer."""

    attach_s: float = 10.0
    election_s: float = 10.0
    full_s: float = 10.0  # the session of a crashed mount is replaced after so long
    crowded_s: float = 60.0
    stagger_s: float = STAGGER_S
    read_s: float | None = None
    change_s: float | None = None
    close_s: float = 5.0


class MetaClient:
    """See the module docstring. Create it with `connect`. Implements MetaApi (meta_api.py)."""

    last_words = b""  # a serialized ClientFrame, which becomes part of the one that detaches
    _passenger = b""  # the same for the next renewal
    lease_s = 0.0
    membership: Membership | None = None  # of a cache group

    def __init__(
        self,
        url: VolumeUrl,
        client_name: str,
        access: Access,
        clock: Clock,
        rng: random.Random,
        timeouts: Timeouts,
        limits: Limits,
        consistency: pb.Consistency.ValueType = pb.SESSION,
    ) -> None:
        self.url = url
        self.time = ServerTime()
        self.on_notification: Callable[[pb.Notification], None] | None = None
        self.on_deletes_waiting: Callable[[], None] | None = None
        self.on_reset: Callable[[str], None] | None = None
        self.on_stream: Callable[[], None] = lambda: None  # a new one takes frames
        self.in_effect: InEffect = lambda notifications: None
        self.holds_follow: Callable[[Sequence[pb.Notification]], bool] = lambda notifications: False
        self.root = self.volume_id = 0
        self.ttl_s = 0.0
        self.limited = self.cached_opens = self.uncached = False
        self.certificate_expires_s = 0  # as in Attached
        self.reconnects = 0
        self.connected = False
        self._client_name = client_name
        self._consistency = consistency
        self._clock = clock
        self._timeouts = timeouts
        self._session = Session(limits)
        self._visibility = Visibility(lambda request: self._submit(request, False, None))
        self._session.on_unheard = self._visibility.unheard
        self._access = access
        self._complaint = ""  # the last message about certificates and similar problems
        self._complained_s = float("-inf")
        self._dialer = Dialer(url.addresses, access, clock, attach_s=timeouts.attach_s, stagger_s=timeouts.stagger_s)
        self._backoff = Backoff(rng, growth=GROWTH)
        self._denied_backoff = Backoff(rng, *DENIED_WAITS_S, growth=GROWTH, at_once=False)
        self._denials = 0  # since the last stream
        self._loop = asyncio.get_running_loop()
        self._stream: ClientStream | None = None  # while there is one
        self._outcome: asyncio.Future[StreamEnded | Found] | None = None  # how it ends: by itself, or replaced by another
        self._pulse = Pulse()
        self._lease = CacheLease()
        self._acknowledger: Acknowledger
        self._answered = 0
        self._pump_due = False
        self._unanswered_frame = False  # nothing was answered since the last frame
        self._held_back: asyncio.TimerHandle | None = None
        self._urgent = False  # somebody waits for a request that is not sent yet
        self._behind: asyncio.TimerHandle | None = None
        self._due = False  # the next frame goes out even if it is empty
        self._broken: FsError | None = None
        self._detaching = self._goodbye_said = False
        self._drained: asyncio.Future[None] | None = None
        self._frames_sent = self._frames_at_heartbeat = 0
        self._heartbeat: Timer | None = None
        self._tick_timer: Timer | None = None
        self._probe: asyncio.Task[None] | None = None
        self._release_timer: Timer | None = None
        self._release_tries = 0
        self._deadline_timer: Timer | None = None
        self._task: asyncio.Task[None] | None = None
        self.settings = VolumeSettings("")
        self.terms = Terms()
        self._restricted = False  # `terms.restricts`, which every request needs
        self.cluster = ""  # id of the cluster that owns the volume's data
        self.on_settings: Callable[[VolumeSettings], None] = lambda settings: None  # at each attach
        self.inode_ids = IdRanges(self, INODES)
        self.slice_ids = IdRanges(self, SLICES)

    @classmethod
    async def connect(
        cls,
        url: VolumeUrl,
        client_name: str,
        *,
        access: Access | None = None,
        clock: Clock | None = None,
        rng: random.Random | None = None,
        timeouts: Timeouts | None = None,
        limits: Limits | None = None,
        consistency: pb.Consistency.ValueType = pb.SESSION,
    ) -> Self:
        """Attach to the volume at the leader. Raises ClientError with a complete message for the user."""
        client = cls(
            url,
            client_name,
            access or Access(),
            clock or LoopClock(),
            rng or random.Random(),
            timeouts or Timeouts(),
            limits or Limits(),
            consistency,
        )
        stream = await client._attach_first()
        client._task = asyncio.create_task(client._run(stream), name=f"meta client of {url}")
        return client

    @property
    def session_id(self) -> int:
        return self._session.id

    def time_round_trips(self) -> Durations:
        """Time the requests from now on. A batch of changes under leases counts as one."""
        self._session.round_trips = Durations()
        return self._session.round_trips

    def tell(self, frame: pb.ClientFrame) -> None:
        """Send a frame without requests, if there is a stream."""
        self._write(frame.SerializeToString())

    def _write(self, frame: bytes) -> None:
        """A frame after `detach` would make the server end the stream and keep the session."""
        if self._stream is not None and not self._goodbye_said:
            self._stream.write(frame)

    def tell_soon(self, frame: pb.ClientFrame) -> None:
        """Like `tell`. At a leader with thousands of sessions, it travels with the next renewal unless a newer one comes."""
        if self._dialer.sessions < _PASSENGERS_FROM:
            self.tell(frame)
        else:
            self._passenger = frame.SerializeToString()

    # what the file system and the data path call

    def read(self, request: pb.Request) -> asyncio.Future[pb.Response]:
        """Send a read. The future raises FsError. Do not keep the response: it shares its frame's memory."""
        return self._submit(request, False, self._timeouts.read_s)

    def change(self, request: pb.Request) -> asyncio.Future[pb.Response]:
        """Send a change, applied exactly once even if cancelled. The future raises FsError; a result means durable."""
        return self._submit(request, True, self._timeouts.change_s)

    def send(
        self, request: pb.Request, *, change: bool, answer: asyncio.Future[pb.Response] | None = None
    ) -> asyncio.Future[pb.Response]:
        """Like `read` or `change`, but past all leases. `answer`: the future to complete, instead of a new one."""
        return self._submit(request, change, self._timeouts.change_s if change else self._timeouts.read_s, answer=answer)

    def make_conditional(self, versions: dict[int, int]) -> None:
        """A commit of one of these files is refused if another mount has written the file since its version; with 0, always."""
        self._session.make_conditional({ino: max(version >> VERSION_SHIFT, 1) for ino, version in versions.items()})

    def make_unconditional(self, ino: int) -> None:
        self._session.make_unconditional(ino)

    def settled(self, ino: int = 0) -> asyncio.Future[None] | None:
        """Every change was durable when it was answered."""
        return None

    def visible(self, ino: int) -> Awaitable[None] | None:
        """See MetaApi."""
        return self._visibility.visible(ino)

    def check_lease(self) -> None:
        """If the lease has lapsed, end the stream and reset the caches before returning."""
        if lease_time() < self._lease.lapses_s:
            return
        self._stop_serving(StreamEnded(StreamEnd.LOST, "the lease on the caches was not renewed in time"))
        if self._stream is not None:
            self._stream.abort()
        self.connected = False
        # The lease stays lapsed until `_run` has seen the end: callers may still cache answers that were delivered before.
        self._reset(LOST)

    def is_leased(self, ino: int) -> bool:
        return False

    def drained(self) -> asyncio.Future[None] | None:
        """Without leases there is no journal."""
        return None

    def behind_bytes(self, ino: int) -> int:
        """How much data a commit of this file may carry, to be stored in the background. That takes a lease."""
        return 0

    def hold(self, ino: int) -> None:
        """Add a reference that keeps the inode open at the server. The answer to an Open or a Create adds one by itself."""
        self._session.hold(ino)

    def release(self, ino: int) -> None:
        """Drop a reference. After the last one the server is told, with the next frame or after RELEASE_WAIT_S."""
        self._session.release(ino)
        if self._release_timer is None and self._session.has_releases:
            self._release_timer = self._clock.call_later(RELEASE_WAIT_S, self._releases_waited)

    def held(self) -> dict[int, int]:
        """References per inode that is held open."""
        return self._session.held()

    async def close(self) -> None:
        """Wait for answers, detach and stop, each for at most `close_s`. Requests still unanswered then fail with EIO."""
        if self._broken is None:
            self._broken = FsError(errno.EIO, "the metadata client is closed")
        task = self._task
        if task is not None and not task.done():
            await asyncio.sleep(0)  # right after `connect`, the task has not taken the stream yet
            if self._session.unanswered:
                self._drained = self._loop.create_future()
                await asyncio.wait([self._drained, task], timeout=self._timeouts.close_s, return_when=asyncio.FIRST_COMPLETED)
            if self.connected:
                self._detaching = True
                self._wake_pump()
                await asyncio.wait([task], timeout=self._timeouts.close_s)
            task.cancel()
            await asyncio.wait([task])
        self._end_session(FsError(errno.EIO, "the metadata client is closed"))
        for timer in (self._heartbeat, self._release_timer, self._deadline_timer, self._tick_timer):
            if timer is not None:
                timer.cancel()

    def change_behind(self, request: pb.Request) -> asyncio.Future[pb.Response]:
        """Like `change`, for a change that may be sent with those after it. `push` sends it."""
        return self._submit(request, True, None, behind=True)

    def push(self) -> None:
        """Send all changes now: somebody waits for them."""
        if self._behind is not None:
            self._behind.cancel()
            self._behind = None
            self._session.time_batch(lease_time())
        self._urgent = True
        self._wake_pump()

    def _submit(
        self,
        request: pb.Request,
        change: bool,
        timeout_s: float | None,
        *,
        behind: bool = False,
        answer: asyncio.Future[pb.Response] | None = None,
    ) -> asyncio.Future[pb.Response]:
        error = self._broken
        if self._restricted and error is None and not request.at_ns:  # the server must learn of every change under a lease
            if self.terms.squash:
                self.terms.map_user(request, change=change)
            error = self.terms.refusal(request, change=change)
        if error is not None:
            refused: asyncio.Future[pb.Response] = answer or self._loop.create_future()
            refused.set_exception(type(error)(error.errno, error.detail))
            return refused
        deadline_s = NEVER if timeout_s is None else self._deadline(timeout_s)
        asked_s = 0.0 if behind or self._session.round_trips is None else lease_time()
        future = self._session.submit(request, change=change, deadline_s=deadline_s, answer=answer, asked_s=asked_s)
        if not behind:
            self._urgent = True
            self._wake_pump()
        elif self._behind is None:
            self._behind = self._loop.call_later(BEHIND_S, self.push)
        return future

    # timers

    def _deadline(self, timeout_s: float) -> float:
        now = self._clock.time()
        if self._deadline_timer is None:
            self._deadline_timer = self._clock.call_later(min(1.0, timeout_s / 2), self._pass_deadlines)
        return now + timeout_s

    def _pass_deadlines(self) -> None:
        self._deadline_timer = None
        self._session.pass_deadlines(self._clock.time())
        if self._session.unanswered:
            shortest = min(t for t in (self._timeouts.read_s, self._timeouts.change_s) if t is not None)
            self._deadline_timer = self._clock.call_later(min(1.0, shortest / 2), self._pass_deadlines)

    def _releases_waited(self) -> None:
        self._release_timer = None
        if not self._session.has_releases:
            self._release_tries = 0
            return
        self._release_tries += 1
        if self._release_tries >= RELEASE_TRIES:
            self._session.insist_on_releases()
        self._due = True
        self._wake_pump()
        self._release_timer = self._clock.call_later(RELEASE_WAIT_S, self._releases_waited)

    def _beat(self) -> None:
        """Send a frame if none was sent since the last call. This also keeps the server's acked_seq up to date."""
        if self._frames_sent == self._frames_at_heartbeat:
            self._due = True
            self._wake_pump()
        self._frames_at_heartbeat = self._frames_sent
        self._heartbeat = self._clock.call_later(self.ttl_s / HEARTBEATS_PER_TTL, self._beat)

    def _tick(self) -> None:
        """Check whether the server still answers on this stream, and act if it does not."""
        scale = self._lease.scale  # or else pings would cost the leader what fewer renewals save
        self._tick_timer = self._clock.call_later(TICK_S * scale, self._tick)
        stream = self._stream
        if stream is None:
            return
        self.check_lease()
        waiting = self._session.in_flight > 0 or self._lease.is_renewing
        doubt = self._pulse.tick(stream.received, self._answered, waiting=waiting, patience_s=self._dialer.crowd_s / scale)
        self._renew(stream)
        if doubt is Doubt.NONE:
            return
        if Doubt.LOST in doubt:
            self._stop_serving(StreamEnded(StreamEnd.LOST, "the server has fallen silent"))
        elif Doubt.PROBE in doubt and self._probe is None and self._dialer.has_others and not self._detaching:
            self._probe = asyncio.create_task(self._ask_others(), name="meta client's search for another leader")
        if Doubt.PING in doubt:
            stream.ping()

    def _renew(self, stream: ClientStream) -> None:
        if not self._goodbye_said and self._lease.ask(lease_time()):
            stream.write(_RENEW + self._passenger)
            self._passenger = b""

    # one stream

    async def _run(self, stream: ClientStream) -> None:
        """Serve this stream and its successors until `close`."""
        try:
            while True:
                outcome = await self._serve(stream)
                if self._detaching:
                    return
                stream = await self._redial(outcome) if isinstance(outcome, StreamEnded) else await self._take_over(outcome)
        except ClientError as error:
            _log.error("the volume can no longer be used", url=str(self.url), why=str(error))
            self._break(str(error), errno.EACCES if self._denials else errno.EIO)
        except Exception:
            _log.exception("the metadata client has failed", url=str(self.url))
            self._break("the metadata client has failed; see the log")

    async def _serve(self, stream: ClientStream) -> StreamEnded | Found:
        """Send and receive until the stream ends or another node is found to lead. Returns which."""
        self._stream = stream
        self._outcome = self._loop.create_future()
        self._pulse = Pulse()
        self._acknowledger = Acknowledger(self._write, lambda notifications: self.in_effect(notifications))
        self._unanswered_frame = False
        self.connected = True
        stream.start(self)
        self._renew(stream)
        self._wake_pump()
        self.on_stream()
        try:
            return await self._outcome
        finally:
            self.connected = False
            self._stream = None
            self._acknowledger.close()
            probe, self._probe = self._probe, None
            if probe is not None:
                probe.cancel()
                await asyncio.wait([probe])
            await stream.close()

    def _wake_pump(self) -> None:
        if not self._pump_due:
            self._pump_due = True
            self._loop.call_soon(self._pump)

    def _pump(self) -> None:
        """Send queued requests, while the stream is writable and they need not be held back."""
        self._pump_due = False
        stream, session = self._stream, self._session
        if stream is None or self._outcome is None or self._outcome.done():
            return
        while stream.writable:
            if self._unanswered_frame and session.wants_frame:
                self._hold_back()
                return
            due, self._due = self._due, False
            frame = session.next_frame(due=due)
            if frame is None:
                self._urgent = session.wants_frame  # more than may be in flight
                if self._detaching and not self._goodbye_said:
                    self._goodbye_said = True
                    stream.write(session.detach_frame() + self.last_words)
                return
            self._frames_sent += 1
            self._unanswered_frame = session.unanswered > 0
            stream.write(frame)

    def _hold_back(self) -> None:
        """Collect requests until something is answered. A frame costs as much as several requests, on either side."""
        if self._held_back is None:
            self._held_back = self._loop.call_later(HOLD_BACK_S, self._let_go)

    def _let_go(self) -> None:
        """Send held back requests: something was answered, or HOLD_BACK_S has passed."""
        self._unanswered_frame = False
        if self._held_back is not None:
            self._held_back.cancel()
            self._held_back = None
        if self._urgent and self._session.wants_frame:
            self._wake_pump()

    # client_stream.Receiver

    def frame(self, frame: pb.ServerFrame) -> None:
        session, lease, now_s = self._session, self._lease, lease_time()
        if now_s >= lease.lapses_s:  # the frame may be old, too; its requests are sent again
            self.check_lease()
            return
        self.time.told(frame.now_ns)
        if frame.renewed:
            lease.renewed()
        notifications = frame.notifications
        expired = self._notify(notifications) if notifications else None
        responses = frame.responses
        if responses:
            self._answered += 1
            lease.used()
            if now_s >= lease.lapses_s:
                self._loop.call_later(_LATE_S, self.check_lease)
            session.take(responses, now_s)
            self._let_go()
            self._backoff.reset()
            if self._drained is not None and not session.unanswered and not self._drained.done():
                self._drained.set_result(None)
        if frame.notice:
            self._acknowledger.take(frame, holds_follow=self.holds_follow(frame.notifications))
        if expired is not None:
            self._stop_serving(expired)

    def writable(self) -> None:
        self._wake_pump()

    def ended(self, ended: Disconnected) -> None:
        self._stop_serving(explained(ended))

    def _stop_serving(self, ended: StreamEnded) -> None:
        if self._outcome is not None and not self._outcome.done():
            self._outcome.set_result(ended)

    def _notify(self, notifications: Iterable[pb.Notification]) -> StreamEnded | None:
        """Deliver notifications. Returns the stream's end if one of them says that the session is over."""
        over: StreamEnded | None = None
        for notification in notifications:
            what = notification.WhichOneof("what")
            if what == "members":
                self._dialer.learn(notification.members.addresses, notification.members.sessions)
                continue
            if what == "group_changed" and self.membership is not None:
                self.membership.take(notification.group_changed)
                continue
            if what == "session_expired":
                over = StreamEnded(StreamEnd.SESSION_OVER, notification.session_expired.reason or "expired")
                continue
            if what == "deletes_waiting" and self.on_deletes_waiting is not None:
                self.on_deletes_waiting()
            if self.on_notification is not None:
                self.on_notification(notification)
        return over

    # from stream to stream

    def _attach(self) -> pb.Attach:
        attach = self._session.attach(self.url.volume, self.url.subdir, self._client_name, self._consistency)
        if self._access.token is not None:
            attach.token = self._access.token.current()
        return attach

    def reconnect(self, why: str) -> None:
        """End the stream, and resume the session on a new one."""
        if not self._detaching:
            self._stop_serving(StreamEnded(StreamEnd.LOST, why, hint=self._dialer.current))

    async def try_credentials(self) -> str:
        """Why the node in use would refuse a new stream; empty if it would not. This asks for a session that does not exist,
        which the node notices only after it has accepted the certificate and found a grant."""
        attach, address = self._attach(), self._dialer.current
        assert address is not None
        attach.session = _NO_SESSION
        del attach.open_inodes[:]
        try:
            stream, *_ = await open_stream(address, attach, self._timeouts.attach_s, self._access, lambda: None)
        except StreamEnded as ended:
            return "" if ended.end is StreamEnd.SESSION_OVER else str(ended)
        await stream.close()
        return ""

    async def _attach_first(self) -> ClientStream:
        found = await self._search_first()
        try:
            self._adopt(found)
        except ClientError:
            await found.stream.close()
            raise
        return found.stream

    async def _search_first(self) -> Found:
        started_s = self._clock.time()
        while True:
            try:
                return await self._dialer.search(self._attach())
            except NotFound as failed:
                is_full, timeouts = failed.end is StreamEnd.FULL, self._timeouts
                patience_s = timeouts.full_s if is_full else timeouts.crowded_s if failed.is_crowded else timeouts.election_s
                if not (is_full or failed.may_pass) or self._clock.time() >= started_s + patience_s:
                    raise self._refusal(failed) from None
            await self._clock.sleep(self._backoff.next())

    async def _redial(self, ended: StreamEnded) -> ClientStream:
        """Open another stream, however long it takes. Raises ClientError if that is impossible."""
        if ended.end is StreamEnd.REPLACED and not self._dialer.recently_abandoned():
            raise ClientError("Another process has taken over this session.")
        self._stream_ended(ended)
        hint = ended.hint
        if hint is None:
            self._dialer.lost()
        return await self._search_again(hint)

    async def _search_again(self, hint: Address | None) -> ClientStream:
        while True:
            await self._clock.sleep(self._backoff.next())
            session = self._session.id
            try:
                found = await self._dialer.search(self._attach(), first=hint)
            except NotFound as failed:
                hint = None
                if why := self._denial(failed):
                    self._denied(why)
                    await self._clock.sleep(self._denied_backoff.next())
                elif failed.verdict is not None and failed.end is StreamEnd.STALLED:
                    self._session.give_up(failed.verdict.request, FsError(errno.EIO, str(failed.verdict)))
                    self._complain(failed)
                    await self._clock.sleep(DENIED_WAITS_S[0])
                elif failed.verdict is not None and session:  # whatever the reason, the session is over
                    (self._expire if self._session.is_dormant else self._become_dormant)(str(failed.verdict))
                elif failed.verdict is not None and failed.verdict.end is not StreamEnd.SESSION_OVER:
                    raise self._refusal(failed) from None
                else:
                    self._complain(failed)
                continue
            return await self._take_up(found, session)

    def _denial(self, failed: NotFound) -> str:
        """Why this client has lost its access; empty if the search has failed for another reason."""
        if failed.end is StreamEnd.NO_GRANT or (failed.end is StreamEnd.NO_DIRECTORY and self.terms.confined):
            return str(failed.verdict)
        return self._expired(failed)

    def _expired(self, failed: NotFound) -> str:
        tls = self._access.tls
        return tls.files.expired() if tls is not None and failed.end is StreamEnd.DENIED else ""

    def _denied(self, why: str) -> None:
        self._denials += 1
        if self._denials >= DENIALS and why != self._complaint:
            self._complaint = why
            _log.error(
                "access is denied; locks are lost, unsaved files are set aside, and programs get EACCES",
                url=str(self.url),
                why=why,
            )
        if self._denials == DENIALS:
            self._break(why, errno.EACCES)
            self._reset(DENIED)

    def _complain(self, failed: NotFound) -> None:
        """Log what has to be fixed before a connection is possible: only when it changes, and not too often."""
        if failed.end is StreamEnd.LOST:
            _log.debug("no node accepts the session", url=str(self.url), why=str(failed))
            return
        why, now_s = self._why(failed), self._clock.time()
        if why != self._complaint and now_s - self._complained_s >= COMPLAINT_S:
            self._complaint, self._complained_s = why, now_s
            _log.error("cannot reach the metadata servers; this needs to be fixed", url=str(self.url), why=why)

    def _why(self, failed: NotFound) -> str:
        """The nodes' errors, in an order that is the same for every attempt, and any certificate of ours that has expired."""
        said = "; ".join(sorted({f"{address}: {ended}" for address, ended in failed.failures}))
        expired = self._expired(failed)
        return f"{said}. {expired}" if expired else said

    async def _ask_others(self) -> None:
        """Ask whether another node leads by now. If so, it replaces the one in use."""
        try:
            found = await self._dialer.search(self._attach(), others_only=True)
        except NotFound as failed:
            _log.debug("no other node leads", url=str(self.url), why=str(failed))
        else:
            if self._outcome is not None and not self._outcome.done():
                self._outcome.set_result(found)
            else:
                found.stream.abort()
        finally:
            self._probe = None

    async def _take_over(self, found: Found) -> ClientStream:
        """Continue with another node, which leads while the one in use does not answer."""
        _log.warning("the metadata server does not answer, another one leads", url=str(self.url), leader=str(found.address))
        self._reset(LOST)  # first: it adds the holds of cached opens
        if not self._session.holds_only(found.attach.open_inodes):  # another inode was opened since that attach
            await found.stream.close()
            return await self._redial(StreamEnded(StreamEnd.LOST, "another node leads", hint=found.address))
        return await self._take_up(found, self._session.id)

    async def _take_up(self, found: Found, session: int) -> ClientStream:
        """Resume the session, or replace it with a new one. Raises ClientError if neither is possible."""
        if session and found.attached.session != session:
            self._expire("the server no longer knows it")
        try:
            self._resume(found)
        except ClientError:
            await found.stream.close()
            raise
        return found.stream

    def _stream_ended(self, ended: StreamEnded) -> None:
        self._lease = CacheLease()
        self._session.give_up(ended.request, FsError(errno.EIO, str(ended)))
        if ended.end is StreamEnd.SESSION_OVER:
            self._become_dormant(str(ended))
            return
        _log.warning("the connection to the metadata service is lost", url=str(self.url), why=str(ended))
        self._reset(LOST)

    def _resume(self, found: Found) -> None:
        attached, uuid = found.attached, VolumeSettings.parse(found.attached.settings_json).uuid  # a new cluster reuses numbers
        # A successor has no settings yet.
        is_same = attached.volume_id == self.volume_id and (uuid == self.settings.uuid or not self.settings.store_url)
        if not is_same or attached.root != self.root:
            what = "directory" if is_same else "volume"
            raise ClientError(f"{self.url} is now another {what} than the mounted one. Unmount it, and mount it again.")
        if self._denials >= DENIALS:
            self._broken = None
            self._reset(EXPIRED)  # only now can open files be opened again
        self._denials = 0
        self._denied_backoff.reset()
        self.reconnects += 1
        self._complaint = ""
        self._adopt(found)
        self._session.resume(found.attach.open_inodes)
        _log.info("the metadata service is back", url=str(self.url), session=attached.session)
        self._reset(RECONNECTED)
        if self.membership is not None:
            self.membership.join_again()

    def _adopt(self, found: Found) -> None:
        attached = found.attached
        self._lease = CacheLease(found.asked_s, attached.lease_s) if attached.renews else CacheLease()
        self.settings = VolumeSettings.parse(attached.settings_json)
        self.cluster, self.lease_s = attached.cluster, attached.lease_s
        self.terms = Terms.parse(attached.grant_json)
        self._restricted = self.terms.restricts
        self.on_settings(self.settings)
        self._session.id = attached.session
        self._session.secret = attached.secret
        self.root = attached.root
        self.volume_id = attached.volume_id
        self.limited, self.cached_opens, self.uncached = attached.limited, attached.cached_opens, attached.uncached
        self.certificate_expires_s = attached.certificate_expires_s
        self.ttl_s = max(attached.ttl_ms, 1) / 1000
        self._due = False
        self._dialer.learn(attached.addresses, attached.sessions)
        if self._tick_timer is not None:
            self._tick_timer.cancel()  # a new session may have a shorter lease
        self._tick_timer = self._clock.call_later(TICK_S * self._lease.scale, self._tick)
        if self._heartbeat is None:
            self._heartbeat = self._clock.call_later(self.ttl_s / HEARTBEATS_PER_TTL, self._beat)

    def _become_dormant(self, why: str) -> None:
        _log.warning("the session has expired, and its locks with it", url=str(self.url), session=self.session_id, why=why)
        self._session.expire(FsError(errno.EIO, f"the session with the metadata service has expired: {why}"))
        self._backoff.reset()
        self._reset(DORMANT)

    def _expire(self, why: str) -> None:
        _log.error("the session has ended and cannot be woken", url=str(self.url), session=self.session_id, why=why)
        self._end_session(FsError(errno.EIO, f"the session with the metadata service has ended: {why}"), go_on=True)
        self._reset(EXPIRED)

    def _end_session(self, error: FsError, *, go_on: bool = False) -> None:
        self._session.end(error, go_on=go_on)
        self.inode_ids.clear()
        self.slice_ids.clear()

    def _reset(self, reason: str) -> None:
        if self.on_reset is not None:
            self.on_reset(reason)

    def _break(self, why: str, number: int = errno.EIO) -> None:
        self._lease = CacheLease()
        self._broken = FsError(number, why)
        self._end_session(self._broken)
        self._reset(EXPIRED)

    def _refusal(self, failed: NotFound) -> ClientError:
        return refusal(self.url, failed.end, self._why(failed), has_credentials=self._access.tls is not None)
