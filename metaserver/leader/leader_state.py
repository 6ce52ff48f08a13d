"""Everything that exists only while this node leads: sessions, open files, caches, leases, the write queue, and their tasks.

The leader keeps all of it in memory and builds it from the state when it is elected. As after a restart, clients have a full
time-to-live to reconnect and report their open files; no orphans are reaped before that.

A leadership begins and ends within one step of the event loop. Code that still refers to an ended leadership sees its old
tables and cannot propose anything. A single node has one leadership, from startup to shutdown.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from functools import cache, partial
from typing import Final

from keelfs.base.log import get_logger
from keelfs.core import keys, machine, quarantine, reads, volumes
from keelfs.core.cluster import formats, mirror, succession
from keelfs.core.entry import Fence, Reap
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.reads import Doomed
from keelfs.metaserver.background import recharger, space
from keelfs.metaserver.background.clones import Clones
from keelfs.metaserver.background.limit_survey import LimitSurvey
from keelfs.metaserver.background.orphans import Orphans
from keelfs.metaserver.background.sweeper import Sweeper
from keelfs.metaserver.data import cache_groups
from keelfs.metaserver.data.deleter import Deleter
from keelfs.metaserver.data.object_requests import ObjectRequests
from keelfs.metaserver.data.store_watch import StoreWatch
from keelfs.metaserver.lease.admission import Admission
from keelfs.metaserver.lease.lessor import Lessor
from keelfs.metaserver.lease.table import LeaseTable
from keelfs.metaserver.mirror import new_source
from keelfs.metaserver.mirror.follower import Follower
from keelfs.metaserver.mirror.forwarded_sessions import ForwardedSessions
from keelfs.metaserver.mirror.known_mirrors import Mirrors
from keelfs.metaserver.mirror.mirror_store import Copying
from keelfs.metaserver.mirror.mirror_writes import MirrorWrites
from keelfs.metaserver.mirror.other_cluster import OtherCluster
from keelfs.metaserver.mirror.progress_reports import Reports
from keelfs.metaserver.mirror.promotion import Predecessor, Siblings
from keelfs.metaserver.replica.observers import Observers
from keelfs.metaserver.replica.read_barrier import Barrier, NoQuorum
from keelfs.metaserver.replica.writes import Writes
from keelfs.metaserver.resources import ServerResources
from keelfs.metaserver.serving import listing_pages
from keelfs.metaserver.serving.attachments import Attachments
from keelfs.metaserver.serving.leader_activity import LeaderActivity
from keelfs.metaserver.serving.queries import Queries
from keelfs.metaserver.serving.session_streams import SessionStreams
from keelfs.metaserver.session.acknowledgements import Acknowledgements
from keelfs.metaserver.session.budgets import Budgets
from keelfs.metaserver.session.cache_interest import CacheInterest
from keelfs.metaserver.session.delete_leases import Deletes
from keelfs.metaserver.session.endings import UNHEARD, Ending
from keelfs.metaserver.session.lock_counts import LockCounts
from keelfs.metaserver.session.open_files import OpenFiles
from keelfs.metaserver.session.permits import Permits
from keelfs.metaserver.session.quota_reservations import Reservations
from keelfs.metaserver.session.sessions import LiveSession, Sessions
from keelfs.metaserver.session.streams import Stream
from keelfs.metaserver.settings import is_synchronous
from keelfs.protos.lease_times import LEASE_S
from keelfs.protos.meta_pb2 import End
from keelfs.raft.errors import ReplicationError

_log = get_logger(__name__)

_DELETES_INTERVAL_S: Final = 2.0
_MEMBERS_INTERVAL_S: Final = 1.0
_SESSIONS_STEP: Final = 256
_MIRRORS_INTERVAL_S: Final = 1.0
_DAMAGED_S: Final = 10.0
#: An idle cluster logs an entry this often. A restart loses the steady time since the last entry.
_IDLE_ENTRY_S: Final = 600.0
#: Logged and not answered yet; more operations wait and share the next entry.
_ENTRIES_IN_PROGRESS: Final = 4


class LeaderState:
    """The leader's components, connected. Call `begin` once and `end` once; neither waits for anything."""

    def __init__(self, resources: ServerResources) -> None:
        config, store = resources.config, resources.store
        self._resources = resources
        self._told_addresses, self._told_sessions = tuple(resources.addresses()), 0
        self._tasks: list[asyncio.Task[None]] = []
        self.has_ended = False
        self.barrier: Barrier | None = None
        if resources.in_cluster:
            self.barrier = Barrier(resources.replicator.confirm, resources.on_fatal, wait_max_s=config.wait_max_s)
        self.mirrors = mirror.find(store)
        self.follower: Follower | None = None
        self.copying = Copying(store, resources.replicator, resources.config, resources.time.steady_ns)
        self.reports: Reports | None = None
        self.predecessor: Predecessor | None = None
        self.forwarded_sessions: ForwardedSessions | None = None
        if self.mirrors is not None:
            self.follower = Follower(resources, self._turn_mirror)
            self.reports = Reports(resources, self.mirrors)
            self.forwarded_sessions = self._make_forwarded_sessions(self.mirrors, self.follower, self.reports)
        elif (turn := succession.taken_over(store)) is not None and turn.own == resources.cluster_id():
            self.predecessor = Predecessor(resources, turn)
        self.stores = StoreWatch(resources)
        self.writes = self._make_writes()
        record_of = self.writes.session if isinstance(self.writes, MirrorWrites) else partial(reads.session, store)
        self.orphans = Orphans(self.writes, lambda ino: self.open_files.held(ino), self._orphan_of)
        self.open_files = OpenFiles(self.orphans.freed)
        self.permits = Permits(store, resources.policy, self.open_files)
        self.locks = LockCounts(store)
        self.sweeper = Sweeper(store, self.writes, self.open_files, room=resources.pressure.room_to_spare)
        self.sessions = Sessions(
            self.writes,
            record_of,
            resources.clock,
            ttl_s=config.session_ttl_s,
            sessions_max=config.sessions_max,
            is_needed=self._is_needed,
        )
        self.acknowledgements = Acknowledgements(resources.clock, self._too_slow, lambda *delay: self.budgets.delayed(*delay))
        self.leases = LeaseTable(store, self.sessions, resources.clock)
        self.interest = CacheInterest(config.watches_per_stream, self.acknowledgements, self.open_files, self.leases.covers)
        self.budgets = Budgets(resources.clock, self.sessions, self.open_files, self.locks, self.interest)
        self.followed_by = Mirrors(
            store, self.writes, resources.clock, resources.last_record, retention_s=config.mirror_retention_s
        )
        self.deletes = Deletes(
            self._to_delete,
            resources.clock,
            lambda: machine.last_time(store),
            delay_s=config.delete_delay_s,
            needed_ns=self.followed_by.needed_ns,
        )
        self.reservations = Reservations(
            store,
            resources.clock,
            resources.time.steady_ns,
            ask=lambda session, pool: self.streams.want_room(session, pool),
            announce=lambda volume, limited: self.streams.announce_limits(volume, limited),
        )
        self.lessor = self._make_lessor()
        self.limit_survey = LimitSurvey(store, resources.time.steady_ns, self.reservations)
        self.clones = Clones(store, resources.view, self.writes, self.deletes, resources.on_fatal)
        self._objects, self.groups = ObjectRequests(resources), cache_groups.CacheGroups(resources.clock)
        self.pages = listing_pages.ListingPages(store)
        store.on_written = self.pages.written
        self.activity = LeaderActivity(resources)
        self.streams = self._make_streams()
        self._space = self._make_space_watch()
        self._connect_sessions()

    def _make_space_watch(self) -> space.SpaceWatch:
        resources = self._resources
        return space.SpaceWatch(
            free=lambda: space.free_bytes(resources.config.data_dir),
            reserve_bytes=resources.config.reserve_bytes,
            store_full=lambda: resources.pressure.full_reason,
            log_low=lambda: resources.replicator.space_low,
            report=self.space_short,
        )

    def _connect_sessions(self) -> None:
        """Tell the tables when sessions are back, or over."""
        self.sessions.on_all_back += [self.orphans.end_grace, self.sweeper.allow]
        if isinstance(self.writes, MirrorWrites):
            self.writes.handlers = self.sessions.handlers
        self.sessions.on_woken.append(self.leases.make_late)
        self.sessions.on_closed += [self._forget_session, self.deletes.drop_session, self.clones.drop_session]

    def _too_slow(self, stream: Stream) -> None:
        session = self.sessions.get(stream.session)
        if session is not None and stream.ending is None:
            _log.warning("a mount did not acknowledge invalidations in time", session=session.id, client=session.client)
        stream.end(UNHEARD)

    def _is_needed(self, session: LiveSession) -> bool:
        """Whether a session that is silent holds files, locks or results that its client may still ask for."""
        store = self._resources.store
        return bool(self.open_files.count_of_session(session.id)) or reads.is_missed(store, session.id, session.acked_seq)

    def _is_synchronous(self, volume: int) -> bool:
        """Whether changes in the volume must be durable when their calls return. True if it is gone or damaged."""
        try:
            return is_synchronous(reads.volume(self._resources.store, volume).settings_json)
        except (FsError, CorruptState):
            return True

    def _may_lease(self, volume: int, session: int = 0) -> bool:
        """Whether every change in the volume will be accepted, so that a mount may answer for it."""
        if not self.owns_data or self._is_synchronous(volume) or self._resources.store.get(keys.quarantine(volume)):
            return False
        if self.lessor.admission.growth.is_vast(volume) or self.stores.why_barred(volume, session):
            return False
        return self.writes.space_short is None and volume in self.reservations.owners_unlimited

    @contextlib.asynccontextmanager
    async def without_leases(self, *numbers: int, tops: Sequence[int] = ()) -> AsyncIterator[None]:
        """For operations that change what mounts may do in these volumes: no mount holds a directory there meanwhile.
        `tops`: only the trees at these directories matter."""
        for volume in numbers:
            self.leases.bar(volume, 1)
        try:
            while wanted := [one for volume in numbers for one in self.leases.everything(volume, tops)]:
                await self.leases.answered(wanted)  # meanwhile, a rename may bring other leases into the trees
            yield
        finally:
            for volume in numbers:
                self.leases.bar(volume, -1)

    def space_short(self, reason: str | None) -> None:
        """Refuse what consumes space for `reason`; None: accept it again. Mounts may not answer for it either."""
        self.writes.set_space_short(reason)
        self._recall_forbidden()

    def _recall_forbidden(self) -> None:
        """Recall the leases in volumes that no longer allow any."""
        for volume in self.leases.volumes():
            if not self._may_lease(volume):
                self.leases.wait(self.leases.everything(volume))

    def _look_at_leases(self) -> None:
        self.leases.look()
        self._recall_forbidden()

    def _forget_session(self, session: LiveSession) -> None:
        for table in (self.open_files, self.locks, self.reservations, self.lessor.admission, self.leases, self.groups):
            table.drop_session(session.id)
        self.stores.drop_session(session.id)

    def _make_forwarded_sessions(self, mirrors: mirror.Mirror, follower: Follower, reports: Reports) -> ForwardedSessions:
        """Mounts' changes go to the source itself. If records come through another mirror, contact with that mirror says
        nothing about the source, and the follower must not switch to the source's leader."""
        resources = self._resources
        if mirrors.through:
            is_heard, found = (lambda: not reports.trouble), (lambda _: None)
        else:
            is_heard, found = (lambda: not follower.heard.trouble), follower.prefer
        source = OtherCluster(mirrors.source, resources.config.tls)
        return ForwardedSessions(resources.store, lambda: self.sessions, source, is_heard, found, resources.clock)

    def _make_writes(self) -> Writes:
        resources, config, store = self._resources, self._resources.config, self._resources.store
        if self.mirrors is not None:
            return MirrorWrites(resources.replicator, resources.time.steady_ns, self.mirrors.source)
        return Writes(
            resources.replicator,
            resources.time.steady_ns,
            wall_ns=resources.time.wall_ns,
            entries_in_progress=_ENTRIES_IN_PROGRESS,
            on_fatal=resources.on_fatal,
            kept_result=lambda session, seq: machine.find_result(store, session, seq),
            clock=resources.clock,
            volume_of=partial(machine.volume_of, store),
            is_shared=resources.is_shared,
            shared_s=config.wait_max_s,
            refusal=self.stores.refusal,
            restart=resources.restart,
            state_format=partial(formats.of_state, store),
            txn=store,
        )

    def _make_lessor(self) -> Lessor:
        store = self._resources.store
        return Lessor(
            store,
            self.leases,
            Admission(store, self.leases, self.reservations.unlimited),
            self.sessions,
            self.open_files,
            self.interest,
            self._may_lease,
            self._resources.time.wall_ns,
            self._resources.clock,
        )

    def _make_streams(self) -> SessionStreams:
        queries = Queries(
            self._resources.store,
            self.interest,
            self.open_files,
            self.orphans,
            self.deletes,
            self.sweeper,
            self.reservations,
            self.clones,
            self.lessor,
            self._objects,
            self.groups,
            self.pages,
            self.stores,
            self._resources.on_damage,
        )
        attachments = Attachments(
            self._resources.store,
            self.permits,
            self.sessions,
            self.budgets,
            self._resources.stalls,
            self.open_files,
            self.lessor.admission,
            self.barrier,
            self.forwarded_sessions,
        )
        return SessionStreams(
            self._resources,
            queries,
            attachments,
            writes=self.writes,
            locks=self.locks,
            acknowledgements=self.acknowledgements,
            activity=self.activity,
        )

    async def _turn_mirror(self, proposing: asyncio.Lock, fence: Fence) -> bool:
        """Follow the source's successor. If the successor is this cluster, a promotion is in progress: do nothing."""
        if fence.cluster == self._resources.cluster_id():
            return False
        await new_source.turn(self._resources, proposing, fence.source)
        return True

    @property
    def owns_data(self) -> bool:
        """Whether this cluster may change files and delete objects."""
        return self.mirrors is None and succession.fence(self._resources.store) is None

    @property
    def observers(self) -> Observers:
        """The tables that follow the applied operations, in calling order."""
        each_entry = [self.followed_by.observe, self.lessor.observe]
        if self.forwarded_sessions is not None:
            each_entry += [self.forwarded_sessions.observe, self.copying.observe]
        if self.activity.is_on:
            each_entry.append(self.activity.directories.observe)
        return Observers(
            self.permits,
            self.stores,
            self.sessions,
            self.streams,  # before orphans: an inode that is held open must not be reaped
            self.lessor,  # the same
            self.orphans,
            self.sweeper,
            self.deletes,
            self.reservations,
            self.interest,
            each_entry=each_entry,
            on_costly=self.streams.on_costly,
        )

    # --- lifecycle ---

    def begin(self) -> None:
        """Load the tables from the state and start the tasks."""
        resources = self._resources
        ttl_s = resources.config.session_ttl_s
        if self.follower is not None:  # only the source ends its sessions, orphans and clones
            self.sessions.load(())
            self._start(self.follower.run, "follower")
            self._start(self.copying.run, "copying")
            assert self.forwarded_sessions is not None
            assert self.reports is not None
            self._start(self.forwarded_sessions.run, "forwarded_sessions")
            self._start(self.reports.run, "reports to the source")
        else:
            self.orphans.load(reads.orphans(resources.store))
            sessions = list(reads.sessions(resources.store))
            self.sessions.load(sessions)
            self.leases.load([one for one in sessions if not one.dormant])
            self.stores.load()
            if (buckets := resources.config.buckets) is not None and self.owns_data:
                self._start(lambda: self.stores.run(buckets, self.sessions, self.writes), "store watch")
            self._start(self.orphans.run, "reaper")
            self._start(self.sweeper.run, "sweeper")
            self._start(lambda: recharger.run(resources.store, self.writes, self.leases), "recharger")
            self._start(Deleter(resources.store, self.deletes, self.writes, self._objects.objects).run, "deleter")
            self._start(self._log_time, "steady time")
            self._start(self.clones.clear, "unfinished clones")
            self._start(lambda: self._every(_MIRRORS_INTERVAL_S, self.followed_by.look), "mirrors")
            if self.predecessor is not None:
                self._start(self.predecessor.run, "predecessor")
                self._start(Siblings(resources).run, "other mirrors")
        self._start(lambda: self._expire_sessions(min(max(ttl_s / 8, 0.05), 5.0)), "expiry")
        self._start(lambda: self._every(_DELETES_INTERVAL_S, lambda: self.deletes.announce(self.sessions)), "deletes")
        self._start(self.streams.review_sessions, "grants")
        self._start(lambda: self.budgets.run(self.streams.fence), "limits")
        self._start(self.acknowledgements.run, "acknowledgements")
        self._start(lambda: self._every(LEASE_S / 25, self._look_at_leases), "leases")
        self._start(lambda: self._every(listing_pages.UNUSED_S, self.pages.drop_unused), "listings")
        self._start(lambda: self._every(cache_groups.SWEEP_S, self.groups.sweep), "cache groups")
        self._start(self.limit_survey.run, "limit survey")
        self._start(self.activity.run, "activity")
        self._start(lambda: self._every(space.INTERVAL_S, self._space.look), "space")
        self._start(lambda: self._every(_MEMBERS_INTERVAL_S, self.tell_members), "members")
        if resources.in_cluster:
            self._start(lambda: self._every(min(resources.config.wait_max_s / 8, 1.0), self.give_up_stalled), "stalls")
        self._space.look()

    def end(self, ending: Ending, error: ReplicationError) -> None:
        """End the streams with `ending`, fail all waiting operations with `error`, and stop the tasks."""
        for task in self._tasks:
            task.cancel()
        self._resources.store.on_written = None
        self.clones.end()
        self._objects.end()
        self.groups.end()
        self.streams.close(ending)
        self.leases.end()
        self.has_ended = True
        self._resources.totals.earlier_recalls += self.leases.recalled
        self.writes.end(error)
        if self.barrier is not None:
            self.barrier.close(error)

    @property
    def is_stopped(self) -> bool:
        """Whether all tasks have ended."""
        return all(task.done() for task in self._tasks)

    async def stopped(self) -> None:
        """Cancel the tasks and return when all have ended."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self.clones.stopped()
        if self.forwarded_sessions is not None:
            await self.forwarded_sessions.close()

    # --- background tasks ---

    def give_up_stalled(self) -> None:
        """Fail waiting operations when an entry has had no result for too long."""
        limit_s = self._resources.config.wait_max_s
        if self.writes.stalled_s < limit_s:
            return
        reason = f"the cluster has not accepted an entry for {limit_s:g} s"
        _log.warning("closing all streams, because the log accepts no entries", waiting=self.writes.queued, seconds=limit_s)
        self.streams.end_streams(Ending(End.UNAVAILABLE, "no-quorum", reason))
        self.writes.give_up(NoQuorum(reason))

    def tell_members(self) -> None:
        """Send clients the nodes' addresses when they have changed, and the number of sessions when it has changed a lot."""
        addresses, sessions, told = tuple(self._resources.addresses()), len(self.sessions), self._told_sessions
        if addresses != self._told_addresses or abs(sessions - told) > max(_SESSIONS_STEP, told // 2):
            self._told_addresses, self._told_sessions = addresses, sessions
            self.streams.announce_members()

    def _start(self, body: Callable[[], Awaitable[None]], name: str) -> None:
        async def guarded() -> None:
            while True:
                try:
                    return await body()
                except CorruptState as damage:
                    _log.error("a task of the leader failed on damaged metadata; restarting it", task=name, damage=str(damage))
                    await asyncio.sleep(_DAMAGED_S)
                except Exception as error:
                    return self._resources.on_fatal(error)

        self._tasks.append(asyncio.create_task(guarded(), name=name))

    async def _every(self, interval_s: float, step: Callable[[], None]) -> None:
        while True:
            await asyncio.sleep(interval_s)
            step()

    async def _log_time(self) -> None:
        while True:
            index = self._resources.store.index_applied
            await asyncio.sleep(_IDLE_ENTRY_S)
            if self._resources.store.index_applied == index:
                with contextlib.suppress(ReplicationError):
                    await self.writes.call(Reap((), 1))  # it changes nothing but the time

    async def _expire_sessions(self, interval_s: float) -> None:
        clock = self._resources.clock
        while True:
            before_s = clock()
            await asyncio.sleep(interval_s)
            late_s = clock() - before_s - interval_s
            if late_s > interval_s:
                _log.warning(
                    "the server was suspended or had too little CPU time; sessions are extended", seconds=round(late_s, 1)
                )
                self.sessions.forgive(late_s)
            await self.sessions.sweep()

    def _orphan_of(self, ino: int) -> int:
        """The volume of an orphaned inode. Returns 0 if the inode has a name, is gone, or cannot be reaped before a repair;
        another leadership begins after the repair."""
        store = self._resources.store
        try:
            inode = reads.getattr(store, ino)
        except (FsError, CorruptState):
            return volumes.CLUSTER
        return volumes.CLUSTER if inode.nlink or quarantine.find(store, inode.volume) is not None else inode.volume

    def _to_delete(self, after: int) -> Iterator[Doomed]:
        """The delete queue without the slices of quarantined volumes, which a repair may still need, and of volumes whose
        store was taken over. A mirror deletes nothing, because its source owns the objects. Neither does a fenced source."""
        if not self.owns_data:
            return iter(())
        store = self._resources.store
        held = {volume for volume, _ in quarantine.all_quarantines(store)}
        is_barred = cache(self.stores.why_barred)
        return (one for one in reads.doomed(store, after) if one.volume not in held and not is_barred(one.volume))
