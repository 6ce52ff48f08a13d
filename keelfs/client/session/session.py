"""The state of a session with the metadata service, without I/O: requests, answers, and inodes that are held open.

It turns requests into frames, and responses into results; sender.py and receiver.py move the frames. Rules:
 - A request is encoded once, when it is submitted. After a lost connection the same bytes are sent again: same seq, same
   operation, in the order of submission. So the service's exactly-once rule (meta.proto) covers every change.
 - A change stays pending until it is answered, even if its caller is gone. Only then may `acked_seq` pass the change's seq,
   which lets the service forget the result. A read whose caller is gone is dropped if it was not sent yet.
 - Requests beyond the limits wait in a queue, first in, first out.
 - EINPROGRESS does not count as an answer: the request is *postponed*, and later sent again as it is. Only a lock request
   in a stand-in session fails with it, because a signal must be able to end that wait (files/locks.py).
 - `_held` counts the open handles, or *holds*, of each inode. The response to a request that opens a file adds a hold before
   the caller sees the response. When the last hold is dropped, a *release* is sent to the service.
"""

from __future__ import annotations

import asyncio
import errno
import secrets
import struct
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from keelfs.base.errors import FsError, Refusal
from keelfs.core.declaration import Does, Retry
from keelfs.core.operations import AWAITS_SOURCE, REQUESTS, requests_that
from keelfs.protos import meta_pb2 as pb
from keelfs.protos import packed_entries
from keelfs.protos.framing import PROTOCOL
from keelfs.protos.latency import Durations

SECRET_BYTES: Final = 32
_REQUESTS: Final = pb.ClientFrame.REQUESTS_FIELD_NUMBER << 3 | 2  # length-delimited
_ACKED_SEQ: Final = pb.ClientFrame(acked_seq=1).SerializeToString()[:-1]  # the tag of a varint
_RELEASED: Final = pb.ClientFrame(released=[0]).SerializeToString()[:-9]  # the tag of packed fixed64s
#: Lock requests. They fail when the session expires, even if it is woken later, because their results would refer to lost
#: locks.
OF_LOCKS: Final = requests_that(Does.LOCK)
_BLOCKING: Final = OF_LOCKS | {"acquire_lease"}
#: Requests that open a file in the session.
_OPENING: Final = requests_that(Does.OPEN)
#: Requests whose duration says nothing about the service's speed, or for which no program waits.
_UNTIMED: Final = frozenset(kind for kind, facts in REQUESTS.items() if not facts.timed)
_NOT_IN_THIS_SESSION: Final = FsError(errno.EINPROGRESS, "this mirror cannot reach its source, which grants the locks")
_DETACH: Final = pb.ClientFrame(detach=True).SerializeToString()

NEVER: Final = float("inf")


@dataclass(frozen=True, slots=True)
class FrameLimits:
    """Limits for requests and frames, lower than those of the service (docs/internals/client-protocol.md)."""

    in_flight_requests: int = 4096
    in_flight_bytes: int = 32 << 20
    frame_requests: int = 1024
    frame_bytes: int = 4 << 20  # a single larger request has a frame of its own
    request_bytes: int = 7 << 20
    frame_released: int = 4096


@dataclass(slots=True, eq=False)
class _Pending:
    id: int
    seq: int
    raw: bytes  # as encoded in a ClientFrame: tag, length, Request
    opens: bool
    deadline_s: float
    future: asyncio.Future[pb.Response]
    asked_s: float  # when the round trip began, or 0 if it is not timed
    sent: bool = False  # it was sent on some stream, so it may have taken effect


