"""Everything that exists only while this node leads.

    writes       the queue of operations in front of the log              replica/writes.py
    sessions     which clients are attached                               session/sessions.py
    leases       which session holds which directory, and the recalls     lease/table.py
    tables       what else the sessions have: open files, locks, caches   session_tables.py
    leasing      where leases may be granted                              leasing.py
    mirroring    the source, the mirrors, and promotion                   mirroring.py
    background   orphans, the trash, clones, deletes                      background_work.py
    streams      the clients' frames and requests                         serving/session_streams.py

Each component gets those before it as arguments. An event for a later one passes through an `_on_` method of LeaderState.

The leader keeps all of it in memory and builds it from the state when it is elected. As after a restart, clients have a full
time-to-live to reconnect and report their open files; no orphans are reaped before that.

A leadership begins and ends within one step of the event loop. Code that still refers to an ended leadership sees its old
tables and cannot propose anything. A single node has one leadership, from startup to shutdown.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from keelfs.core import machine, reads
from keelfs.core.cluster import formats, mirror, succession
from keelfs.core.entry import Item, Result
from keelfs.metaserver.background import snapshot_space, space
from keelfs.metaserver.data.object_requests import ObjectRequests
from keelfs.metaserver.data.store_watch import StoreWatch
from keelfs.metaserver.leader.background_work import BackgroundWork
from keelfs.metaserver.leader.leasing import Leasing
from keelfs.metaserver.leader.mirroring import Mirroring
from keelfs.metaserver.leader.session_tables import SessionTables
from keelfs.metaserver.leader.tasks import LeaderTasks
from keelfs.metaserver.lease.table import LeaseTable
from keelfs.metaserver.mirror.mirror_writes import MirrorWrites
from keelfs.metaserver.replica.observers import Observers
from keelfs.metaserver.replica.read_barrier import Barrier
from keelfs.metaserver.replica.writes import Writes
from keelfs.metaserver.resources import ServerResources
from keelfs.metaserver.serving import listing_pages
from keelfs.metaserver.serving.attachments import Attachments
from keelfs.metaserver.serving.leader_activity import LeaderActivity
from keelfs.metaserver.serving.queries import Queries
from keelfs.metaserver.serving.session_streams import MEMBERS_INTERVAL_S, SessionStreams
from keelfs.metaserver.session.endings import Ending
from keelfs.metaserver.session.sessions import LiveSession, Sessions
from keelfs.raft.errors import ReplicationError

#: Logged and not answered yet; more operations wait and share the next entry.
_ENTRIES_IN_PROGRESS: Final = 4


class LeaderState:
    """The leader's components, connected. Call `begin` once and `end` once; neither waits for anything."""

    def __init__(self, resources: ServerResources) -> None:
        config, store, clock = resources.config, resources.store, resources.clock
        self._resources = resources
        self._tasks = LeaderTasks(resources.on_fatal)
        self.has_ended = False
        source = mirror.find(store)
        self.is_mirror: Final = source is not None
        self.stores: Final = StoreWatch(resources)
        self.writes: Final = self._make_writes(source)
        self.sessions: Final = Sessions(
            self.writes,
            self.writes.session if isinstance(self.writes, MirrorWrites) else partial(reads.session, store),
            clock,
            ttl_s=config.session_ttl_s,
            sessions_max=config.sessions_max,
            is_needed=self._is_needed,
            on_woken=self._on_session_woken,
            on_closed=self._on_session_closed,
            on_all_back=self._on_all_back,
        )
        self.leases: Final = LeaseTable(store, self.sessions, clock)
        self.tables: Final = SessionTables(
            resources, self.sessions, self.leases, on_free=self._on_free, on_limits=self._on_limits
        )
        self.leasing: Final = Leasing(resources, self.leases, self.tables, self.writes, self.stores, self.owns_data)
        self.mirroring: Final = Mirroring(resources, source, self.writes, self.sessions)
        self.background: Final = BackgroundWork(
            resources, self.tables, self.writes, self.leases, self.stores, self.mirroring.followed_by, self.owns_data
        )
        self.activity: Final = LeaderActivity(resources)
        self.pages: Final = listing_pages.ListingPages(self.tables.shown)
        store.on_written = self.pages.written  # the store outlives the leadership, so `end` unsubscribes
        self._objects = ObjectRequests(resources, self.tables.shown)
        self.barrier: Final = (
            Barrier(resources.replicator.confirm, resources.on_fatal, wait_max_s=config.wait_max_s)
            if resources.in_cluster
            else None
        )
        self.streams: Final = self._make_streams()

    def _make_writes(self, source: mirror.Mirror | None) -> Writes:
        resources, config, store = self._resources, self._resources.config, self._resources.store
        if source is not None:
            return MirrorWrites(resources.replicator, resources.time.steady_ns, source.source, self._on_local_session)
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

    def _make_streams(self) -> SessionStreams:
        resources, tables, background = self._resources, self.tables, self.background
        queries = Queries(
            tables.shown,
            tables.interest,
            tables.open_files,
            background.orphans,
            background.deletes,
            background.sweeper,
            tables.reservations,
            background.clones,
            self.leasing.lessor,
            self._objects,
            tables.groups,
            self.pages,
            self.stores,
            resources.on_damage,
        )
        attachments = Attachments(
            tables.shown,
            tables.permits,
            self.sessions,
            tables.budgets,
            resources.stalls,
            tables.open_files,
            self.leasing.admission,
            self.barrier,
            self.mirroring.forwarded_sessions,
        )
        return SessionStreams(
            resources,
            queries,
            attachments,
            writes=self.writes,
            locks=tables.locks,
            acknowledgements=tables.acknowledgements,
            activity=self.activity,
        )

    def owns_data(self) -> bool:
        """Whether this cluster may change files and delete objects."""
        return not self.is_mirror and succession.fence(self._resources.store) is None

    @property
    def observers(self) -> Observers:
        """The tables that follow the applied operations, in calling order."""
        each_entry = [self.mirroring.followed_by.observe, self.leasing.lessor.observe]
        if self.mirroring.forwarded_sessions is not None:
            each_entry += [self.mirroring.forwarded_sessions.observe, self.mirroring.copying.observe]
        if self.activity.is_on:
            each_entry.append(self.activity.directories.observe)
        return Observers(
            self.tables.permits,
            self.stores,
            self.sessions,
            self.streams,  # before orphans: an inode that is held open must not be reaped
            self.leasing.lessor,  # the same
            self.background.orphans,
            self.background.sweeper,
            self.background.deletes,
            self.tables.reservations,
            self.tables.interest,
            each_entry=each_entry,
            on_costly=self.streams.on_costly,
        )

    # --- lifecycle ---

    def begin(self) -> None:
        """Load the tables from the state and start the tasks."""
        resources, tasks = self._resources, self._tasks
        if self.is_mirror:  # only the source ends its sessions, orphans and clones
            self.sessions.load(())
        else:
            self.background.orphans.load(reads.orphans(resources.store))
            sessions = list(reads.sessions(resources.store))
            self.sessions.load(sessions)
            self.leases.load([one for one in sessions if not one.dormant])
            self.stores.load()
            self.background.start_writers(tasks, self._objects)
        self.mirroring.start(tasks)
        self.background.start(tasks)
        self.tables.start(tasks)
        self.leasing.start(tasks)
        tasks.start("expiry", self.sessions.run)
        tasks.start("grants", self.streams.review_sessions)
        tasks.start("limits", partial(self.tables.budgets.run, self.streams.fence))
        tasks.start("activity", self.activity.run)
        tasks.every(listing_pages.UNUSED_S, "listings", self.pages.drop_unused)
        tasks.every(MEMBERS_INTERVAL_S, "members", self.streams.announce_members)
        if resources.in_cluster:
            tasks.every(min(resources.config.wait_max_s / 8, 1.0), "stalls", self.streams.give_up_stalled)
        self._watch_space()

    def _watch_space(self) -> None:
        resources = self._resources
        watch = space.SpaceWatch(
            free=lambda: space.free_bytes(resources.config.data_dir),
            reserve_bytes=resources.config.reserve_bytes,
            store_full=lambda: resources.pressure.full_reason,
            log_low=lambda: resources.replicator.space_low,
            report=self.space_short,
        )
        self._tasks.every(space.INTERVAL_S, "space", watch.look)
        watch.look()
        self._tasks.start("reserve", partial(snapshot_space.protect_reserve, resources.store, self.writes, watch.room_bytes))

    def end(self, ending: Ending, error: ReplicationError) -> None:
        """End the streams with `ending`, fail all waiting operations with `error`, and stop the tasks."""
        self._tasks.cancel()
        self._resources.store.on_written = None
        self.background.clones.end()
        self._objects.end()
        self.tables.groups.end()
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
        return not self._tasks

    async def stopped(self) -> None:
        """Cancel the tasks and return when all have ended."""
        await self._tasks.close()
        await self.background.clones.stopped()
        await self.mirroring.close()

    # --- from one component to a later one ---

    def space_short(self, reason: str | None) -> None:
        """Refuse what consumes space for `reason`; None: accept it again. Mounts may not answer for it either."""
        self.writes.set_space_short(reason)
        self.leasing.recall_forbidden()

    def _is_needed(self, session: LiveSession) -> bool:
        """Whether a session that is silent holds files, locks or results that its client may still ask for."""
        store = self._resources.store
        return bool(self.tables.open_files.count_of_session(session.id)) or reads.is_missed(
            store, session.id, session.acked_seq
        )

    def _on_local_session(self, item: Item, result: Result) -> None:
        """A mirror has opened or closed a session without the log, so no observer is told."""
        self.sessions.handlers[type(item.op)](item, result)

    def _on_session_woken(self, session: int) -> None:
        self.leases.make_late(session)

    def _on_session_closed(self, session: LiveSession) -> None:
        self.tables.drop_session(session.id)
        self.leasing.drop_session(session.id)
        self.stores.drop_session(session.id)
        self.background.drop_session(session)

    def _on_all_back(self) -> None:
        self.background.end_grace()

    def _on_free(self, ino: int) -> None:
        self.background.orphans.freed(ino)

    def _on_limits(self, volume: int, limited: bool) -> None:
        self.streams.announce_limits(volume, limited)
