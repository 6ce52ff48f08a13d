"""Uploads this Raft group's changelog to the cluster's archive, and from time to time a new base.

Rules
 - The position is kept only in the store. A new leader reads it there, and so does this one after any failure.
 - The newest timeline is continued only by its own Raft cluster, and only if the changelog here continues it. Otherwise a new
   timeline begins. A cluster that finds a newer timeline than its own has been replaced, and writes nothing more.
 - Deleted data is kept until the archive has the deletion (`needed_ns`). So the latest state in the store is always complete.
 - Only threads wait for the store. No request of a client does.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple, TypeVar, TypeVarTuple

from keelfs.base.errors import ClientError
from keelfs.base.log import get_logger
from keelfs.base.tasks import in_daemon_thread
from keelfs.core import entry as ops
from keelfs.core import keys, machine, numbers
from keelfs.core.cluster import backups, succession
from keelfs.core.cluster.backups import BackupSettings
from keelfs.core.entry import Item, Result
from keelfs.core.errors import CorruptState, FsError
from keelfs.metaserver.backup import retention
from keelfs.metaserver.backup.archive import (
    OBJECT_BYTES,
    Archive,
    ArchiveDamaged,
    Base,
    Earlier,
    chain,
    is_timeline_of,
    timeline_after,
)
from keelfs.metaserver.changelog.block import Damaged, Point
from keelfs.metaserver.changelog.log import Changelog, OtherHistory
from keelfs.metaserver.changelog.segments import Trimmed
from keelfs.metaserver.errors import MetaserverError
from keelfs.metaserver.resources import ServerResources
from keelfs.metaserver.store.errors import StoreError
from keelfs.objects.stores import open_store
from keelfs.protos import admin_pb2, changelog_pb2

_T = TypeVar("_T")
_Ts = TypeVarTuple("_Ts")

_log = get_logger(__name__)

#: The shortest time between two uploads of the log, and between two attempts.
INTERVAL_S: Final = 3.0
#: While it writes, the leader checks this often that the archive is still there, and still its own.
CHECK_S: Final = 60.0
#: What a store, the network, or this node's disk can cause.
FAILURES: Final = (ClientError, OSError, MetaserverError, StoreError, CorruptState)

_REPLACED_MAX: Final = 1000
_SET_UP: Final = "`keelfs backup setup --store STORE`"


class _End(NamedTuple):
    """Where a timeline ends in the store."""

    point: Point
    next_slice: int
    time_s: float


@dataclass(slots=True)
class Timeline:
    """The timeline that this leader writes. `base`: its newest, which `about` describes. `log_bytes`: the size of the log
    behind that."""

    archive: Archive
    base: Base
    about: changelog_pb2.ArchivedBase
    log_bytes: int
    end: Point


class Archiver:
    """For one leadership. `timeline`: None until the archive has a complete state of this group. `error`: why the last attempt
    has failed. `owns_data`: false at a mirror, and at a cluster that a mirror has replaced."""

    def __init__(self, resources: ServerResources, owns_data: Callable[[], bool]) -> None:
        self._resources = resources
        self._txn = resources.store
        self._clock = resources.clock
        self._owns_data = owns_data
        self._news = asyncio.Event()  # of anything that `until` may wait for; never stays set
        self._settings = BackupSettings()  # those of `timeline`
        self._changed = resources.last_record()  # the newest record that a restore needs
        self._has = self._has_ns = -1  # the archive has all records up to this index, and up to this steady time
        self._behind_since_s = self._clock()
        self._hurried = -1
        self._failures = 0
        self._wants_base = False
        self._log_error = self._base_error = ""
        self.timeline: Timeline | None = None

    # --- for the rest of the leader ---

    @property
    def error(self) -> str:
        return self._log_error or self._base_error

    @property
    def is_on(self) -> bool:
        """Whether this leader has to archive. Damaged settings count as on, so that no data is deleted."""
        try:
            return bool((backups.settings(self._txn) or BackupSettings()).store) and self._owns_data()
        except CorruptState:
            return True

    @property
    def lag_s(self) -> float:
        """The age of the oldest change that the archive lacks. A new leader knows only since when it leads."""
        return self._clock() - self._behind_since_s if self._changed > self._has else 0.0

    def has(self, index: int) -> bool:
        """Whether no backup lacks the records up to this index."""
        return not self.is_on or self._has >= min(index, self._changed)

    def needed_ns(self) -> int | None:
        """The steady time up to which slices that were queued for deletion may be deleted; None: there is no limit."""
        return None if self.has(self._changed) else self._has_ns

    def observe(self, items: Sequence[Item], results: Sequence[Result]) -> None:
        """Follow an applied entry. What the leader logs by itself while nothing happens goes along with the next change."""
        if not all(_is_idle(item.op) for item in items):
            self.want_all()

    def want_all(self) -> None:
        """Archive all entries that are applied."""
        was_current, self._changed = self._changed <= self._has, self._txn.index_applied
        if was_current:
            self._behind_since_s = self._clock()
            self._tell()

    def on_settings(self, _item: Item, _: Result) -> None:
        """Leave the archive at once if the settings name another one."""
        if backups.settings(self._txn) != self._settings:
            self._leave()
            self._log_error = self._base_error = ""
            self._behind_since_s = self._clock()
        self._tell()

    def on_rehearsal(self, item: Item, _: Result) -> None:
        """A new base makes the latest state independent of whatever is damaged in the store."""
        assert isinstance(item.op, ops.NoteRehearsal)
        self._wants_base |= bool(item.op.error)
        self._tell()

    async def flush(self, limit_s: float | None = None) -> Timeline:
        """Wait until the archive has all changes so far. Raises FsError if it fails or takes longer than `limit_s`."""
        wanted = self._hurried = self._changed
        failures = self._failures
        self._tell()
        await self._until(lambda: self._has >= wanted or self._failures > failures or not self.is_on, limit_s)
        if not self.is_on:
            raise FsError(errno.EOPNOTSUPP, f"this cluster makes no backups; set them up with {_SET_UP}, at a mirror's source")
        if self._has < wanted or self.timeline is None:
            raise FsError(errno.EIO, f"the backups are not current: {self._log_error or 'the leader is still writing them'}")
        return self.timeline

    # --- the log ---

    async def run(self) -> None:
        """Archive the changelog until cancelled."""
        while True:
            await self._until(lambda: self.is_on)
            try:
                await self._follow(backups.settings(self._txn) or BackupSettings())
            except FAILURES as error:
                if str(error) != self._log_error:
                    _log.error("the metadata cannot be backed up; retrying", why=str(error))
                self._log_error, self._failures = str(error), self._failures + 1
                self._tell()
                await self._until(lambda: not self._log_error, INTERVAL_S)

    async def _follow(self, settings: BackupSettings) -> None:
        """Archive until the settings change."""
        changelog = self._resources.changelog
        if changelog is None:
            raise MetaserverError("the leader keeps no changelog; start it without --changelog-size 0")
        timeline = await self._open(settings, changelog)
        checked_s = self._clock()
        while self.is_on and backups.settings(self._txn) == settings:
            self._settings, self.timeline, began_s = settings, timeline, self._clock()
            if began_s - checked_s > CHECK_S:
                await in_thread(_require_own, timeline)
                checked_s = began_s
            await self._upload(timeline, changelog)
            await self._until(lambda: self.timeline is None or self._hurried > self._has, began_s + INTERVAL_S - self._clock())
            await self._until(lambda: self.timeline is None or self._changed > self._has)
            if self.timeline is not timeline:
                return

    async def _upload(self, timeline: Timeline, changelog: Changelog) -> None:
        """Upload all records that exist now."""
        wanted, wanted_ns, began_s = self._txn.index_applied, machine.last_time(self._txn), self._clock()
        while timeline.end.index < wanted:
            segment, end, size = changelog_pb2.ArchivedSegment(), timeline.end, 0
            while size < OBJECT_BYTES and end.index < wanted and (piece := await changelog.read(*end)) is not None:
                segment.batches.add(records=piece.records, deflated=piece.deflated, size=piece.size, last=piece.last.index)
                end, size = piece.last, size + len(piece.records)
            if not segment.batches:
                break
            segment.digest, segment.next_slice = end.digest, numbers.counter(self._txn, keys.NEXT_SLICE)
            stored = await in_thread(timeline.archive.add_segment, timeline.base, timeline.end.index, segment)
            timeline.log_bytes += max(stored, retention.SEGMENT_BYTES_MIN)
            timeline.end = end
        if self.timeline is timeline:
            # Later entries may have the same time as the last one here.
            self._has, self._has_ns, self._behind_since_s = max(wanted, timeline.end.index), wanted_ns - 1, began_s
            self._log_error = ""
            self._tell()

    async def _open(self, settings: BackupSettings, changelog: Changelog) -> Timeline:
        """Find the timeline to continue, or begin one."""
        group, own = self._resources.config.group, self._resources.cluster_id()
        archive = self.timeline.archive if self.timeline is not None else await in_thread(_opened, settings)
        bases, newest, end = await in_thread(_survey, archive, group)
        if newest is not None and end is not None:
            is_own = is_timeline_of(newest.base.timeline, own)
            was_replaced = not is_own and any(is_timeline_of(one, own) for one in newest.about.replaced)
            if was_replaced and succession.epoch(self._txn) <= newest.about.epoch:  # a source can take its data back
                self._leave()
                raise MetaserverError(
                    "a cluster that was restored, recovered or promoted has taken over these backups. Stop this one; if it "
                    f"must go on instead, run `keelfs backup setup --off`, and then {_SET_UP}"
                )
            try:
                is_behind = await _lacks(changelog, end.point)
                if is_own and not is_behind:
                    return newest
            except (Trimmed, Damaged):
                is_behind = not is_own  # a cluster's own history is only too old for its changelog
            if is_behind:
                _log.warning(
                    "the backups have changes that this cluster lacks; they stay as earlier backups", index=end.point.index
                )
                await in_thread(_list_end, archive, newest.base, end)
        self._leave()
        before = sorted({*(newest.about.replaced if newest is not None else ()), *[one.timeline for one in bases]})
        base, about = await self._add_base(archive, timeline_after(before, own), before[-_REPLACED_MAX:])
        return Timeline(archive, base, about, 0, Point(base.at, about.digest))

    def _leave(self) -> None:
        self.timeline, self._has, self._has_ns = None, -1, -1

    # --- bases ---

    async def renew_bases(self) -> None:
        """Upload a new base whenever one is due, and delete what no backup needs then, until cancelled."""
        while True:
            await self._until(self._is_base_due)
            timeline = self.timeline
            assert timeline is not None
            try:
                covered = timeline.log_bytes
                base, about = await self._add_base(timeline.archive, timeline.base.timeline, timeline.about.replaced)
                timeline.base, timeline.about, timeline.log_bytes = base, about, timeline.log_bytes - covered
                self._wants_base, self._base_error = False, ""
                await in_thread(_prune, timeline)
            except FAILURES as error:
                self._base_error = f"a new base cannot be written: {error}"
                _log.error("a new base of the backups cannot be written; retrying", why=str(error))
                await asyncio.sleep(CHECK_S)

    def _is_base_due(self) -> bool:
        now = self.timeline
        if now is None or not self.is_on:
            return False
        return self._wants_base or retention.is_base_due(now.about.stored_bytes, now.log_bytes)

    async def _add_base(
        self, archive: Archive, timeline: str, replaced: Sequence[str]
    ) -> tuple[Base, changelog_pb2.ArchivedBase]:
        resources = self._resources
        about = changelog_pb2.ArchivedBase(
            digest=self._txn.digest,
            created_ns=resources.time.wall_ns(),
            next_slice=numbers.counter(self._txn, keys.NEXT_SLICE),
            state_bytes=self._txn.stat().used_bytes,
            cluster_id=resources.cluster_id(),
            admins=resources.admins(),
            epoch=succession.epoch(self._txn),
            replaced=replaced,
        )
        at = resources.last_record()  # later entries are the log's own, and change nothing
        with contextlib.closing(self._txn.view()) as view:
            base = await in_thread(archive.add_base, resources.config.group, timeline, at, about, view.copy())
        _log.info("a base of the backups was written", index=at, bytes=about.stored_bytes)
        return base, about

    # --- waiting ---

    def _tell(self) -> None:
        self._news.set()
        self._news.clear()

    async def _until(self, is_done: Callable[[], bool], limit_s: float | None = None) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(limit_s):
                while not is_done():
                    await self._news.wait()


def _is_idle(op: ops.Op) -> bool:
    kind = type(op)
    return kind is ops.NoteMirror or kind is ops.NoteRehearsal or (kind is ops.Reap and op == ops.Reap((), 1))


async def _lacks(changelog: Changelog, point: Point) -> bool:
    """Whether the point is outside this node's history. Raises Trimmed or Damaged if the changelog cannot tell."""
    last = changelog.last
    try:
        return await changelog.read(*point) is None and point.digest != last.digest
    except OtherHistory:
        return True


