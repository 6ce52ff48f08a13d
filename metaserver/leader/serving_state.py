"""The components with which a node serves mounts, as the leader (leader_state.py) or as a proxy (proxy_state.py).

    writes       the queue of operations in front of the log              replica/writes.py
    sessions     which clients are attached                               session/sessions.py
    leases       which session holds which directory, and the recalls     lease/table.py
    tables       what else the sessions have: open files, locks, caches   session_tables.py
    leasing      where leases may be granted                              leasing.py
    mirroring    the source, the mirrors, and promotion                   mirroring.py
    archiver     the copy of the state in the store of the backups        backup/archiver.py
    background   orphans, the trash, clones, deletes                      background_work.py
    streams      the clients' frames and requests                         serving/session_streams.py

Each component gets those before it as arguments. An event for a later one passes through an `_on_` method of ServingState.
A mirror and a proxy forward all changes, so their components for changes stay empty.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from functools import partial
from typing import Final

from keelfs.core import reads
from keelfs.core.cluster import mirror, succession
from keelfs.core.entry import Item, Result
from keelfs.metaserver.backup.archiver import Archiver
from keelfs.metaserver.backup.volume_backups import VolumeBackups
from keelfs.metaserver.data.object_requests import ObjectRequests
from keelfs.metaserver.data.store_watch import StoreWatch
from keelfs.metaserver.leader.background_work import BackgroundWork
from keelfs.metaserver.leader.leasing import Leasing
from keelfs.metaserver.leader.mirroring import Mirroring
from keelfs.metaserver.leader.session_tables import SessionTables
from keelfs.metaserver.leader.tasks import LeaderTasks
from keelfs.metaserver.lease.table import LeaseTable
from keelfs.metaserver.mirror.local_writes import LocalWrites
from keelfs.metaserver.replica.read_barrier import Barrier
from keelfs.metaserver.replica.writes import Writes
from keelfs.metaserver.resources import ServerResources
from keelfs.metaserver.serving import listing_pages
from keelfs.metaserver.serving.attachments import Attachments
from keelfs.metaserver.serving.leader_activity import LeaderActivity
from keelfs.metaserver.serving.queries import Obstacles, Queries
from keelfs.metaserver.serving.session_streams import SessionStreams
from keelfs.metaserver.session.endings import Ending
from keelfs.metaserver.session.forwarding import Forwarding
from keelfs.metaserver.session.sessions import LiveSession, Sessions
from keelfs.raft.errors import ReplicationError


class ServingState(ABC):
    """Call `begin` once and `end` once; neither waits for anything. `source`: what this cluster mirrors."""

    streams: SessionStreams  # a subclass makes them with `_make_streams`

    def __init__(self, resources: ServerResources, source: mirror.Mirror | None) -> None:
        config, store, clock = resources.config, resources.store, resources.clock
        self._resources = resources
        self._tasks = LeaderTasks(resources.on_fatal)
        self.has_ended = False
        self.is_mirror: Final = source is not None
        self.stores: Final = StoreWatch(resources)
        self.writes: Final = self._make_writes(source)
        self.sessions: Final = Sessions(
            self.writes,
            self.writes.session if isinstance(self.writes, LocalWrites) else partial(reads.session, store),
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
        self.archiver: Final = Archiver(resources, self.owns_data)
        self.volume_backups: Final = VolumeBackups(resources, self.archiver, self.writes, self.leases)
        self.background: Final = BackgroundWork(
            resources, self.tables, self.writes, self.leases, self.stores, self.volume_backups, self.copied_ns, self.owns_data
        )
        self.pages: Final = listing_pages.ListingPages(self.tables.shown)
        self._objects = ObjectRequests(resources, self.tables.shown)

    @abstractmethod
    def _make_writes(self, source: mirror.Mirror | None) -> Writes: ...

    def _local_writes(self, why_not: str) -> Writes:
        return LocalWrites(self._resources.replicator, self._resources.time.steady_ns, why_not, self._on_local_session)

    def _make_streams(
        self, obstacles: Obstacles, barrier: Barrier | None, forwarding: Forwarding | None, activity: LeaderActivity | None
    ) -> SessionStreams:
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
            obstacles,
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
            barrier,
            forwarding,
            resources.cluster_id,
        )
        return SessionStreams(
            resources,
            queries,
            attachments,
            writes=self.writes,
            locks=tables.locks,
            acknowledgements=tables.acknowledgements,
            activity=activity,
        )

    def owns_data(self) -> bool:
        """Whether this cluster may change files and delete objects."""
        return not self.is_mirror and succession.fence(self._resources.store) is None

    def copied_ns(self) -> int | None:
        """The steady time up to which the mirrors and the backups have all entries; None if none of them lacks any."""
        limits = (self.mirroring.followed_by.needed_ns(), self.archiver.needed_ns())
        return min([one for one in limits if one is not None], default=None)

    # --- lifecycle ---

    def begin(self) -> None:
        """Start the tasks."""
        tasks = self._tasks
        self.tables.start(tasks)
        tasks.start("expiry", self.sessions.run)
        tasks.start("grants", self.streams.review_sessions)
        tasks.start("limits", partial(self.tables.budgets.run, self.streams.fence, self.streams.all_sessions))
        tasks.every(listing_pages.UNUSED_S, "listings", self.pages.drop_unused)

    def end(self, ending: Ending, error: ReplicationError) -> None:
        """End the streams with `ending`, fail all waiting operations with `error`, and stop the tasks."""
        self._tasks.cancel()
        self.background.clones.end()
        self._objects.end()
        self.tables.groups.end()
        self.streams.close(ending)
        self.leases.end()
        self.has_ended = True
        self._resources.totals.earlier_recalls += self.leases.recalled
        self.writes.end(error)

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

    def _is_needed(self, session: LiveSession) -> bool:
        """Whether a session that is silent holds files, locks or results that its client may still ask for."""
        store = self._resources.store
        return bool(self.tables.open_files.count_of_session(session.id)) or reads.is_missed(
            store, session.id, session.acked_seq
        )

    def _on_local_session(self, item: Item, result: Result) -> None:
        """This node has opened or closed a session without the log, so no observer is told."""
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
