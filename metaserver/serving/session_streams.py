"""Handles the frames of client streams while this node leads, or serves as a proxy.

attachments.py handles the first frame, and requests.py the requests of the others. There is one object per leadership
or proxy (leader/serving_state.py), and its streams end with it. A late answer only sees the old tables and does no harm.

Frames are decoded here, so that an invalid one ends its own stream with a clear status.

Damaged metadata fails a request (queries.py) or the stream. An unexpected exception stops the server (`on_fatal`), because it
must not be reported as a client error.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
from collections.abc import Callable, Mapping, MutableSequence, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from keelfs.base.log import get_logger
from keelfs.base.paced import paced
from keelfs.base.tasks import BackgroundTasks
from keelfs.core import machine, reads
from keelfs.core.access import grant as grants
from keelfs.core.cluster import catalog, mirror
from keelfs.core.entry import AddGrant, CloseSession, Item, LeaveVolume, Result, RevokeGrant, SetLock, SetPlace, SetVolume
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.model import Volume
from keelfs.metaserver.access.caller import Caller
from keelfs.metaserver.access.permit import Permit
from keelfs.metaserver.activity.mount_reports import REPORT_BYTES_MAX
from keelfs.metaserver.limits.owners import owner_of
from keelfs.metaserver.replica.observers import Handlers
from keelfs.metaserver.replica.read_barrier import NoQuorum
from keelfs.metaserver.replica.writes import VolumeFrozen, Writes
from keelfs.metaserver.resources import ServerResources
from keelfs.metaserver.serving import open_claims
from keelfs.metaserver.serving.attachments import Attachments
from keelfs.metaserver.serving.changes import Changes
from keelfs.metaserver.serving.cold_requests import ColdRequests
from keelfs.metaserver.serving.leader_activity import LeaderActivity
from keelfs.metaserver.serving.queries import Queries
from keelfs.metaserver.serving.renewals import Renewals
from keelfs.metaserver.serving.requests import WAITING_BYTES, Requests
from keelfs.metaserver.session import stalls
from keelfs.metaserver.session.acknowledgements import Acknowledgements
from keelfs.metaserver.session.endings import DETACHED, FAILED, FENCED, FROZEN, GONE, MOVED, STOPPING, Ending, broken
from keelfs.metaserver.session.forwarding import Forwarded
from keelfs.metaserver.session.lock_counts import LockCounts
from keelfs.metaserver.session.permits import REVIEW_S
from keelfs.metaserver.session.sessions import AttachRefused, LiveSession
from keelfs.metaserver.session.streams import Stream
from keelfs.metaserver.store.errors import StoreFull
from keelfs.protocol import wire
from keelfs.protos import admin_pb2, meta_pb2
from keelfs.protos.lease_times import CACHED_S, LEASE_S
from keelfs.protos.meta_pb2 import End, Notification
from keelfs.raft.errors import NotLeader, OutcomeUnknown, ReplicationError, Stopped

_log = get_logger(__name__)

MEMBERS_INTERVAL_S: Final = 1.0
_SESSIONS_STEP: Final = 256
REVIEWS_PER_TURN: Final = 1024  # take some 30 ms
#: A stream's frames without work cost its identity nothing, at about the rate at which a mount renews and reports. Otherwise
#: thousands of idle mounts would use up their identity's share.
_FREE_FRAME_S: Final = 0.6
_FREE_FRAMES: Final = 4
_ENCODED_BYTES: Final = 32  # memory of a request within a frame that waits, beyond its bytes, encoded and decoded


def _damaged(damage: CorruptState) -> Ending:
    _log.error("a stream ends on damaged metadata", damage=str(damage))
    detail = f"the metadata is damaged: {damage}; repair it with `keelfs fsck --repair`"
    return Ending(End.UNAVAILABLE, "failed", detail, errno.EIO)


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
        activity: LeaderActivity | None,
    ) -> None:
        self._resources = resources
        self._activity = activity if activity is not None and activity.is_on else None
        self._txn = resources.store
        self._clock = resources.clock
        self._budgets = attachments.budgets
        self._pressure = resources.pressure
        self._on_fatal = resources.on_fatal
        self._in_flight_max = resources.config.in_flight_max
        self._open_files = queries.open_files
        self._interest = queries.interest
        self._reservations = queries.reservations
        self._writes = writes
        self._attachments = attachments
        self._permits = attachments.permits
        self._sessions = attachments.sessions
        self._acknowledgements = acknowledgements
        self._leases = queries.lessor.table
        self._admission = queries.lessor.admission
        self._forwarded_sessions = attachments.forwarded_sessions
        self._streams: set[Stream] = set()
        self._forwarded: dict[Stream, Forwarded] = {}  # at a mirror or a proxy
        self._renewals = Renewals(attachments.barrier, self.ending_of, self._leases.may_hold)
        cold = ColdRequests(resources.prefetcher, queries.txn)
        lessor = queries.lessor
        changes = Changes(
            queries,
            writes,
            lessor.table,
            lessor.admission,
            lessor,
            queries.clones,
            queries.deletes,
            queries.reservations,
            locks,
            acknowledgements,
            self.ending_of,
        )
        self._requests = Requests(queries, changes, cold, acknowledgements, resources.policy, self)
        self._former: dict[int, set[Stream]] = {}  # by session: streams that have ended, but whose leases have not
        self._tasks = BackgroundTasks()
        self._closed: Ending | None = None
        self._told_addresses, self._told_sessions = tuple(resources.addresses()), 0
        self._freezes = 0  # counts when moves freeze or thaw volumes, because an attach that waits must notice that
        self._frozen_at: dict[int, int] = {}  # the count, by volume
        self._cluster_sessions = 0  # as of the last attach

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

    def give_up_stalled(self) -> None:
        """Fail waiting operations when an entry has had no result for too long."""
        limit_s = self._resources.config.wait_max_s
        if self._writes.stalled_s < limit_s:
            return
        reason = f"the cluster has not accepted an entry for {limit_s:g} s"
        _log.warning("closing all streams, because the log accepts no entries", waiting=self._writes.queued, seconds=limit_s)
        self.end_streams(Ending(End.UNAVAILABLE, "no-quorum", reason))
        self._writes.give_up(NoQuorum(reason))

    def announce_members(self) -> None:
        """Send clients the nodes' addresses when they have changed, and the number of sessions when it has changed a lot."""
        addresses, sessions, told = tuple(self._resources.addresses()), len(self._sessions), self._told_sessions
        if addresses == self._told_addresses and abs(sessions - told) <= max(_SESSIONS_STEP, told // 2):
            return
        self._told_addresses, self._told_sessions = addresses, sessions
        members = Notification(members=meta_pb2.Members(addresses=addresses, sessions=sessions))
        for stream in self._streams:
            stream.notify(members)

    def announce_limits(self, volume: int, limited: bool) -> None:
        """Tell every client of a volume whether it has limits now."""
        for stream in self._streams:
            if stream.volume == volume:
                stream.notify(Notification(limits_changed=meta_pb2.LimitsChanged(limited=limited)))

    @property
    def handlers(self) -> Handlers:
        opening = {kind: self._on_opened for kind, operation in machine.OPS.items() if operation.opens}
        granting = dict.fromkeys((AddGrant, RevokeGrant), self._on_grant_changed)
        unlocking = dict.fromkeys((SetLock, CloseSession), self._on_unlocked)
        moving: Handlers = {SetVolume: self._on_moved, LeaveVolume: self._on_leaving, SetPlace: self._on_placed}
        return {**opening, **granting, **unlocking, **moving}

    def _on_opened(self, item: Item, result: Result) -> None:
        """Record a created file as open in its session."""
        session, inode = self._sessions.get(item.session), result.inode
        if inode is None or session is None:
            return
        if not (result.again or session.changed_subtree) or open_claims.may_reopen(self._txn, session, item.op, inode.ino):
            self._open_files.add(item.session, inode.ino)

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

    def _on_leaving(self, item: Item, result: Result) -> None:
        """End the streams of a volume that a move has frozen."""
        assert isinstance(item.op, LeaveVolume)
        if result.first:
            self._freeze(item.op.volume)

    def _on_placed(self, item: Item, _: Result) -> None:
        """End the streams of a copy that turns out to be outdated. Their next attach gets a referral."""
        assert isinstance(item.op, SetPlace)
        with contextlib.suppress(FsError, CorruptState):
            if catalog.is_outdated(self._txn, volume := reads.volume_by_name(self._txn, item.op.name).id):
                self._freeze(volume)

    def _freeze(self, volume: int) -> None:
        self._freezes += 1
        self._frozen_at[volume] = self._freezes
        for stream in [one for one in self._streams if one.volume == volume]:
            stream.end(FROZEN)

    def _on_grant_changed(self, item: Item, _: Result) -> None:
        """Apply a new or revoked grant before the administrator gets the answer."""
        assert isinstance(item.op, AddGrant | RevokeGrant)
        name = item.op.name if isinstance(item.op, RevokeGrant) else grants.decode(item.op.grant_json).name
        if isinstance(item.op, AddGrant):
            self._resources.policy.suspended.discard(grants.decode(item.op.grant_json))
        self.review_name(name)

    def review_name(self, name: str) -> None:
        """Check the sessions that depend on this name's grants."""
        for session in self.all_sessions():
            if session.permit is None or session.permit.caller.depends_on(name):
                self._review(session)

    async def review_sessions(self) -> None:
        """Check all sessions against their grants, again and again. Thousands take turns, but expiry does not wait.
        A proxy checks its own mounts, and ends their streams. All nodes together check REVIEWS_PER_TURN at a time."""
        for turn in itertools.count():
            await asyncio.sleep(REVIEW_S)
            every = [*self._sessions.unproxied(), *(one.session for one in self._forwarded.values())]
            turns, now_s = 1 + max(len(every), self._cluster_sessions) // REVIEWS_PER_TURN, self._resources.policy.clock()
            due = every[turn % turns :: turns]
            if turns > 1:
                due += [one for one in every if one.permit is not None and one.permit.expires_s <= now_s]
            async for session in paced(due):
                self._review(session)

    def all_sessions(self) -> list[LiveSession]:
        """At a mirror, this includes the sessions that it forwards."""
        return [*self._sessions, *(one.session for one in self._forwarded.values())]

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
        if isinstance(error, VolumeFrozen):
            return FROZEN
        if isinstance(error, NoQuorum):
            return Ending(End.UNAVAILABLE, "no-quorum", str(error))
        if isinstance(error, Stopped):
            return STOPPING
        return Ending(End.UNAVAILABLE, "failed", str(error))

    # --- one stream ---

    async def begin(
        self, raw: bytes, caller: Caller, watcher_of: Callable[[int], Stream] | None = None
    ) -> tuple[LiveSession, Stream] | Ending:
        """Attach a client with its first frame. Returns the session and its new stream, in which `attached` is already queued,
        or the reason for a refusal. `watcher_of`: for a client of a proxy, the proxy's watcher in a volume."""
        freezes = self._freezes
        try:
            if (refusal := self._closed) is not None:
                return refusal
            frame = wire.decode_frame(raw)
            session, volume, permit, forwarded = await self._attachments.attach(len(raw), frame, caller)
            if (refusal := self._closed) is not None:
                return refusal
            if self._frozen_at.get(volume.id, 0) > freezes:
                if forwarded is not None and self._forwarded_sessions is not None:
                    self._forwarded_sessions.left(forwarded)
                return FROZEN
            stream = self._new_stream(frame.attach, session, permit, forwarded)
            stream.watcher = watcher_of(session.volume) if watcher_of is not None else None
            session.is_transient = frame.attach.transient
            self._connect(session, stream, volume, permit, forwarded, resumed=bool(frame.attach.session))
            self._review(session)  # the grant may have changed while the attach waited
        except wire.FrameError as error:
            return broken(str(error))
        except AttachRefused as refused:
            return refused.ending if self._freezes == freezes else FROZEN  # a mount must not take its session for lost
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
            # A frame without work is free at a modest rate. Any other runs at once if its identity has time left in its turn,
            # and otherwise waits in the lane. `_hear` came first, so a busy identity loses no lease by waiting.
            detach = frame.detach
            is_passed_on = detach and stream in self._forwarded
            has_work = frame.requests or frame.released or frame.opened or frame.returned or is_passed_on
            if not has_work and stream.free_until_s <= began_s and len(raw) <= REPORT_BYTES_MAX:
                stream.free_until_s = max(stream.free_until_s, began_s - _FREE_FRAMES * _FREE_FRAME_S) + _FREE_FRAME_S
            elif lane.begin(began_s, size := 2 * len(raw) + WAITING_BYTES + _ENCODED_BYTES * len(frame.requests)):
                self._handle(session, stream, frame, began_s)
                lane.finish(began_s)
            else:
                if has_work:
                    lane.put_off(partial(self._handle_later, session, stream, raw, began_s), size)
                lane.received(began_s)
            if detach:
                stream.detaching = True
                if stream not in self._forwarded:  # otherwise the source ends the session
                    lane.put_off(lambda: self._tasks.start(self._detach(session, stream)))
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
        """Whether `wait_for_capacity` would wait: the caller should not take the next frame yet."""
        return self._writes.full or stream.full(self._in_flight_max) or stream.lane.is_full or self._pressure.overloaded

    async def wait_for_capacity(self, stream: Stream) -> None:
        """Return when there is room for more requests or the stream ends."""
        try:
            await self._writes.wait_for_capacity()
            await stream.lane.wait_for_capacity()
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
        self._budgets.leave(stream)
        left_s = stream.lease_ends_s - self._resources.clock()
        # The client may not have noticed the end, and use its caches until its lease is over. So changes still wait for it.
        if stream.acknowledges and left_s > 0 and not stream.detaching and stream.watcher is None:
            self._former.setdefault(session.id, set()).add(stream)
            asyncio.get_running_loop().call_later(left_s, self._forget, stream)
        else:
            self._forget(stream)
        self._sessions.disconnect(session, stream)
        if (forwarded := self._forwarded.pop(stream, None)) is not None and self._forwarded_sessions is not None:
            self._forwarded_sessions.left(forwarded)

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
        if (forwarded := self._forwarded.get(stream)) is None or not forwarded.renew(stream):
            self._renewals.ask(stream)
        self.forget_former(stream.session)

    def forget_former(self, session: int) -> None:
        """The client has dropped the caches of its former streams, so only its kernel's are left to expire."""
        for former in self._former.pop(session, ()):
            asyncio.get_running_loop().call_later(CACHED_S, self._forget, former)

    def reattached(self, session: int) -> None:
        """See Forwarding."""
        if self._forwarded_sessions is not None:
            self._forwarded_sessions.reattached(session)

    def fence(self, number: int, why: str) -> None:
        """End a session that has lost its grant, or exceeds a limit. It takes no further request."""
        session = self._sessions.get(number)
        if session is None or session.fenced:
            return
        _log.error("closing a session; its mount sets unsynced changes aside", session=number, client=session.client, why=why)
        session.fenced = True
        if session.stream is not None:
            session.stream.end(FENCED._replace(detail=f"{FENCED.detail}: {wire.printable(why)}"))
        self._tasks.start(self._expire(session))

    def on_costly(self, items: Sequence[Item], costs: Mapping[int, float]) -> None:
        """See Observers. A change that has stalled the nodes has taken effect, so its client may ask for its result again."""
        self._budgets.applied(items, costs)
        for at, seconds in costs.items():
            if seconds >= stalls.APPLIED_S and (session := self._sessions.get(items[at].session)) is not None:
                self.stalled(session, type(items[at].op).__name__.lower(), seconds, 0)

    def stalled(self, session: LiveSession, operation: str, seconds: float, request: int) -> None:
        """A request of the session has stalled this node. `request`: its id, if it was interrupted."""
        stall = admin_pb2.Stall(session=session.id, identity=session.identity, client=session.client, operation=operation)
        stall.node, stall.seconds, stall.request = self._resources.config.name, seconds, request
        if session.permit is not None:
            stall.place, stall.address = owner_of(session.permit.caller).place, session.permit.caller.address
        self._resources.stalls.note(stall, is_own=True)
        self.refuse_stalled(stall)

    def refuse_stalled(self, stall: admin_pb2.Stall) -> None:
        """End the streams that are refused after a stall of any node, and let its session expire."""
        for session in self.all_sessions():
            if session.identity != stall.identity or session.stream is None or session.permit is None:
                continue
            if ending := self._resources.stalls.refusal(session.permit.caller, session.id, is_open=True):
                session.stream.end(ending)
        if (guilty := self._sessions.get(stall.session)) is not None:
            self._tasks.start(self._expire(guilty))

    async def _expire(self, session: LiveSession) -> None:
        with contextlib.suppress(ReplicationError):  # then it expires
            await self._sessions.close(session, expired=True)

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

    # --- attach ---

    def _new_stream(self, attach: meta_pb2.Attach, session: LiveSession, permit: Permit, forwarded: Forwarded | None) -> Stream:
        """Make the stream, and decide what its client may cache."""
        barrier = None if self._attachments.barrier is None else self._attachments.barrier.wait
        throttle = self._budgets.throttle_of(permit.caller, session.id)
        stream = Stream(
            session.volume,
            session.id,
            self._budgets.of(permit.caller),
            throttle,
            in_flight_max=self._in_flight_max,
            on_error=self._fail,
            guard=self._permits.guard(permit, session.id),
            barrier=barrier if forwarded is None else forwarded.barrier or barrier,
            wall_ns=self._resources.time.wall_ns if forwarded is None else None,  # otherwise files get the source's time
            position=self._resources.position if attach.relayed else None,
        )
        stream.process = attach.process
        wants_cache = attach.acknowledges and not attach.relayed
        stream.is_uncached = wants_cache and throttle.uncached_until_s > self._clock()
        stream.acknowledges = wants_cache and not stream.is_uncached
        txn = self._attachments.txn
        if not txn.may_be_live(session.root) and (view := txn.view_of(session.root)) is not None:
            stream.snapshot = view.snapshot.number
        stream.leases = attach.leases and wants_cache and forwarded is None and not stream.snapshot
        # A mirror's changes wait for no mount. With a list of users, only the server can check an open.
        stream.cached_opens = stream.acknowledges and not permit.grant.users and mirror.find(self._txn) is None
        return stream

    def _connect(
        self,
        session: LiveSession,
        stream: Stream,
        volume: Volume,
        permit: Permit,
        forwarded: Forwarded | None,
        *,
        resumed: bool,
    ) -> None:
        """Connect the stream to the session and queue `attached` in a frame of its own."""
        session.permit = permit
        session.reports.is_new |= not resumed
        attached = stream.frame.attached
        in_snapshot = not self._attachments.txn.may_be_live(session.root)
        attached.grant_json = grants.encode(replace(permit.grant, mode=grants.Mode.READ_ONLY) if in_snapshot else permit.grant)
        attached.certificate_expires_s = session.certificate.expires_s if session.certificate is not None else 0
        attached.session = session.id
        attached.secret = session.secret
        attached.root, attached.snapshot = session.root, stream.snapshot
        with contextlib.suppress(FsError):  # destroyed meanwhile
            volume = reads.volume(self._txn, volume.id)  # its settings may have changed while the attach waited
        attached.settings_json = mirror.settings_for_mount(self._txn, volume)
        attached.ttl_ms = int(self._sessions.ttl_s * 1000)
        attached.resumed, attached.leased_until = resumed, reads.leased_until(self._txn, session.id) if resumed else 0
        attached.renews, attached.uncached = stream.acknowledges, stream.is_uncached
        attached.cached_opens = stream.cached_opens
        stream.lease_ends_s = self._resources.clock() + LEASE_S
        attached.protocol = wire.PROTOCOL
        attached.volume_id = volume.id
        attached.cluster = mirror.owner_of(self._txn, volume.id, self._resources.cluster_id())
        attached.addresses.extend(self._resources.addresses())
        attached.sessions = len(self._sessions)
        attached.limited = self._reservations.limited(volume.id)
        attached.leader = self._resources.proxied_leader()
        if forwarded is not None:
            forwarded.amend(attached)
        self._cluster_sessions = attached.sessions
        self._reservations.drop_session(session.id)
        stream.cut()
        self._budgets.join(stream.budget, stream)
        self._streams.add(stream)
        self._interest.join(stream)
        self._sessions.connect(session, stream)
        self._leases.connected(session.id, leases=stream.leases)
        if forwarded is not None:
            self._forwarded[stream] = forwarded
            forwarded.join(stream)

    # --- frames ---

    def _hear(self, session: LiveSession, stream: Stream, frame: meta_pb2.ClientFrame) -> None:
        """Handle the part of a frame that must not wait for a turn: renewal, acknowledgements, report. Raises FrameError."""
        if frame.HasField("attach"):
            raise wire.FrameError("`attach` is for the first frame of a stream only")
        if session.is_searching:
            session.is_searching = False
            self._open_files.confirm(session.id)
            self._sessions.listed(session)
        stream.lease_ends_s = session.heard_s + (CACHED_S if frame.leaves else LEASE_S)
        if (forwarded := self._forwarded.get(stream)) is not None:
            forwarded.hear(frame)
        if frame.leaves:
            stream.end(GONE)
        if frame.renew:
            stream.rests = frame.rests
            self._renew(stream)
        if (acked_seq := frame.acked_seq) > session.acked_seq:
            session.acked_seq = acked_seq
        if frame.heard:
            self._acknowledgements.heard(stream, frame.heard, holds_follow=frame.holds_follow)
        if self._activity is not None and frame.report:
            if self._sessions.is_rush and not frame.detach:
                session.reports.skip(frame.report, session.heard_s)
            else:
                self._activity.take_report(session, frame.report, len(stream.budget.levels[0].streams), is_last=frame.detach)

    def _handle_later(self, session: LiveSession, stream: Stream, raw: bytes, arrived_s: float) -> None:
        """Handle a frame that has waited. Like requests, frames wait encoded."""
        self._handle(session, stream, wire.decode_frame(raw), arrived_s)

    def _handle(self, session: LiveSession, stream: Stream, frame: meta_pb2.ClientFrame, arrived_s: float) -> None:
        """Handle the rest of a frame: released and opened inodes, returned leases, requests. Raises FrameError."""
        if frame.released:
            self._open_files.release(session.id, frame.released)
        if stream.leases and frame.opened and not self._note_open(stream, frame.opened):
            frame.ClearField("released")
            stream.lane.interrupt(partial(self._handle_later, session, stream, frame.SerializeToString(), arrived_s))
            return
        requests = frame.requests[:]
        if self._activity is not None:
            self._activity.time_some(stream, requests, arrived_s)
        if frame.returned:
            stream.recalls = max(stream.recalls - len(frame.returned), 0)
            self._leases.returned(session.id, frame.returned)
        if (forwarded := self._forwarded.get(stream)) is not None:
            self._pass_on(session, stream, forwarded, frame, requests)
        elif requests:
            self._requests.execute(session, stream, requests)

    def _pass_on(
        self, session: LiveSession, stream: Stream, forwarded: Forwarded, frame: meta_pb2.ClientFrame, requests: list[bytes]
    ) -> None:
        """Forward a frame, and execute the requests that stay here. A long one takes several steps."""
        if rest := requests[(count := wire.decodable_together(requests)) :]:
            last = meta_pb2.ClientFrame(acked_seq=frame.acked_seq, detach=frame.detach)
            frame.detach = False
            stream.lane.interrupt(partial(self._pass_on, session, stream, forwarded, last, rest))
        if here := forwarded.pass_on(frame, requests[:count]):
            self._requests.execute(session, stream, here)

    def _note_open(self, stream: Stream, inodes: MutableSequence[int]) -> bool:
        """Record files that a mount has opened under a lease, and take them off the list. False if the turn ends first."""
        while inodes and self._clock() <= stream.lane.ends_s:
            ino = inodes.pop()
            if not self._open_files.is_full(stream.session, leased=True) and self._admission.may_be_open(stream, ino):
                self._open_files.add(stream.session, ino)
        return not inodes
