"""Lists this Raft group's volumes in the archive, and makes and expires their earlier backups.

An earlier backup is an index in the archived log. A snapshot of the volume, created at that index, keeps its data.

Rules
 - A backup is listed only after the archive has its snapshot, and loses its snapshot only after it is no longer listed.
 - The store says what must be kept. After the state has gone back in time, the store lists backups of which the state has no
   snapshot. Until they expire, the volume deletes none of the slices that existed then (`kept_below`).
 - A snapshot that no listed backup has is deleted, at once unless a former archive may still list it.
 - A volume that has not changed gets no new backup, and a damaged one keeps all that it has.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import heapq
import json
import math
from collections.abc import AsyncIterator, Iterator
from functools import lru_cache
from itertools import islice, takewhile
from typing import Final, NamedTuple

from keelfs.base.events import wait_at_most
from keelfs.base.paced import paced
from keelfs.core import codec, keys, numbers, quarantine, reads
from keelfs.core import entry as ops
from keelfs.core.cluster import backups, catalog, moves
from keelfs.core.context import load_known
from keelfs.core.entry import Item, Result
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.inode.inode_flags import NODUMP
from keelfs.core.model import DIRECTORY_TYPE, Volume
from keelfs.core.snapshots import catalog as snapshots
from keelfs.core.snapshots.catalog import Scope, Snapshot
from keelfs.core.space import budgets, quotas
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.backup import retention
from keelfs.metaserver.backup.archive import Archive, Earlier, Latest, description_from
from keelfs.metaserver.backup.archiver import FAILURES, INTERVAL_S, Archiver, Timeline, in_thread, prune
from keelfs.metaserver.backup.retention import Kept
from keelfs.metaserver.errors import require_success
from keelfs.metaserver.lease.table import LeaseTable
from keelfs.metaserver.replica.observers import Handlers
from keelfs.metaserver.replica.writes import Writes
from keelfs.metaserver.resources import ServerResources
from keelfs.protos import admin_pb2
from keelfs.raft.errors import ReplicationError

_Entry = Latest | Earlier

#: The longest time between two rounds through all volumes.
ROUND_S: Final = 60.0
#: For so long a call of the admin port waits for the archive, unless its caller has asked for a backup.
WAIT_S: Final = 10.0
#: Greater than all slice numbers.
EVERYTHING: Final = (1 << 64) - 1
#: Directory entries that are read to find what a backup leaves out. One directory may take a quarter.
_SEARCHED_MAX: Final = 2000


class BackupPlan(NamedTuple):
    """What backups need of a volume's settings. `prefixes`: below which the volume owns objects in its store."""

    uuid: str
    interval_s: int
    kept: int
    store: str
    prefixes: tuple[str, ...]


class _Listed(NamedTuple):
    """What the archive lists of a volume. The earlier backups come oldest first."""

    latest: list[Latest]
    earlier: list[Earlier]


@lru_cache(1 << 14)
def plan_of(volume: Volume) -> BackupPlan:
    """Extract the plan from a volume's settings. Raises CorruptState."""
    try:
        found = json.loads(volume.settings_json)
        adopted = [one["prefix"] for one in found.get("origins", {}).values() if one["owned"]]
        interval_s, kept = found.get("backup_interval_s", 3600), max(found.get("backup_count", 24), 1)
        return BackupPlan(found["uuid"], interval_s, kept, found["store"], (found.get("prefix", volume.name), *adopted))
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        raise CorruptState(f"the settings of volume {volume.name} cannot be read: {error!r}") from error


class _Unlisted(NamedTuple):
    """A backup that has its snapshot, and is not listed yet. `archive`: the ID of the archive that is to list it."""

    archive: str
    entry: Earlier
    about: admin_pb2.Backup


