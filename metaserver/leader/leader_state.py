"""Everything that exists only while this node leads. serving_state.py lists the components.

The leader keeps all of it in memory and builds it from the state when it is elected. As after a restart, clients have a full
time-to-live to reconnect and report their open files; no orphans are reaped before that.

A leadership begins and ends within one step of the event loop. Code that still refers to an ended leadership sees its old
tables and cannot propose anything. A single node has one leadership, from startup to shutdown.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

from keelfs.core import machine, reads
from keelfs.core.cluster import formats, mirror
from keelfs.core.cluster.catalog import FIRST
from keelfs.metaserver.background import snapshot_space, space
from keelfs.metaserver.backup.rehearsals import Rehearsals
from keelfs.metaserver.groups.catalog import Catalog
from keelfs.metaserver.groups.copy import Copy
from keelfs.metaserver.groups.original import Original
from keelfs.metaserver.leader.moving import Moving
from keelfs.metaserver.leader.serving_state import ServingState
from keelfs.metaserver.proxy.downlink import Downlinks
from keelfs.metaserver.replica.observers import Observers
from keelfs.metaserver.replica.read_barrier import Barrier
from keelfs.metaserver.replica.writes import Writes
from keelfs.metaserver.resources import ServerResources
from keelfs.metaserver.serving.leader_activity import LeaderActivity
from keelfs.metaserver.serving.session_streams import MEMBERS_INTERVAL_S
from keelfs.metaserver.session.endings import Ending
from keelfs.raft.errors import ReplicationError

#: Logged and not answered yet; more operations wait and share the next entry.
_ENTRIES_IN_PROGRESS: Final = 4


class LeaderState(ServingState):
    """`downlinks`: None on a single node, and at a mirror."""

    def __init__(self, resources: ServerResources) -> None:
        super().__init__(resources, mirror.find(resources.store))
        config, tables = resources.config, self.tables
        self.activity: Final = LeaderActivity(resources)
        self.barrier: Final = (
            Barrier(resources.replicator.confirm, resources.on_fatal, wait_max_s=config.wait_max_s)
            if resources.in_cluster
            else None
        )
        self.streams = self._make_streams(
            self.leasing.admission, self.barrier, self.mirroring.forwarded_sessions, self.activity
        )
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
            else Copy(resources, self.writes, self.activity.cpu_share, self._wait_for_proxies)
        )
        self.moving: Final = Moving(resources, self, self._tasks, self.catalog)
        self.rehearsals: Final = Rehearsals(resources, self.archiver)
        self.setting_backups: Final = asyncio.Lock()

    async def _wait_for_proxies(self) -> None:
        if self.downlinks is not None:
            await self.downlinks.applied()

    def _make_writes(self, source: mirror.Mirror | None) -> Writes:
        resources, config, store = self._resources, self._resources.config, self._resources.store
        if source is not None:
            only = "this mount is read-only, because it has no session there (--consistency local, or no connection)"
            return self._local_writes(f"this is a mirror of {source.source}; {only}")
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
            self.streams,  # before orphans: an inode that is held open must not be reaped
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
            on_damage=self.archiver.on_damage,
            on_costly=self.streams.on_costly,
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
        if self.downlinks is not None:
            self.downlinks.close()
        super().end(ending, error)
        self._resources.policy.suspended.clear()  # only a leader notices when they are added again
        if self.barrier is not None:
            self.barrier.close(error)

    def space_short(self, reason: str | None) -> None:
        """Refuse what consumes space for `reason`; None: accept it again. Mounts may not answer for it either."""
        self.writes.set_space_short(reason)
        self.leasing.recall_forbidden()