# --- in threads ---


async def in_thread(call: Callable[[*_Ts], _T], *arguments: *_Ts) -> _T:
    """Make a call that uses the store. One that hangs does not keep the server from stopping, and no exception of a store's
    library or of a provider of keys ends it. Raises one of FAILURES."""
    try:
        return await in_daemon_thread(partial(call, *arguments))
    except FAILURES:
        raise
    except Exception as error:
        raise MetaserverError(f"{type(error).__name__}: {error}") from error


def _opened(settings: BackupSettings) -> Archive:
    return Archive(open_store(settings.store, create=False), settings.archive, settings.secret)


def _survey(archive: Archive, group: int) -> tuple[list[Base], Timeline | None, _End | None]:
    """All bases of a group, and its newest timeline with the end of that. A base that is not authentic does not count."""
    if not archive.exists():
        why = f"{archive.store.url} no longer has this cluster's backups; bring them back, or begin anew with {_SET_UP}"
        raise ArchiveDamaged(why)
    bases = archive.bases(group)
    for base in reversed(bases):
        try:
            about = archive.describe_base(base)
            segments = chain(base.at, [one for one in archive.segments(group, base) if one.timeline == base.timeline])
            end = _End(Point(base.at, about.digest), about.next_slice, about.created_ns / 1e9)
            for last in archive.read_segments(segments[-1:]):
                end = _End(Point(segments[-1].last, last.digest), last.next_slice, segments[-1].stored.modified_s)
        except ArchiveDamaged as damage:
            _log.error("an object of the backups is damaged", why=str(damage))
            continue
        if base.timeline == bases[-1].timeline:
            size = sum([max(one.stored.size, retention.SEGMENT_BYTES_MIN) for one in segments])
            return bases, Timeline(archive, base, about, size, end.point), end
    return bases, None, None


