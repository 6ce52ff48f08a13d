"""The state that exists only while this node leads a cluster that is not a mirror. It adds to elected_state.py:

    leasing      where leases may be granted                              leasing.py
    awaited      the mirrors to hear from before any change               mirror/awaited_mirrors.py
    followed_by  the mirrors, and their current progress                  mirror/known_mirrors.py
    missing      what the volumes lack after a promotion                  mirror/missing_data.py
    archiver     the copy of the state in the store of the backups        backup/archiver.py
    background   orphans, the trash, clones, deletes                      background_work.py
    moving       the volumes that leave this Raft group or arrive         moving.py

The leader keeps all of it in memory and builds it from the state when it is elected. No orphans are reaped until the clients
have reconnected and reported their open files, or their sessions have expired.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Final

from keelfs.core import reads
from keelfs.core.cluster import formats, succession
from keelfs.core.entry import Item, Op, RaiseFormat
from keelfs.metaserver.background import snapshot_space
from keelfs.metaserver.background.schedules import Overdue
from keelfs.metaserver.backup.archiver import Archiver
from keelfs.metaserver.backup.audit import Audits
from keelfs.metaserver.backup.rehearsals import Rehearsals
from keelfs.metaserver.backup.volume_backups import VolumeBackups
from keelfs.metaserver.data.mark_watch import MarkWatch
from keelfs.metaserver.groups.grant_binder import GrantBinder
from keelfs.metaserver.leader.background_work import BackgroundWork
from keelfs.metaserver.leader.elected_state import ElectedState
from keelfs.metaserver.leader.held_deletions import HeldDeletions
from keelfs.metaserver.leader.leader_role import LeaderAuthority, LeaderRole
from keelfs.metaserver.leader.leasing import Leasing
from keelfs.metaserver.leader.moving import Moving
from keelfs.metaserver.mirror.awaited_mirrors import AwaitedMirrors
from keelfs.metaserver.mirror.known_mirrors import Mirrors
from keelfs.metaserver.mirror.missing_data import MissingDataWatch
from keelfs.metaserver.mirror.promotion import Predecessor, Siblings
from keelfs.metaserver.proxy.downlink import Downlinks
from keelfs.metaserver.replica.distances import new_epoch
from keelfs.metaserver.replica.observers import Observers
from keelfs.metaserver.replica.writes import WriteConditions, WriteLimits, Writes
from keelfs.metaserver.resources import ServerResources
from keelfs.metaserver.serving.changes import LoggedChanges
from keelfs.metaserver.serving.postponed_changes import PostponedChanges
from keelfs.metaserver.serving.requests import Requests
from keelfs.metaserver.serving.set_access_times import SetAccessTimes
from keelfs.metaserver.session.endings import Ending
from keelfs.metaserver.session.sessions import LiveSession, Sessions
from keelfs.raft.errors import ReplicationError

_ENTRIES_IN_PROGRESS: Final = 4


class LeaderState(ElectedState, WriteConditions):
    """The components of a leader. In a promoted mirror, `predecessor` is the cluster that it has replaced.

    `heard` is for AwaitedMirrors. If the leadership waits for other mirrors, it calls `renew` when that is over.
    """

    is_mirror = False

    def __init__(self, resources: ServerResources, heard: Collection[str], renew: Callable[[], None]) -> None:
        config, store, writes = resources.config, resources.store, self._make_writes(resources)
        record_of, ttl_s = partial(reads.session, store), config.session_ttl_s
        sessions = Sessions(writes, record_of, resources.clock, self, ttl_s=ttl_s, sessions_max=config.sessions_max)
        super().__init__(resources, writes, sessions)
        tables, predecessor = self.tables, succession.predecessor(store)
        self.awaited: Final = AwaitedMirrors(resources, writes, heard)
        writes.postpones_changes = self.awaited.is_waiting
        self._renew = renew
        self.leasing: Final = Leasing(resources, tables, writes, self.stores)
        self.followed_by: Final = Mirrors(resources, writes, self.awaited)
        self.predecessor: Final = (
            Predecessor(resources, predecessor)
            if predecessor is not None and predecessor.own == resources.cluster_id()
            else None
        )
        self.missing: Final = MissingDataWatch(store, config, self.owns_data)
        self.archiver: Final = Archiver(resources)
        self.marks: Final = MarkWatch(resources, sessions, writes)
        self.volume_backups: Final = VolumeBackups(resources, self.archiver, writes, self.leases, self.marks)
        self.background = BackgroundWork(
            resources,
            tables,
            writes,
            self.stores,
            self.marks,
            self.volume_backups,
            self,
            self.leasing.admission,
            self.followed_by,
        )
        self._serve_as(self._leader_role())
        self.downlinks: Final = Downlinks(resources, self.stream_handler, tables, self.leases, self.barrier)
        self.moving: Final = Moving(resources, self, self._tasks, self.catalog)
        self.audits: Final = Audits(self.archiver, self.volume_backups)
        self.rehearsals: Final = Rehearsals(resources, self.archiver)
        self.held_deletions: Final = HeldDeletions(resources, self.followed_by, self.archiver, self.volume_backups)
        self._binder = GrantBinder(resources, self.catalog, self.leases)
        self.setting_backups: Final = asyncio.Lock()

    async def wait_for_proxies(self) -> None:
        await self.downlinks.wait_until_applied()

    def _leader_role(self) -> LeaderRole:
        tables, background, lessor, admission = self.tables, self.background, self.leasing.lessor, self.leasing.admission
        queries = self._queries(LeaderAuthority(tables, background, lessor, self.leasing.held), admission)
        changes = LoggedChanges(
            queries,
            self.writes,
            self.leases,
            admission,
            lessor,
            self.leasing.held,
            background.clones,
            background.deletes,
            tables.reservations,
            tables.locks,
            tables.acknowledgements,
            tables.streams.ending_of,
            SetAccessTimes(self._resources.store, self.writes.wall_ns),
            tables.sessions.news.notify_all,
        )
        handler = PostponedChanges(changes, self.awaited.explanation) if self.awaited.is_waiting else changes
        requests = Requests(self._resources, tables, self.supervision, queries, handler)
        return LeaderRole(tables, self.writes, admission, self.leasing.held, self.barrier, requests)

    def owns_data(self) -> bool:
        return not self.awaited.is_waiting and succession.fence(self._resources.store) is None

    @property
    def overdue_schedules(self) -> Mapping[int, Mapping[int, Overdue]]:
        return self.background.schedules.overdue

    def failing_policies(self, volume: int) -> Mapping[int, str]:
        return self.background.policies.failures(volume)

    def copied_ns(self) -> int | None:
        """The steady time up to which the mirrors and the backups have all entries, or None if all are up to date."""
        limits = (self.followed_by.needed_ns(), self.archiver.needed_ns())
        return min([limit for limit in limits if limit is not None], default=None)

    def _make_writes(self, resources: ServerResources) -> Writes:
        resources.restart.begin_leadership(resources.store)
        return Writes(
            resources.replicator,
            resources.store,
            resources.time.steady_ns,
            wall_ns=resources.time.wall_ns,
            clock=resources.clock,
            limits=WriteLimits(entries_in_progress=_ENTRIES_IN_PROGRESS, shared_s=resources.config.wait_max_s),
            conditions=self,
            epoch=new_epoch(),
            restart=resources.restart,
            on_fatal=resources.on_fatal,
        )

    @property
    def observers(self) -> Observers:
        each_entry = [self.followed_by.observe, self.archiver.observe, self.leasing.lessor.observe, self._binder.observe]
        each_entry.append(self.tables.open_files.unreported.observe)
        if self.activity.is_on:
            each_entry.append(self.activity.directories.observe)
        return Observers(
            self.tables.permits,
            self.stores,
            self.sessions,
            self._binder,  # must precede `supervision`, which applies the bindings
            self.supervision,
            self.tables.streams,
            self.tables,  # must precede `orphans`, so that an open inode is recorded before it could be reaped
            self.leasing.lessor,  # must also precede `orphans`
            self.leasing.admission.renames,
            self.background.orphans,
            self.background.open_removals,
            self.background.earlier_trees,
            self.background.old_trash,
            self.background.sweeper,
            self.background.deletes,
            self.tables.reservations,
            self.tables.reservations.places,
            self.tables.interest,
            self.catalog,
            self.moving,
            self.volume_backups,
            self.missing,
            each_entry=each_entry,
            on_costly=self.supervision.on_costly,
            on_damage=self.archiver.on_damage,
            on_written=(self.moving.written, self.leasing.admission.removals.written),
        )

    # --- lifecycle ---

    def begin(self) -> None:
        """Load the tables from the state and start the tasks."""
        store, tasks = self._resources.store, self._tasks
        if formats.is_withdrawn(store):
            # 0.4.0 stops at this entry. After a crash before the next checkpoint, it would apply the later ones by its rules.
            self.writes.submit(Item(0, 0, 0, RaiseFormat(formats.OLDEST)), None, lambda _: None)
        self.awaited.begin()
        self.background.orphans.load(reads.orphans(store))
        sessions = list(reads.sessions(store))
        self.sessions.load(sessions, self._resources.time.steady_ns())
        self.leases.load([session for session in sessions if not session.dormant])
        self.stores.load()
        tasks.start("catalog", self.catalog.run)
        tasks.start("directories of grants", self._binder.look)
        tasks.start("bindings of grants", self._binder.log)
        if self.awaited.is_waiting:
            tasks.start("questions to mirrors", self.awaited.ask)
            tasks.start("wait for mirrors", partial(self.awaited.watch, self._renew))
        else:
            self._begin_as_owner()
        self.leasing.start(tasks)
        super().begin()
        tasks.start("reserve", partial(snapshot_space.protect_reserve, store, self.writes, self._space.available_bytes))

    def _begin_as_owner(self) -> None:
        """Start the tasks that change files, objects, backups or other clusters."""
        tasks = self._tasks
        self.background.start(tasks, self._objects)
        self.moving.start()
        tasks.start("backup of the log", self.archiver.run)
        tasks.start("lag of backups", partial(self.archiver.note_lags, self.writes))
        tasks.start("bases of backups", self.archiver.renew_bases)
        tasks.start("audits of backups", self.audits.run)
        tasks.start("earlier backups", self.volume_backups.run)
        tasks.start("rehearsals", self.rehearsals.run)
        tasks.start("held deletions", self.held_deletions.run)
        tasks.start("mirrors", self.followed_by.run)
        tasks.start("missing data", self.missing.run)
        if self.predecessor is not None:
            tasks.start("predecessor", self.predecessor.run)
            tasks.start("other mirrors", Siblings(self._resources).run)

    def step_down(self, ending: Ending, error: ReplicationError) -> None:
        self.downlinks.close()
        self.background.clones.tasks.cancel()
        self.archiver.end()
        super().step_down(ending, error)

    async def stopped(self) -> None:
        await super().stopped()
        await self.background.clones.tasks.wait()

    def space_short(self, reason: str | None) -> None:
        super().space_short(reason)
        self.leasing.recall_forbidden()  # a leaseholder must not report success for changes that will be refused

    # --- callbacks from a component to one that is created after it ---

    def refusal(self, item: Item, volume: int) -> str:
        return self.stores.refusal(item, volume)

    def postponement(self, op: Op) -> str:
        return self.awaited.explanation() if self.awaited.postpones(op) else ""

    def is_late(self, session: int) -> bool:
        return self.leases.is_late(session)

    def majority_agrees(self, index: int) -> bool:
        return self._resources.replicator.shared_index() >= index

    def keeps_timers(self) -> bool:
        return True

    def on_woken(self, number: int) -> None:
        self.leases.make_late(number)

    async def before_close(self, session: LiveSession) -> None:
        await self.leasing.before_close(session)

    def on_closed(self, session: LiveSession) -> None:
        super().on_closed(session)
        self.leasing.drop_session(session)
        self.background.drop_session(session)

    def on_all_back(self) -> None:
        self.background.end_grace()
