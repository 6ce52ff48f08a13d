"""Handles the frames of client streams while this node leads.

Each request of a frame goes to queries or writes, and the answer goes to the stream. There is one object per leadership
(leader_state.py), and its streams end with it. A late answer only sees the old tables and does no harm.

Frames are decoded here, so that an invalid one ends its own stream with a clear status. There is no task per frame or request.
Changes are answered by a callback when their entry is applied. Reads are answered while the frame is processed; in a cluster,
all reads of a frame share one callback, which runs once the state is known to be current. Work beyond an identity's
turn waits in the stream's lane (limits/turns.py).

Damaged metadata fails a request (queries.py) or the stream. An unexpected exception stops the server (`on_fatal`), because it
must not be reported as a client error.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
from functools import partial
from typing import TYPE_CHECKING, Final

import structlog

from metaserver import wire
from metaserver.access.guard import Forbidden
from metaserver.access.permits import REVIEW_S, Permit
from metaserver.core import machine, reads
from metaserver.core.access import grant as grants
from metaserver.core.cluster import mirror
from metaserver.core.entry import (
    AddGrant,
    Clone,
    CloseSession,
    CommitSlices,
    Item,
    LeaseIds,
    MkDir,
    Result,
    RevokeGrant,
    SetLock,
    SetVolume,
)
from metaserver.core.errors import CorruptState, FsError
from metaserver.core.lock.locks import F_UNLCK
from metaserver.core.model import FENCED_SEQ
from metaserver.lease import footprint
from metaserver.limits.turns import Lane
from metaserver.limits.weights import EXTRA, UNIT_BYTES, UNIT_S
from metaserver.mirror.forwarded_session import SourceAway
from metaserver.session.cache_interest import changes_data
from metaserver.session.lock_counts import too_many_locks
from metaserver.session.open_files import too_many_open
from metaserver.session.queries import QUERIES
from metaserver.session.read_barrier import NoQuorum
from metaserver.session.renewals import Renewals
from metaserver.session.sessions import AttachRefused
from metaserver.session.streams import DETACHED, FAILED, FENCED, GONE, MOVED, STOPPING, UNACKNOWLEDGED, Ending, Stream, broken
from metaserver.store.errors import StoreFull
from protos import meta_pb2
from protos.lease_times import CACHED_S, LEASE_S
from protos.meta_pb2 import End, Notification
from raft.errors import NotLeader, OutcomeUnknown, ReplicationError, Stopped

if TYPE_CHECKING:
    from collections.abc import Coroutine, MutableSequence

    from metaserver.access.caller import Caller
    from metaserver.core.model import Volume
    from metaserver.leader.leader_state import ServerResources
    from metaserver.leader.writes import Done, Writes
    from metaserver.replica.observers import Handlers
    from metaserver.session.acknowledgements import Acknowledgements
    from metaserver.session.attachments import Attachments
    from metaserver.session.lock_counts import LockCounts
    from metaserver.session.queries import Queries
    from metaserver.session.sessions import LiveSession

    #: The reads of one frame, each with the name of its operation.
    Reads = list[tuple[meta_pb2.Request, str]]


_log = structlog.get_logger(__name__)

_REVIEWS: Final = 64  # take about a millisecond
#: How far a seq may be ahead of the acknowledged one. The state keeps the results in between.
RESULTS_MAX: Final = 1 << 18
#: Memory beyond the bytes on the wire: of a decoded message that waits, and of a request within its frame.
_WAITING_BYTES: Final = 1024
_ENCODED_BYTES: Final = 32


def _waiting_bytes(received: wire.Received) -> int:
    return _WAITING_BYTES + received[0].ByteSize()


def _damaged(damage: CorruptState) -> Ending:
    _log.error("a stream ends on damaged metadata", damage=str(damage))
    detail = f"the metadata is damaged: {damage}; repair it with `keelfs fsck --repair`"
    return Ending(End.UNAVAILABLE, "failed", detail, errno.EIO)


def _return_heard(stream: Stream, request_id: int) -> None:
    stream.in_flight -= 1
    stream.frame.responses.add(id=request_id)
    stream.wake()


class SessionStreams:
    """All client streams of one leadership."""

    def __init__(
        self,
        resources: ServerResources,
        queries: Queries,
        attachments: Attachments,
        *,
        writes: Writes,
        locks: LockCounts,
        acknowledgements: Acknowledgements,
    ) -> None:
        self._resources = resources
        self._txn = resources.store
        self._clock = resources.clock
        self._identities = attachments.identities
        self._pressure = resources.pressure
        self._on_fatal = resources.on_fatal
        self._in_flight_max = resources.config.in_flight_max
        self._queries = queries
        self._open_files = queries.open_files
        self._interest = queries.interest
        self._reservations = queries.reservations
        self._writes = writes
        self._attachments = attachments
        self._permits = attachments.permits
        self._sessions = attachments.sessions
        self._locks = locks
        self._acknowledgements = acknowledgements
        self._lessor = queries.lessor
        self._leases = queries.lessor.table
        self._admission = queries.lessor.admission
        self._barrier = attachments.barrier  # reads wait for it; None on a single node, whose state is always current
        self._forwarded_sessions = attachments.forwarded_sessions
        self._streams: set[Stream] = set()
        self._renewals = Renewals(self._barrier, self.ending_of)
        self._former: dict[int, set[Stream]] = {}  # by session: streams that have ended, but whose leases have not
        self._tasks: set[asyncio.Task[None]] = set()
        self._closed: Ending | None = None

    def __len__(self) -> int:
        return len(self._streams)

    def close(self, ending: Ending) -> None:
        """End every stream and refuse new ones. Only the first call's ending counts."""
        self._closed = self._closed or ending
        self.end_streams(self._closed)

    def end_streams(self, ending: Ending) -> None:
        """End every stream. The clients may reconnect."""
        for stream in tuple(self._streams):
            stream.end(ending)

    def announce_members(self) -> None:
        """Send every client the current addresses of the nodes."""
        members = Notification(members=meta_pb2.Members(addresses=self._resources.addresses()))
        for stream in self._streams:
            stream.notify(members)

    def announce_limits(self, volume: int, limited: bool) -> None:
        """Tell every client of a volume whether it has limits now."""
        for stream in self._streams:
            if stream.volume == volume:
                stream.notify(Notification(limits_changed=meta_pb2.LimitsChanged(limited=limited)))

    def want_room(self, session: int, pool: int) -> bool:
        """Ask a session to return unused quota reservations. Returns False if it has no stream now."""
        live = self._sessions.get(session)
        if live is None or live.stream is None:
            return False
        live.stream.notify(Notification(room_wanted=meta_pb2.RoomWanted(pool=pool)))
        return True

    @property
    def handlers(self) -> Handlers:
        opening = {kind: self._on_opened for kind, operation in machine.OPS.items() if operation.opens}
        granting = dict.fromkeys((AddGrant, RevokeGrant), self._on_grant_changed)
        return {**opening, **granting, SetLock: self._on_unlocked, CloseSession: self._on_unlocked, SetVolume: self._on_moved}

    def _on_opened(self, item: Item, result: Result) -> None:
        """Record a created file as open in its session."""
        session, inode = self._sessions.get(item.session), result.inode
        if inode is not None and session is not None and (not result.again or self._may_reopen(session, inode.ino)):
            self._open_files.add(item.session, inode.ino)

    def _may_reopen(self, session: LiveSession, ino: int) -> bool:
        """An old seq must not open a file that is outside the session's subtree by now."""
        try:
            inode = footprint.find(self._txn, ino)
            if inode is None or session.permit is None:
                return False
            return reads.is_removed(self._txn, inode) or session.permit.subtree.contains(inode)
        except CorruptState:  # an observer must not fail
            return False

    def _on_unlocked(self, _: Item, result: Result) -> None:
        """Notify sessions of granted locks. A session without a stream asks for its locks when it reconnects."""
        for number, seq in result.granted:
            waiting = self._sessions.get(number)
            if waiting is not None and waiting.stream is not None:
                waiting.stream.notify(Notification(lock_granted=meta_pb2.LockGranted(seq=seq)))

    def _on_moved(self, item: Item, _: Result) -> None:
        """End a volume's streams when its data moves, or its rules change: clients learn both when they attach again."""
        if isinstance(item.op, SetVolume) and (item.op.moves_data or item.op.changes_rules):
            for stream in [one for one in self._streams if one.volume == item.op.volume]:
                stream.end(MOVED)

    def _on_grant_changed(self, item: Item, _: Result) -> None:
        """Apply a new or revoked grant before the administrator gets the answer."""
        assert isinstance(item.op, AddGrant | RevokeGrant)
        name = item.op.name if isinstance(item.op, RevokeGrant) else grants.decode(item.op.grant_json).name
        for session in self.all_sessions():
            if session.permit is None or session.permit.caller.depends_on(name):
                self._review(session)

    async def review_sessions(self) -> None:
        """Check all sessions against their grants, again and again."""
        while True:
            await asyncio.sleep(REVIEW_S)
            for at, session in enumerate(self.all_sessions(), 1):
                self._review(session)
                if at % _REVIEWS == 0:
                    await asyncio.sleep(0)

    def all_sessions(self) -> list[LiveSession]:
        """At a mirror, this includes the sessions that it forwards."""
        return [*self._sessions, *(one.forwarded.session for one in self._streams if one.forwarded is not None)]

    def _review(self, session: LiveSession) -> None:
        ending = self._permits.review(session)
        if ending is None:
            return
        if session.stream is not None:
            session.stream.end(ending)
        if ending.code == End.PERMISSION_DENIED:
            self.fence(session.id, ending.detail)

    def ending_of(self, error: ReplicationError) -> Ending:
        """The ending for a client whose operation was not logged, or may not have been. The client sends it again with the same
        seq."""
        if self._closed is not None:
            return self._closed
        if isinstance(error, NotLeader) or type(error) is OutcomeUnknown:  # the latter when this node has just lost the lead
            return Ending(End.UNAVAILABLE, "not-leader", str(error))
        if isinstance(error, NoQuorum):
            return Ending(End.UNAVAILABLE, "no-quorum", str(error))
        if isinstance(error, Stopped):
            return STOPPING
        return Ending(End.UNAVAILABLE, "failed", str(error))

    # --- one stream ---

    async def begin(self, raw: bytes, caller: Caller) -> tuple[LiveSession, Stream] | Ending:
        """Attach a client with its first frame. Returns the session and its new stream, in which `attached` is already queued,
        or the reason for a refusal."""
        try:
            if (refusal := self._closed) is not None:
                return refusal
            frame = wire.decode_frame(raw)
            session, volume, permit, forwarded = await self._attachments.attach(frame, caller)
            if (refusal := self._closed) is not None:
                return refusal
            stream = Stream(volume=session.volume, session=session.id)
            stream.forwarded = forwarded
            stream.guard = self._permits.guard(permit, session.id)
            stream.acknowledges = frame.attach.acknowledges and not frame.attach.relayed
            stream.leases = frame.attach.leases and stream.acknowledges and forwarded is None and permit.allows_leases
            if frame.attach.relayed:
                stream.position = self._resources.position
            self._connect(session, stream, volume, permit, resumed=bool(frame.attach.session))
            self._review(session)  # the grant may have changed while the attach waited
        except wire.FrameError as error:
            return broken(str(error))
        except AttachRefused as refused:
            return refused.ending
        except ReplicationError as error:
            return self.ending_of(error)
        except CorruptState as damage:
            return _damaged(damage)
        except Exception as error:
            self._on_fatal(error)
            return FAILED
        return session, stream

    def take(self, session: LiveSession, stream: Stream, raw: bytes) -> None:
        """Handle one more frame. An invalid frame ends the stream."""
        if stream.ending is not None:
            return
        try:
            if stream.detaching:
                raise wire.FrameError("nothing may follow `detach`")
            self._sessions.spoke(session)
            lane, began_s = stream.lane, session.heard_s
            frame = wire.decode_frame(raw)
            self._hear(session, stream, frame)
            if lane.begin(began_s):
                self._handle(session, stream, frame)
                lane.finish(began_s)
            else:
                if frame.requests or frame.released or frame.opened or frame.returned or stream.forwarded is not None:
                    size = len(raw) + _WAITING_BYTES + _ENCODED_BYTES * len(frame.requests)
                    lane.put_off(partial(self._handle, session, stream, frame), size)
                lane.received(began_s)
            if frame.detach:
                stream.detaching = True
                if stream.forwarded is None:  # otherwise the source ends the session
                    lane.put_off(lambda: self._start(self._detach(session, stream)))
        except Exception as error:
            self._fail(stream, error)

    def _fail(self, stream: Stream, error: Exception) -> None:
        """End a stream whose work has raised an exception."""
        if isinstance(error, wire.FrameError):
            stream.end(broken(str(error)))
        elif isinstance(error, CorruptState):
            stream.end(_damaged(error))
        else:
            self._on_fatal(error)
            stream.end(FAILED)

    def busy(self, stream: Stream) -> bool:
        """Whether `room` would wait: the caller should not take the next frame yet."""
        return self._writes.full or stream.full(self._in_flight_max) or stream.lane.is_full or self._pressure.overloaded

    async def room(self, stream: Stream) -> None:
        """Return when there is room for more requests or the stream ends."""
        try:
            await self._writes.room()
            await stream.lane.room()
            await stream.pause(self._in_flight_max)
            if self._pressure.overloaded:
                with contextlib.suppress(StoreFull):  # operations that free space are still accepted, and must not wait
                    await self._pressure.below_limit()
        except Exception as error:  # otherwise the stream would stall silently
            self._on_fatal(error)
            stream.end(FAILED)

    def leave(self, session: LiveSession, stream: Stream) -> None:
        """Clean up after a stream that has ended for any reason. The session continues until it expires."""
        stream.end(GONE)  # late answers must not touch tables that the stream has left
        self._streams.discard(stream)
        self._identities.leave(stream)
        left_s = stream.lease_ends_s - self._resources.clock()
        if stream.acknowledges and left_s > 0 and not stream.detaching:
            self._former.setdefault(session.id, set()).add(stream)
            asyncio.get_running_loop().call_later(left_s, self._forget, stream)
        else:
            self._forget(stream)
        self._sessions.disconnect(session, stream)
        if stream.forwarded is not None and self._forwarded_sessions is not None:
            self._forwarded_sessions.left(stream.forwarded)

    def _forget(self, stream: Stream) -> None:
        """Nobody waits any more for what this stream's client may have cached."""
        began_s = self._clock()
        self._interest.leave(stream)
        stream.lane.share.charge(self._clock() - began_s)
        self._acknowledgements.leave(stream)
        former = self._former.get(stream.session, set())
        former.discard(stream)
        if not former:
            self._former.pop(stream.session, None)

    def _renew(self, stream: Stream) -> None:
        """Renew a lease. The client has dropped the caches of its former streams, so only its kernel's are left to expire."""
        self._renewals.ask(stream)
        for former in self._former.pop(stream.session, ()):
            asyncio.get_running_loop().call_later(CACHED_S, self._forget, former)

    async def _detach(self, session: LiveSession, stream: Stream) -> None:
        """Close the session at the client's request."""
        try:
            await self._sessions.close(session, expired=False)
            stream.end(DETACHED)
        except ReplicationError as error:
            stream.end(self.ending_of(error))
        except Exception as error:
            self._on_fatal(error)
            stream.end(FAILED)

    def _start(self, body: Coroutine[None, None, None]) -> None:
        task = asyncio.create_task(body)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    # --- attach ---

    def _connect(self, session: LiveSession, stream: Stream, volume: Volume, permit: Permit, *, resumed: bool) -> None:
        """Connect the stream to the session and queue `attached` in a frame of its own."""
        session.permit = permit
        attached = stream.frame.attached
        attached.grant_json = grants.encode(permit.grant)
        attached.certificate_expires_s = session.certificate.expires_s if session.certificate is not None else 0
        attached.session = session.id
        attached.secret = session.secret
        attached.root = session.root
        with contextlib.suppress(FsError):  # destroyed meanwhile
            volume = reads.volume(self._txn, volume.id)  # its settings may have changed while the attach waited
        attached.settings_json = mirror.settings_for_mount(self._txn, volume)
        forwarded = stream.forwarded
        attached.ttl_ms = int((self._sessions.ttl_s if forwarded is None else forwarded.ttl_s) * 1000)
        attached.resumed = resumed
        attached.renews = stream.acknowledges
        stream.lease_ends_s = self._resources.clock() + LEASE_S
        attached.protocol = wire.PROTOCOL
        attached.volume_id = volume.id
        source = mirror.find(self._txn)
        attached.cluster = source.cluster if source is not None else self._resources.cluster_id()
        attached.addresses.extend(self._resources.addresses())
        attached.limited = self._reservations.limited(volume.id) if forwarded is None else forwarded.limited
        self._reservations.drop_session(session.id)
        stream.cut()
        stream.identity = self._identities.of(permit.caller)
        stream.lane = Lane(stream.identity.share, stream, self._in_flight_max, partial(self._fail, stream))
        self._identities.join(stream.identity, stream)
        self._streams.add(stream)
        self._interest.join(stream)
        self._sessions.connect(session, stream)
        self._leases.connected(session.id, leases=stream.leases)
        if forwarded is not None:
            forwarded.join(stream)

    # --- frames and requests ---

    def _hear(self, session: LiveSession, stream: Stream, frame: meta_pb2.ClientFrame) -> None:
        """Handle the part of a frame that must not wait for a turn: renewal and acknowledgements. Raises FrameError."""
        if frame.HasField("attach"):
            raise wire.FrameError("`attach` is for the first frame of a stream only")
        stream.lease_ends_s = session.heard_s + LEASE_S
        if frame.renew:
            self._renew(stream)
        if (acked_seq := frame.acked_seq) > session.acked_seq:
            if acked_seq == FENCED_SEQ:
                raise wire.FrameError(f"an `acked_seq` of {FENCED_SEQ} is reserved")
            session.acked_seq = acked_seq
        if frame.heard:
            self._acknowledgements.heard(stream, frame.heard)

    def _handle(self, session: LiveSession, stream: Stream, frame: meta_pb2.ClientFrame) -> None:
        """Handle the rest of a frame: released and opened inodes, returned leases, requests. Raises FrameError."""
        if frame.released:
            self._open_files.release(session.id, frame.released)
        if stream.leases and frame.opened and not self._note_open(stream, frame.opened):
            frame.ClearField("released")
            stream.lane.interrupt(partial(self._handle, session, stream, frame))
            return
        requests = wire.decode_requests(frame)
        if frame.returned:
            stream.recalls = max(stream.recalls - len(frame.returned), 0)
            self._leases.returned(session.id, frame.returned)
        forwarded = stream.forwarded
        if forwarded is not None:
            requests = forwarded.pass_on(frame, requests)
        if requests:
            self._carry_out(session, stream, requests)

    def _note_open(self, stream: Stream, inodes: MutableSequence[int]) -> bool:
        """Record files that a mount has opened under a lease, and take them off the list. False if the turn ends first."""
        while inodes and self._clock() <= stream.lane.ends_s:
            ino = inodes.pop()
            if not self._open_files.is_full(stream.session, leased=True) and self._admission.may_be_open(stream, ino):
                self._open_files.add(stream.session, ino)
        return not inodes

    def _defers(self, session: LiveSession, stream: Stream, received: wire.Received, kind: str, reported: bool) -> bool:
        """Put off a request if a lease is in its way. `reported`: see Admission.defers."""
        again = partial(self._resume, session, stream, received)
        deferred = self._admission.defers(stream, received[0], kind, again, reported=reported)
        if deferred:
            stream.in_flight += 1
            stream.lane.hold(_waiting_bytes(received))
        return deferred

    def _resume(self, session: LiveSession, stream: Stream, received: wire.Received, reported: bool) -> None:
        """The leases in a request's way were returned. Others may be in its way by now."""
        stream.in_flight -= 1
        stream.lane.resume(partial(self._carry_out, session, stream, [received], reported=reported), _waiting_bytes(received))

    def _carry_out(
        self, session: LiveSession, stream: Stream, requests: list[wire.Received], *, reported: bool = False
    ) -> None:
        changes, queries, forwarded = wire.CHANGES, self._queries, stream.forwarded
        barrier = forwarded if forwarded is not None and forwarded.strong else self._barrier
        waiting: Reads = []
        may_wait = self._admission.concerns(stream)
        lane, clock, pending = stream.lane, stream.lane.share.clock, iter(requests)
        share = lane.share
        for request, sent in pending:
            if stream.ending is not None:
                return  # the client asks again on another stream
            kind = request.WhichOneof("op") or ""
            is_change = kind in changes
            if clock() > lane.ends_s or (is_change and share.writes >= share.terms.writes):
                rest = partial(self._carry_out, session, stream, [(request, sent), *pending], reported=reported)
                lane.interrupt(rest, writes=is_change)
                break
            raw = sent
            if stream.guard is not None and kind:
                if self._is_refused(session, stream, request, kind):
                    continue
                raw = request.SerializeToString()  # the guard may have altered it
            if is_change and request.at_ns:
                self._journaled(session, stream, request, kind, raw)
            elif kind and may_wait and self._defers(session, stream, (request, raw), kind, reported):
                continue
            elif is_change:
                self._change(session, stream, request, kind, raw)
            elif kind == "await_heard":  # it reads no state, so it needs no barrier
                stream.in_flight += 1
                self._acknowledgements.answer(session.id, request.await_heard.seq, partial(_return_heard, stream, request.id))
            elif kind not in QUERIES:
                wire.encode_error(stream.frame, request.id, FsError(errno.ENOSYS, "this server knows no such operation"))
            elif barrier is None:
                queries.answer(session, stream, request, kind)
            else:
                waiting.append((request, kind))
        if stream.backlog_bytes:  # changes are answered later
            stream.wake()
        if waiting and barrier is not None:
            stream.in_flight += len(waiting)
            barrier.wait(lambda error: lane.resume(partial(self._answer_reads, session, stream, waiting, error)))

    def _is_refused(self, session: LiveSession, stream: Stream, request: meta_pb2.Request, kind: str) -> bool:
        """Ask the stream's guard, and answer a request that it refuses."""
        assert stream.guard is not None
        assert session.permit is not None
        try:
            stream.guard.check(request, kind)
        except FsError as error:
            first = machine.find_result(self._txn, session.id, request.seq) if kind in wire.CHANGES else None
            if first is not None:  # sent again: its inodes may be gone by now
                self._admission.end(session.id, request.seq)
                wire.encode_result(stream.frame, request.id, first)
                return True
            if isinstance(error, Forbidden):
                why = "an inode is outside the grant" if error.errno == errno.ENOENT else error.detail
                self._permits.policy.note_refusal(session.permit.caller, kind, why)
            self._refuse(stream, request, error)
        except CorruptState as damage:
            self._refuse(stream, request, self._queries.damaged(session, kind, damage))
        else:
            return False
        return True

    def _refuse(self, stream: Stream, request: meta_pb2.Request, error: FsError) -> None:
        """Answer a request that is not carried out. Later changes of a journal would build on it."""
        wire.encode_error(stream.frame, request.id, error)
        if request.at_ns:
            self.fence(stream.session, str(error))

    def _journaled(self, session: LiveSession, stream: Stream, request: meta_pb2.Request, kind: str, raw: bytes) -> None:
        """Take a change that the mount has made under a lease."""
        conflict = self._admission.conflict(session.id, request, kind)
        if conflict and not self._writes.is_again(session.id, request.seq):
            self.fence(session.id, conflict)
        else:
            self._change(session, stream, request, kind, raw)

    def fence(self, number: int, why: str) -> None:
        """End a session that has lost its grant, or a change of its journal. It takes no further request."""
        session = self._sessions.get(number)
        if session is None or session.fenced:
            return
        _log.error("closing a session, whose unsynced changes are lost", session=number, client=session.client, why=why)
        session.fenced = True
        if session.stream is not None:
            session.stream.end(FENCED._replace(detail=f"{FENCED.detail}: {wire.printable(why)}"))
        self._start(self._close_fenced(session))

    async def _close_fenced(self, session: LiveSession) -> None:
        with contextlib.suppress(ReplicationError):  # then it expires
            await self._sessions.close(session, expired=True)

    def _change(self, session: LiveSession, stream: Stream, request: meta_pb2.Request, kind: str, raw: bytes) -> None:
        seq, acked_seq = request.seq, session.acked_seq
        if seq - acked_seq > RESULTS_MAX and not self._queries.clones.is_running(session.id, acked_seq + 1):
            stream.end(UNACKNOWLEDGED)
            return
        try:
            if not seq:
                raise FsError(errno.EINVAL, f"{kind} without seq")
            op = wire.accept(request, kind)
            item = tuple.__new__(Item, (session.id, seq, acked_seq, op, request.at_ns, ""))  # half the time of Item(...)
            self._require_room(stream, item)
        except FsError as error:
            self._refuse(stream, request, error)
            return
        if not item.at_ns or self._leases.is_late(session.id):
            self._admission.begin(stream, request, kind)
        share, extra = stream.lane.share, EXTRA.get(type(op))
        weight = 1 + len(raw) // UNIT_BYTES + (extra(op) if extra else 0)
        share.writes += weight
        share.debt_s += weight * UNIT_S
        done = partial(self._answer_change, stream, request.id, item, weight)
        if type(op) is CommitSlices and (room := request.commit_slices.room):
            self._reservations.leaves_with(session.id, request.seq, request.commit_slices.pool, room)
            done = partial(self._answer_commit, item, done)
        stream.in_flight += 1
        if type(op) is Clone:
            self._queries.clones.submit(item, raw, session.volume, done, share.clones)
        else:
            self._writes.submit(item, raw, done, session.volume)

    def _require_room(self, stream: Stream, item: Item) -> None:
        """Raise FsError when the session has reached its limit of open files, locks or numbers, unless the operation was done
        already."""
        op, refusal = item.op, None
        if machine.OPS[type(op)].opens:
            refusal = too_many_open() if self._open_files.is_full(item.session, leased=item.at_ns != 0) else None
        elif type(op) is SetLock and op.type != F_UNLCK:
            refusal = None if self._locks.take(item.session) else too_many_locks()
        elif type(op) is LeaseIds:
            refusal = stream.identity.take_numbers(op.count)
        if refusal is not None and not self._writes.is_again(item.session, item.seq):
            raise refusal

    def _answer_reads(self, session: LiveSession, stream: Stream, waiting: Reads, error: ReplicationError | None) -> None:
        """Answer reads once the state is known to be current, or fail them with `error`."""
        if error is not None and not isinstance(error, SourceAway):
            stream.end(self.ending_of(error))
            return
        may_wait = self._leases.others_hold(session.id)  # a lease may have begun while the reads waited
        lane, clock, pending = stream.lane, stream.lane.share.clock, iter(waiting)
        for request, kind in pending:
            if clock() > lane.ends_s:
                lane.interrupt(partial(self._answer_reads, session, stream, [(request, kind), *pending], error))
                break
            stream.in_flight -= 1
            if stream.guard is not None and self._is_refused(session, stream, request, kind):
                continue  # the state has changed while the read waited
            if error is None and may_wait and self._defers(session, stream, (request, b""), kind, True):
                continue
            if error is None:
                self._queries.answer(session, stream, request, kind)
            else:
                wire.encode_error(stream.frame, request.id, FsError(errno.ETIMEDOUT, str(error)))
        stream.wake()

    def _answer_commit(self, item: Item, done: Done, outcome: Result | ReplicationError) -> None:
        """Answer a commit that uses a quota reservation. If it was refused before it was logged, the reservation stays."""
        self._reservations.stays(item.session, item.seq)
        done(outcome)

    def _answer_change(
        self, stream: Stream, request_id: int, item: Item, weight: int, outcome: Result | ReplicationError
    ) -> None:
        """Queue the result of a change for the next frame, as soon as no other mount shows the old state. The author of a
        change of contents waits for that by itself."""
        share = stream.lane.share
        share.writes -= weight
        if share.waiting:
            share.wake()
        if not isinstance(outcome, Result):
            stream.in_flight -= 1
            stream.end(self.ending_of(outcome))
            return
        self._admission.end(item.session, item.seq)
        if item.at_ns and outcome.errno:
            self.fence(item.session, outcome.detail or os.strerror(outcome.errno))
        if not self._acknowledgements.is_unheard(item.session, item.seq):
            self._return_result(stream, request_id, item, outcome)
        elif changes_data(item.op):
            self._return_result(stream, request_id, item, outcome)
            stream.frame.responses[-1].unheard = True
        else:
            self._acknowledgements.answer(
                item.session, item.seq, partial(self._return_result, stream, request_id, item, outcome)
            )

    def _return_result(self, stream: Stream, request_id: int, item: Item, result: Result) -> None:
        stream.in_flight -= 1
        if item.at_ns and result.inode is not None:  # the mount has computed the rest itself
            stream.frame.responses.add(id=request_id, attr=wire.encode_attr(result.inode))
        else:
            wire.encode_result(stream.frame, request_id, result)
        if type(item.op) is MkDir and result.inode is not None and not result.again:
            self._lessor.add_to_answer(stream, result.inode)
        stream.wake()
