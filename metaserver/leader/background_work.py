"""Connects and starts the work that no client waits for (background/), and the deletion of unused objects."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from functools import cache, partial
from typing import Final, Protocol

from keelfs.core import machine, quarantine, reads
from keelfs.core.cluster import catalog, moves
from keelfs.core.entry import Reap
from keelfs.core.reads import PendingDeletion
from keelfs.metaserver.background import recharger
from keelfs.metaserver.background.clones import Clones
from keelfs.metaserver.background.old_trash import OldTrash
from keelfs.metaserver.background.open_removals import OpenRemovals
from keelfs.metaserver.background.orphans import Orphans
from keelfs.metaserver.background.schedules import Schedules
from keelfs.metaserver.background.sweeper import Sweeper
from keelfs.metaserver.background.task_snapshots import TaskSnapshots
from keelfs.metaserver.background.trashed_trees import EarlierTrees
from keelfs.metaserver.backup.volume_backups import VolumeBackups
from keelfs.metaserver.data.deleter import Deleter
from keelfs.metaserver.data.mark_watch import MarkWatch
from keelfs.metaserver.data.object_requests import ObjectRequests
from keelfs.metaserver.data.store_watch import StoreWatch
from keelfs.metaserver.leader.leader_tables import LeaderTables
from keelfs.metaserver.leader.tasks import LeaderTasks
from keelfs.metaserver.lease.admission import Admission
from keelfs.metaserver.lifecycle.expiry import Expirer
from keelfs.metaserver.lifecycle.move_checks import FileUsers
from keelfs.metaserver.lifecycle.mover import Mover
from keelfs.metaserver.lifecycle.runner import PolicyRunner
from keelfs.metaserver.mirror.known_mirrors import Mirrors
from keelfs.metaserver.node_time import IDLE_ENTRY_S
from keelfs.metaserver.replica.background_share import BackgroundShare
from keelfs.metaserver.replica.writes import Writes
from keelfs.metaserver.resources import ServerResources
from keelfs.metaserver.session.delete_assignments import Deletes
from keelfs.metaserver.session.sessions import LiveSession
from keelfs.objects.garbage import is_kept
from keelfs.raft.errors import ReplicationError

_DELETES_INTERVAL_S: Final = 2.0
_NEVER: Final = (1 << 63) - 1


class DataOwner(Protocol):
    """The part of LeaderState that decides which objects may be deleted."""

    def owns_data(self) -> bool: ...


class BackgroundWork:
    def __init__(
        self,
        resources: ServerResources,
        tables: LeaderTables,
        writes: Writes,
        stores: StoreWatch,
        marks: MarkWatch,
        backups: VolumeBackups,
        leader: DataOwner,
        admission: Admission,
        mirrors: Mirrors,
    ) -> None:
        store = resources.store
        self._resources = resources
        self._sessions = tables.sessions
        self._writes = writes
        self._leases = leases = tables.leases
        self._stores = stores
        self.marks: Final = marks
        self._backups = backups
        self._leader = leader
        self._mirrors = mirrors
        self.share = share = BackgroundShare(writes, resources.pressure.wait_for_capacity)
        self.orphans: Final = Orphans(store, writes, tables.open_files, share)
        self.open_removals: Final = OpenRemovals(
            store, writes, tables.open_files, self.orphans, share, tables.reservations.unlimited
        )
        self.earlier_trees: Final = EarlierTrees(store, writes, share)
        self.old_trash: Final = OldTrash(store, writes, share)
        tables.open_files.on_free = self._on_free
        self.sweeper: Final = Sweeper(store, writes, tables.open_files, self.orphans, share)
        self.deletes_wanted: Final[set[int]] = set()  # see Deleter.wanted
        self.deletes: Final = Deletes(
            self, resources.clock, delay_s=resources.config.delete_delay_s, applied_ago=resources.time.applied_ago()
        )
        self.task_snapshots: Final = TaskSnapshots(store, writes)
        self.clones: Final = Clones(store, writes, self.task_snapshots, share, resources.on_fatal)
        self.schedules: Final = Schedules(store, writes, leases, resources.time)
        tables.open_files.on_open = admission.removals.note_open
        expirer = Expirer(
            resources, writes, leases, admission, tables.open_files, self.orphans, tables.interest, share, tables.sessions
        )
        self.mover: Final = Mover(resources, writes, FileUsers(tables.open_files, leases, self.orphans), mirrors, marks)
        self.policies: Final = PolicyRunner(resources, expirer, self.mover)

    def start(self, tasks: LeaderTasks, objects: ObjectRequests) -> None:
        store, writes = self._resources.store, self._writes
        if (buckets := self._resources.config.buckets) is not None and self._leader.owns_data():
            tasks.start("store watch", partial(self._stores.run, buckets, self._sessions, writes))
            tasks.start("marks", self.marks.run)
        tasks.start("reaper", self.orphans.run)
        tasks.start("open removed files", self.open_removals.run)
        tasks.start("trees in the trash", self.earlier_trees.run)
        tasks.start("old trash", self.old_trash.run)
        tasks.start("sweeper", self.sweeper.run)
        tasks.start("recharger", partial(recharger.run, store, writes, self._leases, self.share))
        undisputed = self.marks.require_undisputed
        deleter = Deleter(store, self.deletes, writes, self.share, objects.objects, undisputed, self.deletes_wanted)
        tasks.start("deleter", deleter.run)
        uptime_s = self._resources.time.uptime_s()
        tasks.start("snapshot schedules", partial(self.schedules.run, uptime_s))
        tasks.start("policies", partial(self.policies.run, uptime_s))
        tasks.start("storage classes", self.mover.run)
        tasks.start("steady time", self._log_time)
        tasks.start("unfinished clones", self.clones.clear)
        tasks.start("unused snapshots", self.task_snapshots.run)
        tasks.every(_DELETES_INTERVAL_S, "deletes", partial(self.deletes.announce, self._sessions))

    def begin_grace(self, volume: int) -> None:
        """Begin the grace period for a volume that a move has unfrozen here. Call this before loading its sessions."""
        self.orphans.begin_grace(volume)
        self.clones.clear_volume(volume)

    def end_grace(self) -> None:
        """Allow removing inodes: all earlier sessions have reported their open files, or have ended."""
        self.orphans.end_grace()
        self.open_removals.survey()
        self.sweeper.allow()

    def _on_free(self, ino: int) -> None:
        self.orphans.freed(ino)
        self.open_removals.freed(ino)

    def drop_session(self, session: LiveSession) -> None:
        self.deletes.drop_session(session)
        self.clones.drop_session(session)

    async def _log_time(self) -> None:
        while True:
            index = self._resources.store.index_applied
            await asyncio.sleep(IDLE_ENTRY_S)
            if self._resources.store.index_applied == index:
                with contextlib.suppress(ReplicationError):
                    await self._writes.call(Reap((), 1))  # a no-op that only records the time

    # --- DeleteQueue ---

    def log_ns(self) -> int:
        return machine.last_time(self._resources.store)

    def needed_ns(self) -> int | None:
        return self._mirrors.needed_ns()

    def to_delete(self, after: int) -> Iterator[PendingDeletion]:
        """Return the pending deletions after the slice number `after`.

        Slices of quarantined volumes are omitted, because a repair may still need them. So are those of volumes whose store
        another owner has adopted, or has another history. A fenced source returns nothing, because its successor owns the
        objects.

        Slices of a moving volume, and slices that backups or a hold still need, are returned with a time that is never due.
        This way they still count against the limits of the caller's scan.
        """
        if not self._leader.owns_data():
            return iter(())
        store = self._resources.store
        quarantined = {volume for volume, _ in quarantine.all_quarantines(store)}
        is_barred = cache(lambda volume: self._stores.why_barred(volume) or self.marks.is_disputed(volume))
        is_moving = cache(lambda volume: not moves.may_delete(store, volume) or catalog.is_outdated(store, volume))
        deletions = (
            deletion
            for deletion in reads.pending_deletions(store, after)
            if deletion.volume not in quarantined and not is_barred(deletion.volume)
        )
        kept_below, deletable_ns = cache(self._backups.kept_below), cache(self._backups.deletable_ns)
        hold = cache(self._resources.hold)

        def is_needed(deletion: PendingDeletion) -> bool:
            number, _, volume, queued_ns = deletion
            is_backed_up = queued_ns > deletable_ns(volume) or is_kept(number, kept_below(volume))
            return is_backed_up or hold(volume).keeps(number, queued_ns)

        return (
            deletion._replace(queued_ns=_NEVER) if is_moving(deletion.volume) or is_needed(deletion) else deletion
            for deletion in deletions
        )