class Session:
    def __init__(self, limits: FrameLimits) -> None:
        self._limits = limits
        self._loop = asyncio.get_running_loop()
        #: Called with the answer and the seq of a change that other mounts have yet to acknowledge (visibility.py). It runs
        #: before the request's caller continues.
        self.on_unacknowledged: Callable[[pb.Response, int], None] = lambda response, seq: None
        #: Called with the future of a change that was refused with ECANCELED. It returns True if the change will be sent again,
        #: and the future then stays pending.
        self.on_cancelled: Callable[[asyncio.Future[pb.Response]], bool] = lambda future: False
        self.round_trips: Durations | None = None
        self.unpack: Callable[[pb.Response], None] = packed_entries.unpack
        self.last_id = 0
        #: The highest position in history that the service has shown, in this session or an earlier one.
        self.position = b""
        #: The `lease_time` at which the last granted attach or renewal was sent, in this session or an earlier one.
        self.served_s = 0.0
        self._screen: Callable[[pb.Request], bool] | None = None
        self._pending: dict[int, _Pending] = {}  # unanswered, by id, so in the order of submission
        self.id = 0
        self.secret = b""
        self._begin()

    def _begin(self) -> None:
        # The client chooses the next session's secret, so that a repeated attach does not create a second session.
        self._new_secret = secrets.token_bytes(SECRET_BYTES)
        self.is_dormant = False
        self._is_stand_in = False  # it exists only at a mirror, so no change that is sent takes effect
        self.may_block_others = False  # it has asked for a lock or used a lease, so it may have locks or claims
        self._conditions: dict[int, int] = {}  # by inode: the log index that its commits carry (`make_conditional`)
        self._last_seq = 0
        self.acked_seq = 0  # every seq up to this one is answered
        self._answered: set[int] = set()  # answered seqs above `acked_seq`
        self._waiting: deque[_Pending] = deque()  # not sent on this stream, a subset of _pending
        self._screened: list[_Pending] = []  # taken from `_waiting` until the next `set_screen`
        self.postponed: list[_Pending] = []
        self.why_postponed = ""  # the first reason that a server has given on this stream
        self.in_flight = 0  # requests that were sent on this stream and have no answer
        self._in_flight_bytes = 0
        self._held: dict[int, int] = {}
        self._released: dict[int, None] = {}  # no longer held, but not yet reported to the service
        self._openings_in_flight = 0
        self._forces_releases = False

    @property
    def unanswered(self) -> int:
        return len(self._pending)

    @property
    def wants_frame(self) -> bool:
        """Whether there are requests to send, or releases that must not wait any longer."""
        return bool(self._waiting) or (self._forces_releases and bool(self._released) and not self._openings_in_flight)

    @property
    def has_releases(self) -> bool:
        return bool(self._released)

    def held(self) -> dict[int, int]:
        """Open handles per inode."""
        return dict(self._held)

    def is_open(self, ino: int) -> bool:
        return ino in self._held

    # requests

    def submit(
        self,
        request: pb.Request,
        *,
        change: bool,
        deadline_s: float = NEVER,
        answer: asyncio.Future[pb.Response] | None = None,
        asked_s: float = 0.0,
    ) -> asyncio.Future[pb.Response]:
        """Queue `request`, and return the future of its response. Sets its id, and its seq if it is a change.

        If `answer` is given, it is used as that future. `asked_s` is the current time if the round trip should be timed, and
        otherwise 0.
        """
        future: asyncio.Future[pb.Response] = answer or self._loop.create_future()
        self.last_id = request.id = id = self.last_id + 1
        seq = self._last_seq + 1 if change else 0
        request.seq = seq
        if self._conditions:
            self._add_condition(request)
        body = request.SerializeToString()
        if len(body) > self._limits.request_bytes:
            if not future.done():  # `answer` may have been cancelled
                future.set_exception(FsError(errno.E2BIG, f"a request of {len(body)} bytes"))
            return future
        # Consume the seq only after the size check. A seq that is never answered would stop `acked_seq` forever.
        if change:
            self._last_seq = seq
        kind = request.WhichOneof("op")
        if request.at_ns or kind in _BLOCKING:
            self.may_block_others = True
        opens = kind in _OPENING or (kind == "lookup" and request.lookup.hold)
        pending = _Pending(
            id, seq, _delimited(body), opens, deadline_s, future, 0.0 if asked_s and kind in _UNTIMED else asked_s
        )
        self._pending[id] = pending
        self._waiting.append(pending)
        return future

    def expect(self, read: pb.Request) -> asyncio.Future[pb.Response]:
        """Return the future of a read that the service answers unasked, under `read.id`. It is sent only on a later stream."""
        raw = _delimited(read.SerializeToString())
        pending = self._pending[read.id] = _Pending(read.id, 0, raw, False, NEVER, self._loop.create_future(), 0.0, sent=True)
        self.in_flight += 1
        self._in_flight_bytes += len(raw)
        return pending.future

    def make_conditional(self, conditions: dict[int, int]) -> None:
        """Make commits fail if another session has written their file after a given log index.

        `conditions` maps inodes to log indexes. They also apply to commits that are already pending.
        """
        self._conditions |= conditions
        for pending in self._pending.values() if conditions else ():
            if pending.seq and self._add_condition(request := _request_of(pending)):
                pending.raw = _delimited(request.SerializeToString())

    def make_unconditional(self, ino: int) -> None:
        self._conditions.pop(ino, None)

    def _add_condition(self, request: pb.Request) -> bool:
        # A change under a lease (`at_ns`) already has its own `seen`, which must not be overwritten.
        seen = 0 if request.at_ns else self._conditions.get(request.commit_slices.ino, 0)
        if seen:
            request.seen = seen
        return bool(seen)

    def set_screen(self, screen: Callable[[pb.Request], bool] | None) -> None:
        """Ask `screen` before each request is sent. False holds it back until the next call of this, and FsError fails it."""
        self._screen = screen
        self._waiting.extendleft(reversed(self._screened))
        self._screened.clear()

    def _screen_waiting(self, screen: Callable[[pb.Request], bool]) -> None:
        waiting, self._waiting = self._waiting, deque()
        for pending in waiting:
            try:
                (self._waiting if screen(_request_of(pending)) else self._screened).append(pending)
            except FsError as error:
                self.give_up(pending.id, error)

    def time_batch(self, now_s: float) -> None:
        """Time the queued requests as one round trip, from now on."""
        if self._waiting and not self._waiting[-1].asked_s:
            self._waiting[-1].asked_s = now_s

    def next_frame(self, *, due: bool = False) -> bytes | None:
        """Return the next frame, or None if there is nothing to send. With `due`, always return a frame, even an empty one."""
        releases = b""
        # The service records only whether an inode is held, not how many times. An open in flight may turn out to be for a
        # released inode, and the release would then cancel the new hold. So releases wait until no open is in flight.
        if self._released and not self._openings_in_flight and (due or self._forces_releases or self._waiting):
            releases = self._next_releases()
        parts = self._next_requests()
        if releases:
            parts.append(releases)
        elif not parts and not due:
            return None
        if self.acked_seq:
            parts.append(_ACKED_SEQ + _varint(self.acked_seq))
        return b"".join(parts)

    def detach_frame(self) -> bytes:
        return (_ACKED_SEQ + _varint(self.acked_seq) if self.acked_seq else b"") + _DETACH

    def _next_requests(self) -> list[bytes]:
        if self._screen is not None:
            self._screen_waiting(self._screen)
        limits, waiting = self._limits, self._waiting
        parts: list[bytes] = []
        size = 0
        while waiting and self.in_flight < limits.in_flight_requests and len(parts) < limits.frame_requests:
            pending = waiting[0]
            cost = len(pending.raw)
            if parts and size + cost > limits.frame_bytes:
                break
            if self.in_flight and self._in_flight_bytes + cost > limits.in_flight_bytes:
                break
            # Let the opens in flight drain, so that overdue releases can be sent. Later requests wait too, to keep their order.
            if pending.opens and self._forces_releases and self._released:
                break
            waiting.popleft()
            # Only a read may be dropped when its caller is gone. Dropping a change would leave a gap in the answered seqs.
            if pending.seq == 0 and pending.future.done():
                del self._pending[pending.id]
                continue
            parts.append(pending.raw)
            pending.sent |= not self._is_stand_in
            size += cost
            self._openings_in_flight += pending.opens
            self.in_flight += 1
            self._in_flight_bytes += cost
        return parts

    def _next_releases(self) -> bytes:
        inodes = list(self._released)[: self._limits.frame_released]
        for ino in inodes:
            del self._released[ino]
        self._forces_releases = self._forces_releases and bool(self._released)
        return _RELEASED + _varint(8 * len(inodes)) + struct.pack(f"<{len(inodes)}Q", *inodes)

    # responses

    def set_position(self, position: bytes) -> None:
        """Remember a position. Call this before anything that came with it is used."""
        self.position = position

    def set_served(self, served_s: float) -> None:
        self.served_s = served_s

    def take(self, responses: Iterable[pb.Response], now_s: float = 0.0) -> None:
        """Complete the requests that these responses answer. Responses to unknown requests are ignored."""
        pop = self._pending.pop
        for response in responses:
            if response.errno == errno.EINPROGRESS:
                self.why_postponed = self.why_postponed or response.detail
                self._postpone(response.id)
                continue
            pending = pop(response.id, None)
            if pending is None:
                continue
            self.in_flight -= 1
            self._in_flight_bytes -= len(pending.raw)
            if pending.asked_s and self.round_trips is not None:
                self.round_trips.observe(now_s - pending.asked_s)
            if pending.seq:
                self._settle(pending.seq)
                if response.unacknowledged:
                    self.on_unacknowledged(response, pending.seq)
            # The service holds the inode even if the caller is gone, so this must run before the check of the future.
            if pending.opens:
                self._opened(pending, response)
            future = pending.future
            if future.done() or (response.errno == errno.ECANCELED and self.on_cancelled(future)):
                continue
            if response.packed_entries:
                self.unpack(response)
            if response.errno:
                # A Refusal promises that the change was not applied. ESTALE cannot promise that: it means that the session has
                # ended, and an earlier transmission of the change may have taken effect.
                error_class = FsError if response.errno == errno.ESTALE else Refusal
                future.set_exception(error_class(response.errno, response.detail))
            else:
                future.set_result(response)

    def _postpone(self, id: int) -> None:
        """Put a request aside after EINPROGRESS. It stays pending and keeps its seq.

        It no longer counts as in flight, or a blocked create would hold back the session's releases.
        """
        if (pending := self._pending.get(id)) is not None:
            self.in_flight -= 1
            self._in_flight_bytes -= len(pending.raw)
            self._openings_in_flight -= pending.opens
            if self._is_stand_in and _kind_of(pending) in OF_LOCKS:
                self.give_up(id, _NOT_IN_THIS_SESSION)
            else:
                self.postponed.append(pending)

    def queue_postponed(self) -> None:
        self._waiting.extend(self.postponed)
        self.postponed.clear()

    def _settle(self, seq: int) -> None:
        """Mark a seq as answered, and advance `acked_seq` as far as there is no gap.

        The service forgets the results up to `acked_seq`. If `acked_seq` passed an unanswered change, that change could not get
        its result when it is sent again.
        """
        if seq != self.acked_seq + 1:
            self._answered.add(seq)
            return
        answered = self._answered
        while seq + 1 in answered:
            seq += 1
            answered.remove(seq)
        self.acked_seq = seq

    def _opened(self, pending: _Pending, response: pb.Response) -> None:
        self._openings_in_flight -= 1
        if response.errno or not response.attr:
            return
        ino = int.from_bytes(response.attr[:8], "little")
        self.hold(ino)
        if pending.future.done():  # the caller is gone and will not close it
            self.release(ino)

    def pass_deadlines(self, now_s: float) -> None:
        """Fail requests past their deadline. A change stays pending: it may have taken effect, and needs its answer."""
        for pending in self._pending.values():
            if pending.deadline_s <= now_s and not pending.future.done():
                pending.future.set_exception(FsError(errno.ETIMEDOUT, "the metadata service did not answer in time"))

    # open inodes

    def hold(self, ino: int) -> None:
        """Count one more open handle."""
        self._held[ino] = self._held.get(ino, 0) + 1
        # Cancel a release that has not been sent, or the service would drop its hold on a file that is open again.
        self._released.pop(ino, None)

    def release(self, ino: int) -> None:
        """Count one open handle less. Does nothing if the inode is not held, because its session has expired."""
        count = self._held.get(ino, 0)
        if count > 1:
            self._held[ino] = count - 1
        elif count:
            del self._held[ino]
            self._released[ino] = None

    def force_releases(self) -> None:
        """Hold back opening requests until the releases, which have waited long enough, are sent."""
        self._forces_releases = bool(self._released)

    # streams

    def attach(self, volume: str, subdir: bytes, client: str) -> pb.Attach:
        """Build the first message of a stream, which begins a new session, or resumes this one and lists its open inodes."""
        return pb.Attach(
            volume=volume,
            subdir=subdir,
            session=self.id,
            secret=self.secret,
            client=client,
            open_inodes=list(self._held) if self.id else (),
            position=self.position,
            protocol=PROTOCOL,
            acknowledges=True,
            reports_reads=True,
            wakes=self.is_dormant,
            new_secret=b"" if self.id else self._new_secret,
        )

    def accepted(self, attached: pb.Attached) -> None:
        """Store the session's number and secret from an accepted attach."""
        self.id, self.secret = attached.session, attached.secret
        self._is_stand_in = attached.stand_in

    def holds_only(self, listed: Iterable[int]) -> bool:
        """Whether all held inodes are among those that an attach has listed."""
        return self._held.keys() <= set(listed)

    def resume(self, listed: Iterable[int]) -> None:
        """Queue all unanswered requests again for a new stream.

        `listed` has the inodes that the attach reported as open.
        """
        self.is_dormant, self.why_postponed = False, ""
        # The service now holds exactly the listed inodes, so only those that were closed since the attach need a release.
        self._released = {ino: None for ino in listed if ino not in self._held}
        self._forces_releases = False
        self.in_flight = self._in_flight_bytes = self._openings_in_flight = 0
        for pending in [candidate for candidate in self._pending.values() if candidate.seq == 0 and candidate.future.done()]:
            del self._pending[pending.id]
        # `_pending` is in the order of submission, and includes postponed requests. Changes keep their seqs, so a change that
        # was already applied gets its stored result instead of being applied twice.
        self._waiting = deque(self._pending.values())
        self._screened.clear()
        self.postponed.clear()

    def give_up(self, id: int, error: FsError) -> None:
        """Fail a request if it is unanswered, and never send it again. It must be neither queued nor in flight on a stream."""
        if (pending := self._pending.pop(id, None)) is None:
            return
        if pending.seq:
            # No answer will come for this seq, so `acked_seq` would otherwise never pass it.
            self._settle(pending.seq)
        if not pending.future.done():
            pending.future.set_exception(FsError(error.errno, error.detail))

    def expire(self, error: FsError) -> None:
        """Mark the session as dormant: drop its holds, and fail requests about locks. The next attach wakes it."""
        self.is_dormant = True
        self._held.clear()
        self._give_up_locks(error)

    def _give_up_locks(self, error: FsError) -> None:
        for pending in [pending for pending in self._pending.values() if _kind_of(pending) in OF_LOCKS]:
            self.give_up(pending.id, _NOT_IN_THIS_SESSION if self._is_stand_in else error)

    def end(self, error: FsError, *, go_on: bool = False) -> None:
        """End the session: fail its unanswered requests and drop its holds. The next attach begins a new session.

        With `go_on`, some requests are queued for the new session instead of failing. Such a request must not depend on the old
        session, and it must be either unsent or safe to repeat.
        """
        was_stand_in = self._is_stand_in
        if was_stand_in and go_on:
            self._give_up_locks(error)
        unanswered, self._pending = self._pending, {}
        self.id = 0
        self.secret = b""
        self._begin()
        has_gap = False  # a change under a lease is lost, and later changes may build on it
        for pending in unanswered.values():
            if pending.future.done():
                continue
            request = _request_of(pending)
            has_gap = has_gap or bool(request.at_ns or request.after)
            # A stand-in has applied nothing and granted nothing, so nothing ties a change to it.
            has_awaited_source = was_stand_in and not pending.sent and request.WhichOneof("op") in AWAITS_SOURCE
            if go_on and (has_awaited_source or _may_repeat(pending, request, has_gap)):
                self._ask_again(pending, request)
            else:
                pending.future.set_exception(FsError(error.errno, error.detail))

    def _ask_again(self, pending: _Pending, request: pb.Request) -> None:
        """Queue a request of the old session for the next session."""
        if pending.seq:
            # Seqs are numbered per session, so the old `after` and `seq` would refer to other changes.
            request.after = 0
            self._last_seq = pending.seq = request.seq = self._last_seq + 1
            pending.raw = _delimited(request.SerializeToString())
        self._pending[pending.id] = pending
        self._waiting.append(pending)