def _require_own(timeline: Timeline) -> None:
    """Raise an error if the timeline is gone or no longer the newest. The next attempt finds out which."""
    newest = timeline.archive.bases(timeline.base.group)[-1:]
    if not newest or newest[0].timeline != timeline.base.timeline or not timeline.archive.exists():
        raise ArchiveDamaged(f"somebody else has changed the backups in {timeline.archive.store.url}")


def _list_end(archive: Archive, base: Base, end: _End) -> None:
    """List the end of a timeline as an earlier backup of each of its volumes, so that it stays restorable. Repeatable."""
    latest, earlier = archive.volumes()
    own = [one for one in latest if one.group == base.group]
    done = {one.uuid for one in earlier if (one.group, one.timeline, one.at) == (base.group, base.timeline, end.point.index)}
    last_numbers, time = {one.uuid: one.number for one in earlier}, retention.time_in_name(end.time_s)
    for one in own:
        with contextlib.suppress(ArchiveDamaged):
            [about] = archive.describe([one])
            entry = Earlier(one.uuid, time, last_numbers.get(one.uuid, 0) + 1, *base[:2], end.point.index, end.next_slice)
            about.MergeFrom(admin_pb2.Backup(name=entry.name, created_s=int(end.time_s), ends_timeline=True))
            if one.uuid not in done:
                archive.add(entry, about)
    archive.remove(own)  # the new timeline lists those that it has


def _prune(timeline: Timeline) -> None:
    archive, current = timeline.archive, timeline.base
    _require_own(timeline)
    _, earlier = archive.volumes()
    archive.remove_bases(current.group, retention.needed_bases(archive.bases(current.group), current, earlier))