class VolumeBackups:
    """Makes the volumes' backups during one leadership. `errors`: why the last backup has failed, by volume."""

    def __init__(self, resources: ServerResources, archiver: Archiver, writes: Writes, leases: LeaseTable) -> None:
        self._resources = resources
        self._txn = resources.store
        self._archiver = archiver
        self._writes = writes
        self._leases = leases
        self._working = asyncio.Lock()
        self._volumes_changed = asyncio.Event()
        self._read_from: tuple[Archive, str] | None = None  # the archive and the timeline of `_listed`
        self._listed: dict[str, _Listed] = {}  # this group's volumes, by uuid
        self._unlisted: dict[int, list[_Unlisted]] = {}  # by volume
        self._snapshot_index = 0  # of the entry that has created the last backup's snapshot
        self._being_destroyed: set[int] = set()
        self._unaudited: list[int] = []  # the volumes whose entries are checked next
        self.errors: dict[int, str] = {}

    @property
    def handlers(self) -> Handlers:
        changes = (ops.CreateVolume, ops.FinishLoad, ops.SetVolume, ops.ReceiveVolume, ops.LeaveVolume)
        return dict.fromkeys(changes, self._on_volumes) | {
            ops.SetBackups: self._on_settings,
            ops.CreateSnapshot: self._on_snapshot,
        }

    def _on_volumes(self, _item: Item, _: Result) -> None:
        self._volumes_changed.set()

    def _on_snapshot(self, item: Item, _: Result) -> None:
        assert isinstance(item.op, ops.CreateSnapshot)
        if item.op.scope == Scope.BACKUP:
            self._snapshot_index = self._txn.index_applied

    def _on_settings(self, item: Item, result: Result) -> None:
        self._archiver.on_settings(item, result)
        self._volumes_changed.set()

    # --- for the rest of the leader ---

    def kept_below(self, number: int) -> int:
        """The number below which the volume must delete no slice (garbage.is_kept). EVERYTHING until the archive is read."""
        if not self._archiver.is_on:
            return 0
        try:
            volume = reads.volume(self._txn, number)
            is_read = self._is_read(self._archiver.timeline or self._archiver.stalled)
            listed = self._listed.get(plan_of(volume).uuid) if is_read else None
            if listed is not None:
                return max(
                    [one.next_slice for one in listed.earlier if not snapshot_of(self._txn, volume, one.name)], default=0
                )
        except (FsError, CorruptState):
            pass
        return EVERYTHING

    def deletable_ns(self, number: int) -> float:
        """The steady time up to which the archive lets the volume delete its queued slices."""
        try:
            limit_ns = self._archiver.deletable_ns(plan_of(reads.volume(self._txn, number)).store)
        except (FsError, CorruptState):
            limit_ns = self._archiver.needed_ns()
        return math.inf if limit_ns is None else limit_ns

    async def current_kept_below(self, volume: Volume) -> int:
        """Read what the store lists now, and return `kept_below`. Raises FsError if the store does not answer."""
        if self._archiver.is_on:
            async with self._listing(WAIT_S, adds=False) as timeline:
                await self._read(timeline.archive, plan_of(volume).uuid)
        return self.kept_below(volume.id)

    def newest(self, volume: Volume) -> Snapshot | None:
        """The snapshot of the volume's last listed backup. Raises CorruptState."""
        if (listed := self._listed.get(plan_of(volume).uuid)) is not None:
            return next(filter(None, (snapshot_of(self._txn, volume, one.name) for one in reversed(listed.earlier))), None)
        return next(self._snapshots(volume), None)

    def listed(self) -> list[Earlier]:
        """The earlier backups of this group's volumes."""
        return [backup for listed in self._listed.values() for backup in listed.earlier]

    def is_listed(self, backup: Earlier) -> bool:
        return backup.uuid in self._listed and backup in self._listed[backup.uuid].earlier

    async def replace_entries(self, count: int | None) -> None:
        """Write the entries again that the store has lost, for the next `count` volumes or for all. Otherwise no command would
        find these backups, and the next leader would delete their snapshots. Raises FsError, CorruptState."""
        if count is None or not self._unaudited:
            self._unaudited = [volume.id async for volume in paced(self._own_volumes())]
        for number in self._unaudited[:count]:
            async with self._listing() as timeline:
                if self._is_own(number) and await self._read_if_own(timeline, volume := reads.volume(self._txn, number)):
                    about = self._about(volume)
                    latest, earlier = self._listed[about.uuid]
                    with_data = [backup for backup in earlier if snapshot_of(self._txn, volume, backup.name)]
                    await in_thread(_replace_entries, timeline.archive, _Listed(latest, with_data), about)
        del self._unaudited[:count]

    async def back_up(self, volume: Volume) -> admin_pb2.Backup:
        """Make an earlier backup now. Raises FsError, ReplicationError, CorruptState."""
        await self._archiver.flush()
        async with self._listing(of=volume) as timeline:
            await self._list_latest(timeline, volume)
            made = await self._create_snapshot(timeline, volume)
        await self._archiver.flush()
        async with self._listing(of=volume) as timeline:
            await self._reconcile(timeline, volume)
            if made.entry not in self._listed[made.entry.uuid].earlier:
                raise FsError(errno.EBUSY, "the backups have begun anew meanwhile, or a newer one has replaced it; try again")
        self.errors.pop(volume.id, None)
        return made.about

    async def delete(self, uuid: str, name: str) -> bool:
        """Delete an earlier backup of any volume, and its snapshot, which may be all that is left of a former archive's backup.
        Returns whether this group had that snapshot. Raises FsError, ReplicationError."""
        volume = next((one for one in self._own_volumes() if plan_of(one).uuid == uuid), None)
        if self._is_off():
            return volume is not None and await self._delete_snapshot(volume, name)
        async with self._listing(WAIT_S, adds=False) as timeline:
            await in_thread(timeline.require_own)
            _, listed = await in_thread(timeline.archive.volumes, uuid)
            await in_thread(timeline.archive.remove, [one for one in listed if one.name == name])
            if volume is None or not self._is_own(volume.id):
                return False
            await self._read(timeline.archive, uuid)
            self._forget_unlisted(volume.id, [made for made in self._unlisted.get(volume.id, ()) if made.entry.name == name])
            return await self._delete_snapshot(volume, name)

    @contextlib.asynccontextmanager
    async def destroying(self, volume: Volume) -> AsyncIterator[None]:
        """Remove all backups of a volume before the body destroys it. Raises FsError if the archive does not answer."""
        is_listed = self._archiver.is_on and self._is_own(volume.id)
        self._being_destroyed.add(volume.id)
        try:
            if is_listed:
                async with self._listing(WAIT_S, adds=False) as timeline:
                    uuid = plan_of(volume).uuid
                    await in_thread(timeline.require_own)
                    latest, earlier = await in_thread(timeline.archive.volumes, uuid)
                    self._listed.pop(uuid, None)
                    self._forget_unlisted(volume.id)
                    listed: list[_Entry] = [*latest, *earlier]
                    await in_thread(timeline.archive.remove, listed)
            yield
            with contextlib.suppress(FsError, CorruptState):  # the caller deletes the objects next
                await self._archiver.wait_until_deletable(plan_of(volume).store, WAIT_S)
        finally:
            self._being_destroyed.discard(volume.id)
            self._volumes_changed.set()

    # --- rounds ---

    async def run(self) -> None:
        """Keep the archive's list of volumes true, and make the backups that are due, until cancelled."""
        while True:
            self._volumes_changed.clear()
            began_s, wait_s = self._resources.clock(), ROUND_S
            volumes = [one async for one in paced(self._own_volumes())] if self._archiver.is_on or self._is_off() else []
            try:
                self.errors = await (self._round(volumes) if self._archiver.is_on else self._round_while_off(volumes))
                wait_s = min([ROUND_S, *filter(None, [plan_of(one).interval_s for one in volumes])])
            except (FsError, ReplicationError) as error:
                self.errors = {} if self._archiver.error else dict.fromkeys([one.id for one in volumes], _why(error))
                wait_s = INTERVAL_S
                if self._archiver.stalled is not None:
                    with contextlib.suppress(FsError, ReplicationError):  # the status already says that the backups fail
                        await self._round_while_full(volumes)
            await asyncio.sleep(min(self._resources.clock() - began_s, wait_s))  # thousands of volumes may be created in a row
            await wait_at_most(self._volumes_changed, wait_s)

    def _is_off(self) -> bool:
        """Whether an administrator has turned backups off in a cluster that owns its data."""
        return backups.settings(self._txn) == backups.BackupSettings() and self._archiver.owns_data()

    async def _round(self, volumes: list[Volume]) -> dict[int, str]:
        """Back up the volumes that are due, and return the errors by volume. Raises FsError if the store fails. All snapshots
        are created first, so that one upload of the log covers them."""
        errors: dict[int, str] = {}
        await self._archiver.flush()
        async with self._listing():
            for uuid in self._listed.keys() - {plan_of(one).uuid for one in volumes}:
                del self._listed[uuid]  # another group may add backups before it comes back
            for number in [one for one in self._unlisted if not self._is_own(one)]:
                self._forget_unlisted(number)
        async for volume in paced(volumes):
            async with self._listing() as timeline, self._recording_error(errors, volume):
                if await self._read_if_own(timeline, volume):
                    await self._list_latest(timeline, volume)
                    if self._is_due(volume):
                        await self._create_snapshot(timeline, volume)
        if self._unlisted:
            await self._archiver.flush()
        async for volume in paced(volumes):
            async with self._listing() as timeline, self._recording_error(errors, volume):
                if await self._read_if_own(timeline, volume):
                    await self._reconcile(timeline, volume)
        return errors

    async def _round_while_full(self, volumes: list[Volume]) -> None:
        """Do the part of a round that frees space. A backup that could not be listed is given up, because its snapshot keeps
        data, and nobody can delete it."""
        async for volume in paced(volumes):
            async with self._listing(adds=False) as timeline, self._recording_error({}, volume):
                if await self._read_if_own(timeline, volume) and self._archiver.stalled is not None:
                    self._forget_unlisted(volume.id)
                    await self._reconcile(timeline, volume)
        async with self._listing(adds=False) as timeline:
            await in_thread(prune, timeline, list(self._archiver.unlisted))

    async def _round_while_off(self, volumes: list[Volume]) -> dict[int, str]:
        errors: dict[int, str] = {}
        async for volume in paced(volumes):
            async with self._recording_error(errors, volume):
                await self._drop_snapshots(volume, set(), math.inf)
        return errors

    @contextlib.asynccontextmanager
    async def _recording_error(self, errors: dict[int, str], volume: Volume) -> AsyncIterator[None]:
        """Record a refusal or damage, which concern one volume. A failure of the store passes, and ends the round."""
        try:
            yield
        except (FsError, CorruptState) as error:
            errors[volume.id] = _why(error)

    def _own_volumes(self) -> Iterator[Volume]:
        return (one for one in list(reads.volumes(self._txn)) if self._is_own(one.id))

    def _is_own(self, number: int) -> bool:
        """Whether this leader makes the volume's backups now. Not with a damaged record, which fsck reports."""
        try:
            volume = reads.volume(self._txn, number)
            is_here = not moves.is_frozen(self._txn, number) and not catalog.is_outdated(self._txn, number)
            return volume.is_live and is_here and number not in self._being_destroyed and bool(plan_of(volume).uuid)
        except (FsError, CorruptState):
            return False

    # --- what the archive lists ---

    @contextlib.asynccontextmanager
    async def _listing(
        self, limit_s: float | None = None, *, of: Volume | None = None, adds: bool = True
    ) -> AsyncIterator[Timeline]:
        """Lock `_listed`, and read it if the timeline is new. `of`: a volume that must be this leader's. Without `adds`,
        a stalled timeline will do. Turns the failures of the store into FsError."""
        try:
            async with asyncio.timeout(limit_s), self._working:
                timeline = self._archiver.timeline or (None if adds else self._archiver.stalled) or await self._archiver.flush()
                if not self._is_read(timeline):
                    latest, earlier = await in_thread(timeline.archive.volumes, "")
                    self._listed = _by_volume([plan_of(one).uuid for one in self._own_volumes()], latest, earlier)
                    self._read_from = timeline.archive, timeline.base.timeline
                if of is not None and not await self._read_if_own(timeline, of):
                    raise FsError(errno.EBUSY, f"volume {of.name!r} is being loaded, moved or destroyed; try again after that")
                yield timeline
        except TimeoutError as error:
            raise FsError(errno.ETIMEDOUT, "the store of the backups does not answer in time; see `keelfs status`") from error
        except FAILURES as error:
            raise FsError(errno.EIO, f"the backups cannot be read or written: {error}") from error

    def _is_read(self, timeline: Timeline | None) -> bool:
        return timeline is not None and self._read_from == (timeline.archive, timeline.base.timeline)

    async def _read_if_own(self, timeline: Timeline, volume: Volume) -> bool:
        """Read the volume's entries into `_listed`, unless they are there. Returns False if it is no longer this leader's."""
        if self._is_own(volume.id) and plan_of(volume).uuid not in self._listed:
            await self._read(timeline.archive, plan_of(volume).uuid)
        return self._is_own(volume.id)

    async def _read(self, archive: Archive, uuid: str) -> None:
        self._listed[uuid] = _Listed(*await in_thread(archive.volumes, uuid))

    async def _update(
        self, timeline: Timeline, uuid: str, added: dict[_Entry, admin_pb2.Backup], removed: list[_Entry]
    ) -> None:
        """Change what the archive lists of a volume. After a failure that is unknown, until it is read again."""
        await in_thread(timeline.require_own)  # a cluster that was replaced a moment ago must leave its successor's list alone
        archive, before = timeline.archive, self._listed.pop(uuid)
        for entry, about in added.items():
            await in_thread(archive.add, entry, about)
        await in_thread(archive.remove, removed)
        after = [one for one in (*before.latest, *before.earlier, *added) if one not in removed]
        self._listed[uuid] = _Listed(
            [one for one in after if isinstance(one, Latest)], [one for one in after if isinstance(one, Earlier)]
        )

    async def _list_latest(self, timeline: Timeline, volume: Volume) -> None:
        """List the volume as part of this group's latest state. The archive must have its creation."""
        about = self._about(volume)
        wanted, listed = Latest.of(about), self._listed[about.uuid].latest
        if listed != [wanted]:
            added: dict[_Entry, admin_pb2.Backup] = {} if wanted in listed else {wanted: about}
            await self._update(timeline, about.uuid, added, [one for one in listed if one != wanted])

    def _about(self, volume: Volume) -> admin_pb2.Backup:
        plan = plan_of(volume)
        return admin_pb2.Backup(
            volume=volume.name, uuid=plan.uuid, group=self._resources.config.group, store=plan.store, prefixes=plan.prefixes
        )

    # --- earlier backups ---

    def _is_due(self, volume: Volume) -> bool:
        plan, last = plan_of(volume), self.newest(volume)
        if not plan.interval_s or volume.id in self._unlisted or quarantine.find(self._txn, volume.id) is not None:
            return False
        if last is None:
            return abs(self._resources.time.wall_ns() - volume.created_ns) >= plan.interval_s * 10**9
        if self._writes.now_ns - last.steady_ns < plan.interval_s * 10**9:
            return False
        # The backups of another timeline expire only behind a newer one.
        return last.name != _snapshot_name(self._listed[plan.uuid].earlier[-1].name) or _has_changed(self._txn, last)

    def _snapshots(self, volume: Volume) -> Iterator[Snapshot]:
        """The snapshots of the volume's backups, the newest first."""
        found = list(snapshots.numbers(self._txn, volume.id, volume.root, Scope.BACKUP))
        return (snapshots.known(self._txn, volume.id, number) for number in found)

    async def _create_snapshot(self, timeline: Timeline, volume: Volume) -> _Unlisted:
        """Create the snapshot of a new backup. It has everything that mounts had answered under leases."""
        await self._leases.reported(volume.id)
        about, now_s = self._about(volume), self._resources.time.wall_ns() // 10**9
        others = [*self._listed[about.uuid].earlier, *[one.entry for one in self._unlisted.get(volume.id, ())]]
        number, base = max([one.number for one in others], default=0) + 1, timeline.base
        entry = Earlier(about.uuid, retention.time_in_name(now_s), number, base.group, base.timeline, 0, 0)
        while snapshot_of(self._txn, volume, entry.name):  # a former archive's, of the same second
            entry = entry._replace(number=entry.number + 1)
        create = ops.CreateSnapshot(volume.root, _snapshot_name(entry.name), ops.ROOT, b"/", Scope.BACKUP)
        require_success(await self._writes.call(create))
        entry = entry._replace(at=self._snapshot_index, next_slice=numbers.counter(self._txn, keys.NEXT_SLICE))
        about.name, about.created_s = entry.name, now_s
        about.files, about.bytes = _backed_up(self._txn, volume.root)
        self._unlisted.setdefault(volume.id, []).append(made := _Unlisted(timeline.archive.id, entry, about))
        self._archiver.unlisted.add(entry)
        return made

    def _forget_unlisted(self, volume: int, chosen: list[_Unlisted] | None = None) -> None:
        """Forget these backups of a volume, or all that are not listed yet."""
        before = self._unlisted.pop(volume, [])
        self._archiver.unlisted.difference_update([one.entry for one in before if chosen is None or one in chosen])
        if rest := [one for one in before if chosen is not None and one not in chosen]:
            self._unlisted[volume] = rest

    async def _reconcile(self, timeline: Timeline, volume: Volume) -> None:
        """Make the archive's list and the snapshots agree: list the new backups, remove the expired ones, and delete the
        snapshots that no backup has."""
        plan, here = plan_of(volume), (timeline.archive.id, timeline.base.timeline)
        for made in [one for one in self._unlisted.get(volume.id, ()) if self._archiver.has(one.entry.at)]:
            if (made.archive, made.entry.timeline) == here and made.entry not in self._listed[plan.uuid].earlier:
                await self._update(timeline, plan.uuid, {made.entry: made.about}, [])
            self._forget_unlisted(volume.id, [made])
        if quarantine.find(self._txn, volume.id) is not None:
            return
        listed = {self._kept(volume, one): one for one in self._listed[plan.uuid].earlier}
        if expired := [listed.pop(old) for old in retention.expired(list(listed), plan.kept, plan.interval_s)]:
            await self._update(timeline, plan.uuid, {}, [*expired])
        for old in expired:
            await self._delete_snapshot(volume, old.name)
        wanted = {one.name for one in (*listed.values(), *[made.entry for made in self._unlisted.get(volume.id, ())])}
        settings = backups.settings(self._txn) or backups.BackupSettings()
        await self._drop_snapshots(volume, wanted, settings.since_s if settings.archive == timeline.archive.id else math.inf)

    def _kept(self, volume: Volume, backup: Earlier) -> Kept:
        one = snapshot_of(self._txn, volume, backup.name)
        return Kept(backup.number, backup.time, None if one is None else (self._writes.now_ns - one.steady_ns) / 1e9)

    async def _drop_snapshots(self, volume: Volume, wanted: set[str], since_s: float) -> None:
        """Delete the snapshots of all but these backups. Those from before `since_s` are a former archive's, and stay for as
        long as its backups were meant to."""
        plan, names = plan_of(volume), set(map(_snapshot_name, wanted))
        for one in list(self._snapshots(volume)):
            is_old = (self._writes.now_ns - one.steady_ns) / 1e9 > retention.covered_s(plan.kept, plan.interval_s)
            if one.name not in names and (is_old or one.created_ns // 10**9 > since_s):
                require_success(await self._writes.call(ops.DeleteSnapshot(volume.id, one.number, ops.ROOT)))

    async def _delete_snapshot(self, volume: Volume, backup: str) -> bool:
        if (one := snapshot_of(self._txn, volume, backup)) is not None:
            require_success(await self._writes.call(ops.DeleteSnapshot(volume.id, one.number, ops.ROOT)))
        return one is not None


def _replace_entries(archive: Archive, wanted: _Listed, about: admin_pb2.Backup) -> None:
    if (latest := Latest.of(about)) in wanted.latest and not archive.intact_descriptions([latest]):
        archive.add(latest, about)
    for backup in set(wanted.earlier) - set(archive.volumes(about.uuid)[1]):
        archive.add(backup, description_from(backup, about))


def _snapshot_name(backup: str) -> bytes:
    return b"backup-" + backup.encode()


def snapshot_of(txn: ReadTxn, volume: Volume, backup: str) -> Snapshot | None:
    """Find the snapshot that keeps the data of the earlier backup with this name."""
    one = snapshots.by_name(txn, volume.id, volume.root, _snapshot_name(backup)[:256])
    return one if one is not None and one.scope is Scope.BACKUP else None


def _backed_up(txn: ReadTxn, root: int) -> tuple[int, int]:
    """Count the files and bytes that a new backup keeps. No index lists the directories that it leaves out, so this searches
    the largest ones first. The search is bounded, and what it misses counts as kept."""
    whole = quotas.of_directory(txn, root)
    files, size, entries_left = whole.files, whole.bytes, _SEARCHED_MAX
    pending = [(0, root, whole)]
    with contextlib.suppress(CorruptState):  # a count must not fail the backup
        while pending:
            _, ino, account = heapq.heappop(pending)
            if load_known(txn, ino).flags & NODUMP:
                files, size = files - account.files, size - account.bytes
            elif account.dirs and entries_left:
                for _, value in islice(txn.scan(keys.listings(ino)), min(entries_left, _SEARCHED_MAX // 4)):
                    entries_left -= 1
                    child, kind, _ = codec.decode_listing(value)
                    # The trash's account has no parent, and is no part of the root's.
                    if kind == DIRECTORY_TYPE and (below := quotas.of_directory(txn, child)).parent:
                        heapq.heappush(pending, (-below.bytes, child, below))
    return max(files, 0), max(size, 0)


def _has_changed(txn: ReadTxn, since: Snapshot) -> bool:
    """Whether the volume has changed after a snapshot: a change saves an inode under that snapshot or a newer one."""
    newer = takewhile(lambda number: number >= since.number, snapshots.numbers(txn, since.volume))
    is_untracked = snapshots.head(txn, since.volume, snapshots.ANYWHERE).untracked >= since.version
    return is_untracked or any(snapshots.space(txn, since.volume, number) != budgets.NOTHING for number in newer)


def _by_volume(uuids: list[str], latest: list[Latest], earlier: list[Earlier]) -> dict[str, _Listed]:
    found = {uuid: _Listed([], []) for uuid in uuids}
    for one in latest:
        if one.uuid in found:
            found[one.uuid].latest.append(one)
    for other in earlier:
        if other.uuid in found:
            found[other.uuid].earlier.append(other)
    return found


def _why(error: Exception) -> str:
    return error.detail if isinstance(error, FsError) and error.detail else str(error)