def _may_repeat(pending: _Pending, request: pb.Request, has_gap: bool) -> bool:
    """Return whether a request of the old session is safe in the next session."""
    kind = request.WhichOneof("op")
    retry = REQUESTS[kind].retry if kind else Retry.ALWAYS
    # The new session lacks the old session's results, so a change that was already sent could be applied twice.
    if retry is Retry.NEVER or (retry is Retry.IF_UNSENT and (has_gap or pending.sent)):
        return False
    # If the service's state was rolled back, a truncate to a nonzero size could put zeros in place of the lost data.
    return not request.setattr.size


def _kind_of(pending: _Pending) -> str | None:
    return _request_of(pending).WhichOneof("op")


def _request_of(pending: _Pending) -> pb.Request:
    (raw,) = pb.ClientFrame.FromString(pending.raw).requests
    return pb.Request.FromString(raw)


def _varint(value: int) -> bytes:
    if value < 0x80:
        return bytes((value,))
    out = bytearray()
    while value >= 0x80:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


def _delimited(body: bytes) -> bytes:
    """Encode `body` as an element of ClientFrame.requests.

    Serialized messages can be concatenated, so a frame is built by joining such elements. That takes a third of the time of
    building a ClientFrame around a single request.
    """
    size = len(body)
    if size < 0x80:
        return bytes((_REQUESTS, size)) + body
    return bytes((_REQUESTS,)) + _varint(size) + body
