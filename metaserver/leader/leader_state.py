"""Everything that exists only while this node leads. Besides the components of serving_state.py, these are:

    writes       the queue of operations in front of the log              replica/writes.py
    leases       which session holds which directory, and the recalls     lease/table.py
    leasing      where leases may be granted                              leasing.py
    mirroring    the source, the mirrors, and promotion                   mirroring.py
    archiver     the copy of the state in the store of the backups        backup/archiver.py
    background   orphans, the trash, clones, deletes                      background_work.py

The leader of a mirror has them too, for the admin services. Its mounts get no leases, and their role is a Forwarder.

The leader keeps all of it in memory and builds it from the state when it is elected. As after a restart, clients have a full
time-to-live to reconnect and report their open files; no orphans are reaped before that.

A leadership begins and ends within one step of the event loop. Code that still refers to an ended leadership sees its old
tables and cannot propose anything. A single node has one leadership, from startup to shutdown.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

from keelfs.base.log import get_logger
from keelfs.core import reads
from keelfs.core.cluster import mirror, succession
from keelfs.core.cluster.catalog import FIRST
from keelfs.core.entry import Item
from keelfs.metaserver.background import snapshot_space, space
from keelfs.metaserver.backup.archiver import Archiver
from keelfs.metaserver.backup.rehearsals import Rehearsals
from keelfs.metaserver.backup.volume_backups import VolumeBackups
from keelfs.metaserver.data.store_watch import StoreWatch
from keelfs.metaserver.groups.catalog import Catalog
from keelfs.metaserver.groups.copy import CatalogCopy
from keelfs.metaserver.groups.original import Original
from keelfs.metaserver.leader.background_work import BackgroundWork
from keelfs.metaserver.leader.leader_role import LeaderAuthority, LeaderRole
from keelfs.metaserver.leader.leader_tables import LeaderTables
from keelfs.metaserver.leader.leasing import Leasing
from keelfs.metaserver.leader.mirroring import Mirroring
from keelfs.metaserver.leader.moving import Moving
from keelfs.metaserver.leader.serving_state import ServingState
from keelfs.metaserver.mirror.mirror_writes import MirrorWrites
from keelfs.metaserver.proxy.downlink import Downlinks
from keelfs.metaserver.replica.observers import Observers
from keelfs.metaserver.replica.read_barrier import Barrier, NoQuorum
from keelfs.metaserver.replica.writes import WriteConditions, WriteLimits, Writes
from keelfs.metaserver.resources import ServerResources
from keelfs.metaserver.serving.changes import LoggedChanges
from keelfs.metaserver.serving.leader_activity import LeaderActivity
from keelfs.metaserver.serving.requests import Requests
from keelfs.metaserver.serving.session_streams import SessionStreams
from keelfs.metaserver.session.endings import Ending
from keelfs.metaserver.session.sessions import LiveSession, Sessions
from keelfs.protos.meta_pb2 import End
from keelfs.raft.errors import ReplicationError

_ENTRIES_IN_PROGRESS: Final = 4
MEMBERS_INTERVAL_S: Final = 1.0

_log = get_logger(__name__)


def _why_read_only(source: mirror.Mirror) -> str:
    only = "this mount is read-only, because it has no session there (--consistency local, or no connection)"
    return f"this is a mirror of {source.source}; {only}"


class LeaderState(ServingState, WriteConditions):
    """The components of one leadership. `downlinks` is None on a single node, and at a mirror."""

    tables: LeaderTables

    def __init__(self, resources: ServerResources) -> None:
        config, store, stores = resources.config, resources.store, StoreWatch(resources)
        source = mirror.find(store)
        self.is_mirror = source is not None
        if source is None:
            self.writes = self._make_writes(resources)
            record_of, ttl_s = partial(reads.session, store), config.session_ttl_s
            sessions = Sessions(self.writes, record_of, resources.clock, self, ttl_s=ttl_s, sessions_max=config.sessions_max)
        else:
            self.writes = MirrorWrites(resources.replicator, store, resources.time.steady_ns, _why_read_only(source))
            sessions = self._local_sessions(resources)
        tables, writes = LeaderTables(resources, sessions, self._on_free), self.writes
        super().__init__(resources, tables, stores)
        self.leases: Final = tables.leases
        self.leasing: Final = Leasing(resources, tables, writes, stores, self.owns_data)
        self.mirroring: Final = Mirroring(resources, source, writes, sessions)
        self.archiver: Final = Archiver(resources, self.owns_data)
        self.volume_backups: Final = VolumeBackups(resources, self.archiver, writes, self.leases)
        self.background = BackgroundWork(resources, tables, writes, stores, self.volume_backups, self)
        self.activity: Final = LeaderActivity(resources)
        self.barrier: Final = (
            Barrier(resources.replicator.confirm, resources.on_fatal, wait_max_s=config.wait_max_s)
            if resources.in_cluster
            else None
        )
        if source is not None and (forwarding := self.mirroring.forwarded_sessions) is not None:
            role = self._forwarder(forwarding, self.leasing.admission, self.barrier, _why_read_only(source))
        else:
            role = self._leader_role()
        self.streams = SessionStreams(resources, tables, self.supervision, role, self.activity if self.activity.is_on else None)
        self.downlinks: Final = (
            Downlinks(
                resources,
                self.streams,
                self.sessions,
                self.leases,
                tables.interest,
                tables.acknowledgements,
                tables.open_files,
                self.barrier,
            )
            if self.barrier is not None and not self.is_mirror
            else None
        )
        self.catalog: Final[Catalog] = (
            Original(resources, self.writes, self.activity.cpu_share)
            if config.group == FIRST
            else CatalogCopy(resources, self.writes, self.activity.cpu_share, self._wait_for_proxies)
        )
        self.moving: Final = Moving(resources, self, self._tasks, self.catalog)
        self.rehearsals: Final = Rehearsals(resources, self.archiver)
        self.setting_backups: Final = asyncio.Lock()

    async def _wait_for_proxies(self) -> None:
        if self.downlinks is not None:
            await self.downlinks.applied()

    def _leader_role(self) -> LeaderRole:
        tables, background, lessor, admission = self.tables, self.background, self.leasing.lessor, self.leasing.admission
        queries = self._queries(LeaderAuthority(tables, background, lessor), admission)
        changes = LoggedChanges(
            queries,
            self.writes,
            self.leases,
            admission,
            lessor,
            background.clones,
            background.deletes,
            tables.reservations,
            tables.locks,
            tables.acknowledgements,
            tables.streams.ending_of,
        )
        requests = Requests(self._resources, tables, self.supervision, queries, changes)
        return LeaderRole(tables, self.writes, admission, self.barrier, requests)

    def owns_data(self) -> bool:
        """Whether this cluster may change files and delete objects."""
        return not self.is_mirror and succession.fence(self._resources.store) is None

    def copied_ns(self) -> int | None:
        """The steady time up to which the mirrors and the backups have all entries; None if none of them lacks any."""
        limits = (self.mirroring.followed_by.needed_ns(), self.archiver.needed_ns())
        return min([one for one in limits if one is not None], default=None)

    def _make_writes(self, resources: ServerResources) -> Writes:
        return Writes(
            resources.replicator,
            resources.store,
            resources.time.steady_ns,
            wall_ns=resources.time.wall_ns,
            clock=resources.clock,
            limits=WriteLimits(entries_in_progress=_ENTRIES_IN_PROGRESS, shared_s=resources.config.wait_max_s),
            conditions=self,
            restart=resources.restart,
            on_fatal=resources.on_fatal,
        )

    @property
    def observers(self) -> Observers:
        """The tables that follow the applied operations, in calling order."""
        each_entry = [self.mirroring.followed_by.observe, self.archiver.observe, self.leasing.lessor.observe]
        if self.mirroring.forwarded_sessions is not None:
            each_entry += [self.mirroring.forwarded_sessions.observe, self.mirroring.copying.observe]
        if self.activity.is_on:
            each_entry.append(self.activity.directories.observe)
        return Observers(
            self.tables.permits,
            self.stores,
            self.sessions,
            self.supervision,
            self.tables.streams,
            self.tables,  # before orphans: an inode that is held open must not be reaped
            self.leasing.lessor,  # the same
            self.background.orphans,
            self.background.sweeper,
            self.background.deletes,
            self.tables.reservations,
            self.tables.interest,
            self.catalog,
            self.moving,
            self.volume_backups,
            each_entry=each_entry,
            on_costly=self.supervision.on_costly,
            on_damage=self.archiver.on_damage,
            on_written=self.moving.written,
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
            tasks.start("catalog", self.catalog.run)
            self.moving.start()
            tasks.start("backup of the log", self.archiver.run)
            tasks.start("bases of backups", self.archiver.renew_bases)
            tasks.start("earlier backups", self.volume_backups.run)
            tasks.start("rehearsals", self.rehearsals.run)
        self.mirroring.start(tasks)
        self.background.start(tasks)
        super().begin()
        self.leasing.start(tasks)
        tasks.start("activity", self.activity.run)
        tasks.every(MEMBERS_INTERVAL_S, "members", self.announce_members)
        if resources.in_cluster:
            tasks.every(min(resources.config.wait_max_s / 8, 1.0), "stalls", self._give_up_stalled)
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
        self._tasks.start(
            "reserve", partial(snapshot_space.protect_reserve, resources.store, self.writes, watch.available_bytes)
        )

    def announce_members(self) -> None:
        self.tables.streams.announce_members(self._resources.addresses(), len(self.sessions))

    def _give_up_stalled(self) -> None:
        """Fail waiting operations when an entry has had no result for too long."""
        limit_s = self._resources.config.wait_max_s
        if self.writes.stalled_s < limit_s:
            return
        reason = f"the cluster has not accepted an entry for {limit_s:g} s"
        _log.warning("closing all streams, because the log accepts no entries", waiting=self.writes.queued, seconds=limit_s)
        self.tables.streams.end_all(Ending(End.UNAVAILABLE, "no-quorum", reason))
        self.writes.give_up(NoQuorum(reason))

    def step_down(self, ending: Ending, error: ReplicationError) -> None:
        """Like `end`, and fail all waiting operations with `error`."""
        if self.downlinks is not None:
            self.downlinks.close()
        self.background.clones.end()
        self.end(ending)
        self.leases.end()
        self._resources.totals.earlier_recalls += self.leases.recalled
        self.writes.end(error)
        self._resources.policy.suspended.clear()  # only a leader notices when they are added again
        if self.barrier is not None:
            self.barrier.close(error)

    async def stopped(self) -> None:
        await super().stopped()
        await self.background.clones.stopped()
        await self.mirroring.close()

    def space_short(self, reason: str | None) -> None:
        """Refuse what consumes space for `reason`; None: accept it again. Mounts may not answer for it either."""
        self.writes.set_space_short(reason)
        self.leasing.recall_forbidden()

    # --- from one component to a later one ---

    def refusal(self, item: Item, volume: int) -> str:
        return self.stores.refusal(item, volume)

    def is_late(self, session: int) -> bool:
        return self.leases.is_late(session)

    def is_shared(self, index: int) -> bool:
        return self._resources.is_shared(index)

    def on_woken(self, number: int) -> None:
        self.leases.make_late(number)

    def on_closed(self, session: LiveSession) -> None:
        super().on_closed(session)
        self.leasing.drop_session(session.id)
        self.background.drop_session(session)

    def on_all_back(self) -> None:
        self.background.end_grace()

    def _on_free(self, ino: int) -> None:
        self.background.orphans.freed(ino)
